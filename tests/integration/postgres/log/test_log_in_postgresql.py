"""The decision log in PostgreSQL: lost servers and responses, restores and privileges."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import psycopg
import pytest

from syncpoint._operations import cli
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogFull, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, Log, Proposal, Recorded
from syncpoint.coordinator.model import ABORT, Decision, TransactionId, Verdict
from syncpoint.coordinator.stores.evaluation import collect_access_set
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from syncpoint.coordinator.stores.postgresql.client import PostgresStore
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.coordinator.stores.postgresql.sql import (
    LITERALS,
    StoreSQL,
    create_tables_sql,
    request_tag,
)
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.conformance.log_suite import LogHarness
from tests.support.coordinator.durability import assert_acknowledged_decisions_survive
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_log, query
from tests.support.servers.replicas import BaseBackup, Standby
from tests.support.waiting import PATIENCE, until

COMMIT = Decision(Verdict.COMMIT)


@pytest.fixture
def url(postgres_server: EmbeddedServer) -> str:
    return new_log(postgres_server)


@asynccontextmanager
async def opened(url: str) -> AsyncIterator[tuple[Log, LogHarness]]:
    log_harness = LogHarness(lambda: open_log(url)[0])
    try:
        yield await log_harness.open(), log_harness
    finally:
        await log_harness.close()


@pytest.fixture
def server() -> Iterator[EmbeddedServer]:
    """A server that the test may stop or kill."""
    with PrivateServer({"wal_level": "replica", "max_wal_senders": "4"}) as server:
        yield server


async def test_killed_server_keeps_acknowledged_decisions(server: EmbeddedServer) -> None:
    def crash() -> None:
        server.kill()
        server.start()

    await assert_acknowledged_decisions_survive(new_log(server), lambda: asyncio.to_thread(crash))


async def test_conflicting_proposals_record_one_decision(url: str) -> None:
    async with opened(url) as (one, log_harness):
        other = await log_harness.open()
        ids = [log_harness.draw() for _ in range(200)]
        proposals = [
            log.propose(Proposal(transaction, decision))
            for transaction in ids
            for log, decision in ((one, COMMIT), (other, ABORT))
        ]
        results = await asyncio.gather(*proposals)
        for ours, theirs in zip(results[::2], results[1::2], strict=True):
            assert isinstance(ours, Recorded) and isinstance(theirs, Recorded)
            assert ours.created is not theirs.created and ours.record == theirs.record


async def test_request_to_unresponsive_server_times_out(server: EmbeddedServer) -> None:
    parsed = PostgresURL.parse(new_log(server))
    store = PostgresStore(parsed, request_seconds=0.5)
    step = KVTransaction(then=(Put(b"key", b"value"),))
    with clock_held():
        await store.open()
        await store.perform(step)
    assert server.process_id is not None
    with psycopg.connect(server.url()) as blocking:
        blocking.execute(f"LOCK TABLE {parsed.schema}.log")
        with pytest.raises(LogUnavailable, match="no answer within"):
            await store.perform(step)
    assert (await store.get(Get(b"key"), seconds=PATIENCE)).pairs[0].value == b"value"
    await store.close()


async def test_stalled_writer_does_not_block_others(url: str) -> None:
    """Simulate a lost machine: the server waits for the second message of its write."""
    parsed = PostgresURL.parse(url)
    store = PostgresStore(parsed)
    await store.open()
    step = KVTransaction(then=(Put(b"key", b"value"), Put(b"other", b"value")))
    with closing(psycopg.connect(parsed.conninfo, autocommit=True)) as stalled:
        stalled.execute(StoreSQL(parsed.schema).begin_write(collect_access_set(step)).encode())
        await store.perform(step)
    await store.close()


@pytest.mark.parametrize("request_kind", ["write", "heartbeat"])
async def test_writer_that_does_not_read_its_reply_does_not_block_others(
    postgres_server: EmbeddedServer, url: str, request_kind: str
) -> None:
    """The server's idle timeout does not run while the reply exceeds the socket's buffers."""
    parsed = PostgresURL.parse(url)
    store = PostgresStore(parsed)
    await store.open()
    for key in (b"key", b"large"):
        await store.perform(KVTransaction(then=(Put(key, bytes(4_000_000)),)))
    put = Put(b"key", b"value")
    step = KVTransaction(then=(put, Get(b"large")))
    statements, access = StoreSQL(parsed.schema), collect_access_set(step)
    if request_kind == "write":
        message = statements.begin_write(access)
    else:
        message = statements.put_and_read([put], access, lambda _: "true", LITERALS)
    blocked = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'ClientWrite'"
    with closing(psycopg.connect(parsed.conninfo, autocommit=True)) as frozen:
        frozen.pgconn.send_query((request_tag("frozen", 0, 1) + message).encode())
        await until(lambda: query(postgres_server.url(), blocked))
        await store.perform(KVTransaction(then=(put,)), seconds=PATIENCE)
    await store.close()


@pytest.mark.parametrize("holder_is", ["an application", "a request within its timeout"])
async def test_lock_timeout_ends_no_other_slow_reader(
    postgres_server: EmbeddedServer, url: str, holder_is: str
) -> None:
    parsed = PostgresURL.parse(url)
    store = PostgresStore(parsed)
    await store.open()
    tag = "" if holder_is == "an application" else request_tag("slow", 0, 3600)
    message = f"{tag}BEGIN; LOCK {parsed.schema}.log; SELECT repeat('a', 20000000)"
    with closing(psycopg.connect(parsed.conninfo, autocommit=True)) as slow:
        blocked = (
            "SELECT 1 FROM pg_stat_activity "
            f"WHERE wait_event = 'ClientWrite' AND pid = {slow.info.backend_pid}"
        )
        slow.pgconn.send_query(message.encode())
        await until(lambda: query(postgres_server.url(), blocked))
        with pytest.raises(LogUnavailable):
            await store.perform(KVTransaction(then=(Put(b"key", b"value"),)), seconds=4)
        assert query(postgres_server.url(), blocked)
    await store.close()


async def test_session_closes_after_its_reader_finishes(server: EmbeddedServer) -> None:
    """Freeing a libpq connection while it is being read crashes the process."""
    parsed = PostgresURL.parse(new_log(server))
    session = await StoreSession.open(parsed, 5.0)
    reader = asyncio.create_task(session.query("SELECT pg_sleep(600)", 0.05))
    await asyncio.sleep(0)
    session.close()
    assert not session._raw.closed
    with pytest.raises(LogUnavailable, match="no answer within"):
        await reader
    assert session._raw.closed


async def test_session_exchanges_messages_larger_than_its_socket_buffer(url: str) -> None:
    text = "é" * 4_000_000
    with closing(await StoreSession.open(PostgresURL.parse(url), 30.0)) as session:
        script = f"SELECT '{text}', NULL, '', 1, true; SET LOCAL jit = off; SELECT 1 WHERE false"
        assert await session.query(script, 60.0) == [[(text, None, "", 1, True)], []]


async def test_cancelled_session_is_closed_and_a_terminated_one_names_the_cause(url: str) -> None:
    parsed = PostgresURL.parse(url)
    session = await StoreSession.open(parsed, 30.0)
    reader = asyncio.create_task(session.query("SELECT pg_sleep(0.5)", 30.0))
    await asyncio.sleep(0)
    reader.cancel()
    await asyncio.wait({reader})
    assert reader.cancelled() and session._raw.closed and not session.is_usable
    with closing(await StoreSession.open(parsed, 30.0)) as session:
        with pytest.raises(LogUnavailable, match="terminating connection due to administrator"):
            await session.query("SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(9)", 30.0)
        assert not session.is_usable


@pytest.mark.parametrize(("durable", "kept"), [(True, 0), (False, 1)])
async def test_idle_sessions_are_closed(url: str, durable: bool, kept: int) -> None:
    store = PostgresStore(PostgresURL.parse(url), durable=durable)
    await store.open()
    await asyncio.gather(*(store.get(Get(b"key")) for _ in range(20)))
    store._idle_timeout.seconds = 0.05
    await store.get(Get(b"key"))
    await until(lambda: len(store._idle) == kept)
    await store.get(Get(b"key"))
    assert store._idle
    await store.close()


async def test_request_that_queued_for_a_session_keeps_its_whole_timeout(url, monkeypatch):
    store = PostgresStore(PostgresURL.parse(url))
    await store.open()
    timeouts, execute = [], store._execute

    async def record_timeout(session, txn, seconds):
        timeouts.append(seconds)
        return await execute(session, txn, 60)

    monkeypatch.setattr(store, "_execute", record_timeout)
    monkeypatch.setattr(store, "_session_slots", asyncio.Semaphore(0))
    try:
        request = asyncio.ensure_future(store.get(Get(b"key"), seconds=0.4))
        await until(lambda: store._session_slots._waiters)
        await asyncio.sleep(0.4)  # timing: the request's whole timeout must pass in the queue
        with clock_held():
            store._session_slots.release()
            await request
    finally:
        await store.close()
    assert timeouts[0] > 0.2


async def test_running_process_rejects_restored_server(server: EmbeddedServer) -> None:
    """It has the identifier and the timeline of the original, and fewer decisions."""
    async with opened(new_log(server)) as (log, log_harness):
        backup = BaseBackup(server)
        await asyncio.to_thread(backup.take)
        for _ in range(50):
            await log.propose(Proposal(log_harness.draw(), COMMIT))
        await asyncio.to_thread(server.stop)
        backup.port = server.port
        with backup, pytest.raises(LogUnavailable, match="an older copy"):
            await log.read(log_harness.draw())
    with server:
        pass


async def test_promoted_standby_raises_horizon(server: EmbeddedServer) -> None:
    url = new_log(server)
    with Standby(server) as standby:
        async with opened(url) as (log, log_harness):
            undecided = log_harness.draw()
            await log.propose(Proposal(log_harness.draw(), COMMIT))
            await standby.catch_up()
        query(standby.url(), "SELECT pg_promote()")
        promoted = url.replace(server.url(), standby.url())
        async with opened(promoted) as (log, _):
            result = await log.propose(Proposal(undecided, COMMIT))
            assert isinstance(result, BelowHorizon)


async def test_lossless_failover_keeps_horizon(server: EmbeddedServer) -> None:
    url = f"{new_log(server)}&failover=lossless"
    with Standby(server) as standby:
        async with opened(url) as (log, log_harness):
            undecided = log_harness.draw()
            await log.propose(Proposal(log_harness.draw(), COMMIT))
            await standby.catch_up()
        query(standby.url(), "SELECT pg_promote()")
        async with opened(url.replace(server.url(), standby.url())) as (log, _):
            assert isinstance(await log.propose(Proposal(undecided, COMMIT)), Recorded)


async def test_log_needs_only_table_privileges(postgres_server: EmbeddedServer, url: str) -> None:
    admin = postgres_server.url()
    query(admin, 'DROP ROLE IF EXISTS "log\'s role"')
    query(admin, "CREATE ROLE \"log's role\" LOGIN PASSWORD 'secret'")
    restricted = url.replace(f"postgres:{postgres_server.password}", "log%27s%20role:secret")
    try:
        with pytest.raises(ConfigurationError, match="syncpoint log create"):
            await open_log(restricted)[0].open()
        with psycopg.connect(admin, autocommit=True) as connection:
            connection.execute(create_tables_sql(PostgresURL.parse(url).schema, "log's role"))
        async with opened(restricted) as (log, log_harness):
            assert isinstance(await log.propose(Proposal(log_harness.draw(), COMMIT)), Recorded)
            assert await log.forget(10) == 0
    finally:
        schema = PostgresURL.parse(url).schema
        query(admin, f"DROP SCHEMA IF EXISTS {schema} CASCADE")
        query(admin, 'DROP ROLE "log\'s role"')


def test_log_commands_create_log_and_record_restore(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{url}"\n')
    named = ["--config", str(config)]
    schema = PostgresURL.parse(url).schema
    assert cli.main(["log", "create", "--sql", "--role", "app", *named]) == 0
    assert f'\nGRANT USAGE ON SCHEMA {schema} TO "app"' in capsys.readouterr().out
    for _ in range(2):
        assert cli.main(["log", "create", *named]) == 0

    async def decide() -> TransactionId:
        async with opened(url) as (log, log_harness):
            await log.propose(Proposal(log_harness.draw(), COMMIT))
            return log_harness.draw()

    undecided = asyncio.run(decide())
    assert cli.main(["log", "restored", *named]) == 0

    async def decide_late() -> object:
        async with opened(url) as (log, _):
            return await log.propose(Proposal(undecided, ABORT))

    assert isinstance(asyncio.run(decide_late()), BelowHorizon)
    assert cli.main(["log", "backup", str(tmp_path / "copy"), *named]) == 2
    assert "base backup" in capsys.readouterr().err


async def test_full_disk_is_reported_immediately(postgres_server: EmbeddedServer, url: str) -> None:
    """A trigger raises the error of a full disk."""
    async with opened(url) as (log, log_harness):
        schema = PostgresURL.parse(url).schema
        full = "RAISE EXCEPTION 'could not extend file' USING ERRCODE = 'disk_full'"
        with psycopg.connect(postgres_server.url(), autocommit=True) as connection:
            connection.execute(
                f"CREATE FUNCTION {schema}.full() RETURNS trigger LANGUAGE plpgsql "
                f"AS $$BEGIN {full}; END$$"
            )
            connection.execute(
                f"CREATE TRIGGER full_disk BEFORE INSERT ON {schema}.log "
                f"EXECUTE FUNCTION {schema}.full()"
            )
            with pytest.raises(LogFull, match="free some space"):
                await log.propose(Proposal(log_harness.draw(), COMMIT))
            connection.execute(f"DROP TRIGGER full_disk ON {schema}.log")
        assert isinstance(await log.propose(Proposal(log_harness.draw(), COMMIT)), Recorded)


@pytest.mark.parametrize("mode", ["session", "transaction"])
async def test_log_works_behind_pooler(
    mode: str, postgres_server: EmbeddedServer, url: str
) -> None:
    with Pgbouncer([postgres_server.url()], {"pool_mode": mode}) as pooler:
        (pooled,) = pooler.urls
        async with opened(f"{pooled}?schema={PostgresURL.parse(url).schema}") as (log, log_harness):
            proposals = [log.propose(Proposal(log_harness.draw(), COMMIT)) for _ in range(100)]
            assert all(isinstance(result, Recorded) for result in await asyncio.gather(*proposals))


async def test_log_check_findings(postgres_server: EmbeddedServer, url: str) -> None:
    log, _ = open_log(url)
    before = await log.check(Settings())  # type: ignore[attr-defined]
    assert before.log is None and "the first process that opens it" in str(before.findings)
    schema = PostgresURL.parse(url).schema
    ((exists,),) = query(postgres_server.url(), f"SELECT to_regnamespace('{schema}') IS NOT NULL")
    assert not exists
    identity = await log.open()
    await log.close()
    report = await log.check(Settings())  # type: ignore[attr-defined]
    assert report.log == identity.id
    assert [finding for finding in report.findings if finding.fix] == []
    wrong, _ = open_log(f"{url}&failover=lossless")
    report = await wrong.check(Settings())  # type: ignore[attr-defined]
    assert "synchronous_standby_names" in str(report.findings)
