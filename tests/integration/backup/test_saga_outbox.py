"""A saga in the saga outbox starts once after a restore, wherever the backup has found its row."""

from __future__ import annotations

import asyncio
import os

import psycopg
import pytest

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.postgres.sql.saga_outbox_table import CREATE, TABLE
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal.retention import build_tombstone
from tests.integration.backup.deployment import restore_dumps
from tests.integration.backup.held_capture import HeldCapture
from tests.support.servers.postgres import query
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def pg_dump_on_path(postgres_server, monkeypatch):
    monkeypatch.setenv("PATH", f"{postgres_server._bin_dir}{os.pathsep}{os.environ['PATH']}")


class Billing:
    """A service whose saga outbox is in the ledger, which never holds the log."""

    def __init__(self, deployment, *, run=True, **settings):
        self.url = deployment.urls["ledger"]
        participants = [PostgreSQL(name, url) for name, url in deployment.databases.items()]
        self.coordinator = Coordinator(
            deployment.log,
            cluster="crash",
            participants=participants,
            settings=Settings(**settings),
        )
        self.sagas = Sagas(self.coordinator, service="billing", run=run)
        self.charges = []

        @self.sagas.step(pivot=True)
        async def charge(order: int) -> None:
            self.charges.append(order)

        @self.sagas.saga(name="pay")
        async def pay(order: int) -> None:
            await charge(order)

        self.pay = pay

    async def enqueue(self):
        """Store a start with a generated id, and return that id."""
        async with await psycopg.AsyncConnection.connect(self.url) as connection:
            return (await self.pay.using(connection).enqueue(7)).id

    def count_rows(self):
        return query(self.url, f"SELECT count(*) FROM {TABLE}")[0][0]

    async def finish(self, saga):
        await until(lambda: not self.count_rows())
        await self.sagas.handle(saga).result()


@pytest.fixture
def prepare(deploy, postgres_server):
    """A function that returns a deployment with a saga outbox, and an empty one for its copy."""

    def create(layout):
        source = deploy(layout, postgres_server)
        query(source.urls["ledger"], CREATE)
        return source, deploy(layout, postgres_server)

    return create


async def restore(server, backup, copy):
    restore_dumps(server, backup / "manifest.json", copy)
    await copy.run("log", "restored", "--manifest", backup / "manifest.json")
    return Billing(copy)


@pytest.mark.parametrize("layout", ["sqlite", "colocated"])
async def test_row_that_a_worker_moves_during_a_dump_is_not_lost(
    prepare, postgres_server, monkeypatch, capsys, layout
):
    source, copy = prepare(layout)
    billing = Billing(source, sweep_interval=0.05)
    held = HeldCapture(monkeypatch)
    backup = source.directory / "backup"
    async with billing.coordinator:
        await billing.finish(await billing.enqueue())
        dumping = asyncio.create_task(source.run("backup", "dump", backup))
        await until(lambda: held.has_accounts.is_set() or dumping.done())
        saga = await billing.enqueue()  # the log is captured, and the ledger is not
        moving = asyncio.create_task(billing.finish(saga))
        await asyncio.wait([moving], timeout=0.5)  # timing: only a faulty move ends this early
        held.may_continue.set()
        await asyncio.gather(dumping, moving)
    restored = await restore(postgres_server, backup, copy)
    capsys.readouterr()
    await copy.run("sagas", "list")
    assert f"saga outbox of ledger for: {saga}." in capsys.readouterr().out
    async with restored.coordinator:
        await restored.finish(saga)
    assert restored.charges == [7]


async def test_row_that_is_also_in_the_dumped_log_starts_nothing(prepare, postgres_server):
    source, copy = prepare("separate")
    sender, worker = Billing(source, run=False), Billing(source)
    backup = source.directory / "backup"
    async with sender.coordinator:
        saga = await sender.enqueue()
    with psycopg.connect(worker.url) as connection:
        connection.execute(f"SELECT FROM {TABLE} FOR UPDATE")  # the worker cannot delete the row
        async with worker.coordinator:
            await until(lambda: worker.charges)
            await worker.sagas.handle(saga).result()
            await source.run("backup", "dump", backup)
            connection.rollback()
    restored = await restore(postgres_server, backup, copy)
    assert restored.count_rows() == 1
    triggers = f"SELECT tginitdeferred FROM pg_trigger WHERE tgrelid = '{TABLE}'::regclass"
    assert query(restored.url, triggers) == [(True,)]
    async with restored.coordinator:
        await restored.finish(saga)
    assert restored.charges == []


async def test_row_that_returns_after_its_saga_was_purged_starts_nothing(prepare, postgres_server):
    source, _ = prepare("sqlite")
    sender = Billing(source, run=False)
    backup = source.directory / "backup"
    async with sender.coordinator:
        saga = await sender.enqueue()
    await source.run("backup", "dump", backup)
    worker = Billing(source)
    async with worker.coordinator:
        await worker.finish(saga)
        log = worker.coordinator._require_engine().log
        await log.forget_sagas(1, ended_before_ms=now_ms() + 60_000, keep=build_tombstone)
        assert await log.find_saga(saga) is None
    restore_dumps(postgres_server, backup / "manifest.json", source, "ledger")
    restarted = Billing(source)
    assert restarted.count_rows() == 1
    async with restarted.coordinator:
        await until(lambda: not restarted.count_rows())
        assert await restarted.coordinator._require_engine().log.find_saga(saga) is None
    assert (worker.charges, restarted.charges) == ([7], [])
