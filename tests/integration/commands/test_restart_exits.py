"""`syncpoint worker` and `outbox relay` exit with an error when they can never work again."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack

import pytest

from syncpoint import Coordinator, LogUnavailable
from syncpoint._operations.server.health import HealthMonitor, MonitoringEndpoints
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.kv.guard import RollbackGuard
from syncpoint.coordinator.stores.base import StoreRolledBack
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.kafka.outbox import create_outbox_table
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.replicas import restart_on_next_timeline
from tests.support.waiting import PATIENCE, until

SAGAS = """
from syncpoint import Coordinator, Sagas

coordinator = Coordinator({log!r}, cluster="shop")
sagas = Sagas(coordinator, service="shop")

@sagas.saga
async def place_order() -> None:
    pass
"""
OUTBOX = """
from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

database = PostgreSQL("shop", {url!r})
events = Kafka("events", {servers!r}, outbox=database)
coordinator = Coordinator({url!r}, cluster="shop", participants=[database, events])
"""
CONSUMER = """
@events.consumer({topic!r}, group={topic!r})
async def bill(record):
    pass
"""


@pytest.fixture
def start(tmp_path):
    """Start a command on a service's source, and return its process when it is running."""

    def start(source, *command):
        (tmp_path / "shop.py").write_text(source)
        arguments = [*command, "--app", "shop:coordinator", "--log-level", "info"]
        process = subprocess.Popen(
            [sys.executable, "-m", "syncpoint", *arguments],
            cwd=tmp_path,
            stderr=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        assert any("worker runs" in line or "is open" in line for line in process.stderr)
        return process

    with ExitStack() as stack:
        yield start


def read_failure(process):
    """Wait until the process exits with 1, and return its last message."""
    errors = process.stderr.read()  # `communicate` would omit what `start` has buffered
    assert process.wait(PATIENCE) == 1, errors
    return errors.splitlines()[-1]


def test_worker_exits_when_its_log_file_is_deleted(start, tmp_path):
    worker = start(SAGAS.format(log=f"sqlite:///{tmp_path}/log.db"), "worker")
    (tmp_path / "log.db").unlink()
    assert "was moved, deleted or replaced" in read_failure(worker)


def test_relay_exits_after_it_has_recorded_a_promotion_as_a_restore(start):
    with PrivateServer() as server:
        url = create_outbox_table(server.url())
        relay = start(OUTBOX.format(url=url, servers=CLOSED_ADDRESS), "outbox", "relay", "events")
        restart_on_next_timeline(server)
        assert "is recorded in the log: restart this process" in read_failure(relay)


def test_worker_exits_when_its_last_consumer_has_stopped(start, postgres_server, broker, topic):
    """The database lacks the consumer's tables."""
    url = postgres_server.create_database(f"stopped_{topic}")
    source = (OUTBOX + CONSUMER).format(url=url, servers=broker.bootstrap_servers, topic=topic)
    assert "every consumer of this worker has stopped" in read_failure(start(source, "worker"))


async def test_liveness_probe_fails_after_a_restore(database):
    url = f"{database}?schema=log_liveness"
    async with Coordinator(url, cluster="shop") as coordinator:
        endpoints = MonitoringEndpoints(coordinator, HealthMonitor(coordinator))
        assert (await endpoints.alive(None)).status_code == 200
        await open_log(url)[0].mark_restored()
        with pytest.raises(LogUnavailable, match="restart this process"):
            await coordinator._require_engine().log.set_metadata("any", "write")
        assert (await endpoints.alive(None)).status_code == 503


async def test_no_restart_is_due_before_the_restore_is_recorded():
    """Only this process knows of the restore, so its exit would hide it."""
    is_recording = asyncio.Event()
    may_record = asyncio.Event()

    async def record(finding):
        is_recording.set()
        return await may_record.wait()

    guard = RollbackGuard(record)
    await guard.start()
    guard.notice(StoreRolledBack("it was restored"))
    await is_recording.wait()
    assert not guard.restart_reason
    may_record.set()
    assert "it was restored" in await until(lambda: guard.restart_reason)
    await guard.stop()
