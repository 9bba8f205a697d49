"""`failover=follow`: its layout, and promotions that keep or lose the last commits."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    LockLost,
    LogUnavailable,
    Sagas,
    Settings,
    TransactionError,
    Unknown,
)
from syncpoint._operations.admin.check import run_checks
from syncpoint.coordinator.locks.acquire import ticket_after
from syncpoint.coordinator.log.base import RegisteredResource
from syncpoint.coordinator.log.single_database import UNUSED_AFTER_MS, list_outside
from syncpoint.coordinator.model import LogLocation, id_floor
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import clean_log
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.postgres.following import (
    create_tables,
    follow_url,
    list_log_incidents,
    read_entries,
    until_reconnected,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import gids, query
from tests.support.servers.replicas import Standby, once_at_failpoint, restart_on_next_timeline
from tests.support.waiting import PATIENCE, until

SETTINGS = Settings(sweep_interval=0.1, heartbeat_interval=0.1)


class Process:
    """One process of the service. `others` are its participants besides the log's database."""

    def __init__(self, server, *others, log=None):
        self.database = PostgreSQL("shop", server.url())
        self.coordinator = Coordinator(
            log or follow_url(server),
            cluster="shop",
            participants=[self.database, *others],
            settings=SETTINGS,
        )
        self.runs = []
        self.order = self.coordinator.transactional(
            idempotency_key=lambda note: note, record_result=True, attempts=10
        )(self._order)

    async def _order(self, note: str) -> str:
        self.runs.append(note)
        await self.write(note)
        return note

    async def write(self, note, **options):
        connection = await self.database.connection(**options)
        await connection.execute("INSERT INTO entry VALUES (%s)", (note,))


@pytest.fixture(params=[0], ids=["stock"])
def server(request):
    with PrivateServer(max_prepared_transactions=request.param) as server:
        create_tables(server, Process(server).coordinator)
        yield server


@pytest.fixture
def standby(server):
    with closing(Standby(server)) as standby:
        yield standby


def create_outsider(kind, server):
    if kind == "database":
        return PostgreSQL("other", server.create_database("other"))
    return Services("other", f"http://{CLOSED_ADDRESS}", secret="s" * 16)


async def list_objections(coordinator):
    """Return the messages with which `check` rejects the log's option."""
    return [
        finding.message
        for result in (await run_checks(coordinator)).all
        for finding in result.findings
        if finding.level is Level.MUST_CHANGE and "failover=" in finding.message
    ]


async def test_check_accepts_one_database_with_an_outbox(server):
    process = Process(server, Kafka("events", CLOSED_ADDRESS, outbox="shop", request_timeout=2))
    await process.coordinator.open(sweep=False)
    await process.coordinator.close()
    assert await list_objections(process.coordinator) == []
    lossless = Process(server, log=f"{server.url()}?failover=lossless")
    assert await list_objections(lossless.coordinator)


@pytest.mark.parametrize("kind", ["database", "services"])
async def test_other_participant_fails_check_and_opening(server, kind):
    coordinator = Process(server, create_outsider(kind, server)).coordinator
    [objection] = await list_objections(coordinator)
    assert "not true of 'other'" in objection
    with pytest.raises(ConfigurationError, match="not true of 'other'"):
        await coordinator.open(tolerate_unreachable=True)
    assert await list_objections(Process(server).coordinator) == []  # it has left no trace


def test_offline_substitutes_may_replace_the_database(server):
    process = Process(server)
    with clean_log(process.coordinator, offline=True), process.coordinator.blocking:
        assert not process.coordinator.is_closed


def test_participant_that_is_no_longer_swept_stops_counting():
    home = LogLocation("postgresql:1:shop", 1, "true", "syncpoint.log")
    resources = [RegisteredResource("old", "postgresql:1:old", id_floor(0), swept_ms=0)]
    assert list_outside(resources, home, UNUSED_AFTER_MS) == ["old"]
    assert list_outside(resources, home, UNUSED_AFTER_MS + 1) == []


