"""A backup that contains a single-database commit also contains those that preceded it."""

from __future__ import annotations

import asyncio
import os
import threading

import pytest
from msgspec.structs import replace

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.members.cluster import ClusterView
from tests.integration.backup.deployment import Service, restore_dumps
from tests.integration.backup.held_capture import HeldCapture
from tests.support.servers.postgres import query
from tests.support.waiting import until

KEYS = "SELECT key FROM transfer"


@pytest.fixture(autouse=True)
def pg_dump_on_path(postgres_server, monkeypatch):
    monkeypatch.setenv("PATH", f"{postgres_server._bin_dir}{os.pathsep}{os.environ['PATH']}")


async def insert(service, database, key):
    async with service.coordinator.transaction():
        connection = await database.connection()
        await connection.execute("INSERT INTO transfer VALUES (%s)", (key,))


@pytest.mark.parametrize("layout", ["sqlite", "colocated", "separate"])
async def test_backup_has_no_order_without_its_customer(
    deploy, postgres_server, monkeypatch, layout
):
    source, copy = deploy(layout, postgres_server), deploy(layout, postgres_server)
    service = Service(source)
    held = HeldCapture(monkeypatch)
    target = source.directory / "backup"
    async with service.coordinator:
        await service.install()
        barrier = service.coordinator._require_engine().cluster.backups
        backing_up = asyncio.create_task(source.run("backup", "dump", target))
        await until(lambda: held.has_accounts.is_set() or backing_up.done())
        query(source.urls["accounts"], "INSERT INTO transfer VALUES ('customer')")
        ordering = asyncio.create_task(insert(service, service.ledger, "order"))
        await until(lambda: ordering.done() or barrier._writing.locked())
        await asyncio.wait([ordering], timeout=0.2)  # timing: only a faulty commit ends this early
        held.may_continue.set()
        await asyncio.gather(backing_up, ordering)
        await until(lambda: not barrier.is_active)
    restore_dumps(postgres_server, target / "manifest.json", copy, "accounts", "ledger")
    assert query(copy.urls["accounts"], KEYS) or not query(copy.urls["ledger"], KEYS)
    assert query(source.urls["ledger"], KEYS) == [("order",)]


@pytest.mark.parametrize("layout", ["sqlite", "colocated"])
async def test_process_follows_a_backup_from_its_opening(deploy, postgres_server, layout):
    source = deploy(layout, postgres_server)
    announcer, service = Service(source), Service(source)
    async with announcer.coordinator:
        await announcer.install()
        cluster = announcer.coordinator._require_engine().cluster
        cluster.takes_backup = True
        await cluster.send_heartbeat()
        async with service.coordinator:
            barrier = service.coordinator._require_engine().cluster.backups
            assert barrier.is_active and list(barrier.followed.values()) == [0]

            async def fail(name, value):
                raise LogUnavailable("it is down")

            barrier._set_metadata = fail
            with pytest.raises(TransactionAborted, match=r"during a backup.*it is down") as raised:
                await insert(service, service.ledger, "order")
    assert raised.value.retryable and query(source.urls["ledger"], KEYS) == []


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        ({"release": "0.9.0"}, ConfigurationError, r"runs release 0\.9\.0.*upgrade or stop it"),
        ({"followed_backups": {}}, TransactionError, "has not responded to the backup"),
    ],
)
async def test_backup_names_a_process_that_does_not_follow_it(
    deploy, postgres_server, monkeypatch, change, error, message
):
    source = deploy("colocated", postgres_server)
    service = Service(source)
    build = ClusterView.build_heartbeat

    def build_changed(cluster):
        is_service = threading.current_thread() is threading.main_thread()
        return replace(build(cluster), **change) if is_service else build(cluster)

    monkeypatch.setattr(ClusterView, "build_heartbeat", build_changed)
    target = source.directory / "backup"
    async with service.coordinator:
        with pytest.raises(error, match=f"process {os.getpid()} .*{message}"):
            await source.run("backup", "dump", target, "--timeout", 2)
    assert not target.exists()