async def test_switchover_keeps_keys_and_locks_and_records_an_incident(server):
    process = Process(server)
    async with process.coordinator as coordinator:
        await process.order("before")
        async with coordinator.lock("stock", ttl=PATIENCE) as lock:
            await asyncio.to_thread(restart_on_next_timeline, server)
            await until_reconnected(coordinator)
            await lock.renew()
            await process.order("after")
        assert await process.order("before") == "before"
        assert read_entries(server) == ["after", "before"]
        assert await list_log_incidents(coordinator) == ["promoted"]
        assert coordinator.restart_reason is None


async def test_process_that_lost_its_write_records_it_and_needs_a_restart(server, standby):
    process = Process(server)
    async with process.coordinator as coordinator:
        await asyncio.to_thread(standby.take)
        await process.order("lost")
        await asyncio.to_thread(standby.promote_in_place)
        assert "writes that it had acknowledged" in await until(lambda: coordinator.restart_reason)
    async with coordinator:
        assert coordinator.restart_reason is None
        assert await list_log_incidents(coordinator) == ["restored"]
        await process.order("lost")
    assert read_entries(standby) == ["lost"]


async def test_new_process_finds_each_key_with_its_writes_or_neither(server, standby):
    old = Process(server)
    async with old.coordinator:
        await old.order("kept")
        await asyncio.to_thread(standby.take)
        await old.order("lost")
    await asyncio.to_thread(standby.promote_in_place)
    new = Process(standby)
    async with new.coordinator:
        for note in ("kept", "lost") * 2:
            await new.order(note)
        assert await list_log_incidents(new.coordinator) == ["promoted"]
    assert (new.runs, read_entries(standby)) == (["lost"], ["kept", "lost"])


@pytest.mark.parametrize("ahead_ms", [0, 3_600_000], ids=["same clock", "clock ahead"])
async def test_holder_of_a_lost_lock_cannot_commit_whichever_token_is_higher(
    server, standby, monkeypatch, ahead_ms
):
    holder = Process(server)
    successor = Process(server)

    async def hold_through_failover():
        async with holder.coordinator.lock("stock", ttl=PATIENCE) as lost:
            monkeypatch.undo()
            await asyncio.to_thread(standby.promote_in_place)
            await until(lambda: holder.coordinator.restart_reason)
            async with successor.coordinator, successor.coordinator.lock("stock") as lock:
                assert (lock.token > lost.token) == (not ahead_ms)
                async with successor.coordinator.transaction():
                    await successor.write("successor", lock=lock)
            with pytest.raises(TransactionError):
                async with holder.coordinator.transaction():
                    await holder.write("former holder")

    async with holder.coordinator:
        await asyncio.to_thread(standby.take)
        ticket = ticket_after(
            holder.coordinator._require_engine().ids.newest, id_floor(now_ms() + ahead_ms)
        )
        monkeypatch.setattr(holder.coordinator._require_engine().ids, "generate", lambda: ticket)
        with pytest.raises(LockLost, match="may have lost it in a failover"):
            await hold_through_failover()
    assert read_entries(standby) == ["successor"]


async def test_saga_repeats_its_plain_step_and_commits_its_transactional_step_once(server, standby):
    process = Process(server)
    sagas = Sagas(process.coordinator, service="shop")
    keys = []

    @sagas.step(transactional=True, pivot=True)
    async def store() -> None:
        await process.write("stored")

    @sagas.step
    async def charge() -> None:
        keys.append(sagas.idempotency_key())
        if len(keys) == 1:
            await asyncio.to_thread(standby.take)

    @charge.compensation
    async def refund(result: Unknown | None) -> None:
        raise AssertionError("the saga does not fail")

    @sagas.saga
    async def place_order() -> None:
        await charge()
        await store()

    async with process.coordinator:
        await place_order()
    await asyncio.to_thread(standby.promote_in_place)
    assert read_entries(standby) == []
    async with process.coordinator:
        await until(lambda: read_entries(standby))
    assert (keys, read_entries(standby)) == ([keys[0]] * 2, ["stored"])


@pytest.mark.parametrize("kind", ["database", "services"])
async def test_other_service_on_the_log_fails_check_and_stops_a_running_process(server, kind):
    other = Process(server, create_outsider(kind, server), log=server.url())
    async with Process(server).coordinator as coordinator:
        async with other.coordinator:
            [objection] = await list_objections(Process(server).coordinator)
            assert "not true of 'other'" in objection
        await asyncio.to_thread(restart_on_next_timeline, server)
        assert "not true of 'other'" in await until(lambda: coordinator.restart_reason)
    async with coordinator:
        assert await list_log_incidents(coordinator) == ["restored"]


@pytest.mark.parametrize("server", [10], indirect=True)
async def test_new_process_does_not_split_the_commit_of_another_service(
    server, standby, second_database
):
    """That service has committed in its second database, and the promotion loses its decision."""
    ledger = PostgreSQL("ledger", second_database)
    other = Process(server, ledger, log=server.url())
    await other.coordinator.open(sweep=False)
    copying = once_at_failpoint("decide:before", standby.take)
    with copying:
        async with other.coordinator.lock("two phases"), other.coordinator.transaction(timeout=60):
            await other.write("half")
            await (await ledger.connection()).execute("INSERT INTO entry (note) VALUES ('half')")
    await other.coordinator.close()
    await asyncio.to_thread(standby.promote_in_place)
    [prepared] = gids(standby.url())
    async with Process(standby).coordinator as coordinator:
        log = coordinator._require_engine().log

        async def is_quarantined():
            return prepared in [incident.gid for incident in await log.incidents()]

        assert await list_log_incidents(coordinator) == ["restored"]
        await until(is_quarantined)
    assert gids(standby.url()) == [prepared]


async def test_process_without_the_option_makes_the_others_restart(server):
    """So does a process of a release that lacks the option."""
    async with Process(server).coordinator as coordinator:
        await asyncio.to_thread(restart_on_next_timeline, server)
        await until_reconnected(coordinator)
        async with Process(server, log=server.url()).coordinator as plain:
            assert "restored" in await list_log_incidents(plain)
        assert "replaced or restored" in await until(lambda: coordinator.restart_reason)


async def test_lost_write_is_noticed_after_other_clients_have_written_more(server, standby):
    """The write has no decision record, and the new primary passes its revision and position."""
    async with Process(server).coordinator as coordinator:
        await asyncio.to_thread(standby.take)
        await coordinator._require_engine().log.set_metadata("lost", "write")
        standby.promote_in_place()  # blocks the loop, so that the process reconnects late
        for _ in range(3):
            query(standby.url(), "SELECT nextval('syncpoint.revision') FROM generate_series(1, 99)")
            query(standby.url(), "INSERT INTO entry VALUES ('other')")
            query(standby.url(), "SELECT pg_switch_wal()")
        with pytest.raises(LogUnavailable, match="writes that it had acknowledged are missing"):
            await coordinator._require_engine().log.read_metadata()


async def test_sweep_of_a_rejected_process_logs_no_traceback(server, caplog):
    async with Process(server, log=server.url()).coordinator as coordinator:
        await asyncio.to_thread(restart_on_next_timeline, server)
        await until(lambda: coordinator.restart_reason)
        # A read that shares a heartbeat's round gets the LogUnavailable of that round.
        with pytest.raises((ConfigurationError, LogUnavailable)) as rejection:
            await coordinator._require_engine().cluster.read_members()
        for error in (rejection.value, ConfigurationError(coordinator.restart_reason)):
            coordinator._recovery._report_failed_round(error, 1)
    assert not [record for record in caplog.records if record.exc_info]
