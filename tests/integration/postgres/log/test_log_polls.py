"""The requests that polls send to a PostgreSQL log, and their cost behind an old snapshot."""

from __future__ import annotations

import asyncio

import psycopg
import pytest
from msgspec.structs import replace

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.engine import visibility
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.kv import gaps
from syncpoint.coordinator.log.polls import polling
from syncpoint.coordinator.model import Branch, Decision, RunId, SagaStart, Verdict, Xid, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.stores import batching
from syncpoint.coordinator.stores.evaluation import collect_access_set
from syncpoint.coordinator.stores.operations import Get, KVTransaction
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.coordinator.stores.postgresql.sql import PreparingBinder, create_tables_sql
from syncpoint.saga.journal import codec
from syncpoint.saga.worker.discovery import queue
from tests.integration.conformance.log_suite import MEMBER, assert_recorded
from tests.support.servers.postgres import new_database, new_server, query
from tests.support.waiting import until

BRANCH = "0" * 16
DELETED = 3000
HALF_HOUR_MS = 1_800_000
ID = "substr(int8send(ms), 3)"
INDEXES = (
    *(f"'log/{name}/' || {ID}" for name in ("left", "going", "record", "claimed", "attempted")),
    f"'log/due/' || int8send(0) || {ID}",
    "'log/due/' || int8send(ms)",
)
POLLS = {
    "scan": lambda log: log.scan(None, 100),
    "runnable": lambda log: log.runnable_sagas(now_ms(), None, 100),
    "count": lambda log: log.count_waiting(0),
    "reconcile": lambda log: log.reconcile_due_times(None, 100),
    "forget": lambda log: log.forget(100),
    "forget_keys": lambda log: log.forget_keys(100, since_ms=0, before_ms=now_ms()),
}


@pytest.fixture(scope="module")
def server():
    """Not the shared one, where another test's prepared transaction acts as an old snapshot."""
    server = new_server()
    server.settings.update(autovacuum="off")  # new statistics change plans, and so the visits
    with server:
        yield server


@pytest.fixture
def url(server):
    return new_database(server)


@pytest.fixture
async def log(url):
    log, _ = open_log(url)
    await log.open()
    advance_clock(log, 0)
    yield log
    await log.close()


@pytest.fixture
def snapshot(log, url):
    with psycopg.connect(url) as dump:
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        yield dump


@pytest.fixture
def visits(log, monkeypatch):
    """The number of index entries that each read request has visited."""
    counts = []
    send = StoreSession.query
    count = "SELECT pg_stat_get_xact_tuples_returned('syncpoint.log_pkey'::regclass); "

    async def measure(self, message, *arguments):
        if not (message.startswith("BEGIN") and message.endswith("COMMIT")):
            return await send(self, message, *arguments)
        begin, _, body = message.removesuffix("COMMIT").partition("; ")
        counted = f"{begin}; {count}{body}{count}COMMIT"
        ((before,),), *results, ((after,),) = await send(self, counted, *arguments)
        counts.append(after - before)
        return results

    monkeypatch.setattr(StoreSession, "query", measure)
    return counts


def delete_an_hour_of_keys(url):
    first_ms = now_ms() - 2 * HALF_HOUR_MS
    times = f"generate_series({first_ms}, {first_ms + 1000 * (DELETED - 1)}, 1000) AS ms"
    rows = f"SELECT unnest(ARRAY[{', '.join(INDEXES)}]), '', 0, 0 FROM {times}"
    with psycopg.connect(url) as connection:
        connection.execute(f"INSERT INTO syncpoint.log {rows}")
        connection.execute("DELETE FROM syncpoint.log WHERE created = 0")


def advance_clock(log, seconds):
    """Advance the clock that times the rewinds, and stop it there."""
    now = log._store.gaps._clock() + seconds
    log._store.gaps._clock = lambda: now


async def pass_rewind_intervals(log, count=2):
    for _ in range(count):
        await log.set_metadata("uses", "an xid")
        advance_clock(log, 60)
        await list_runnable(log, 0)


async def list_runnable(log, epoch):
    with polling(epoch):
        return [run.start.saga for run in await log.runnable_sagas(now_ms(), None, 100)]


async def start(log, name, age_ms, due_ms=0):
    run = RunId(id_floor(now_ms() - age_ms))
    await log.start_saga(SagaStart(name, run, "order", due_ms=due_ms))
    return run


async def test_concurrent_polls_share_a_request_except_for_counts(log, visits, monkeypatch):
    monkeypatch.setattr(batching, "MAX_SHARED_SECONDS", 60.0)
    await start(log, "later", 0, now_ms() + HALF_HOUR_MS)
    await log.set_metadata("name", "value")
    visits.clear()
    polls = [POLLS[name](log) for name in ("count", "scan", "runnable")]
    count, page, runs, metadata = await asyncio.gather(*polls, log.read_metadata())
    assert (count, page.records, runs, metadata["name"]) == (1, (), (), "value")
    assert len(visits) == 2


async def test_idle_housekeeping_needs_one_request_for_each_call(log, visits):
    await log.raise_horizon(id_floor(0))
    await POLLS["forget"](log)
    await POLLS["forget_keys"](log)
    assert len(visits) == 3


async def test_polls_skip_the_keys_that_a_snapshot_keeps(log, url, snapshot, visits):
    async def count_visits(poll):
        with polling(0):
            await poll(log)
            visits.clear()
            await poll(log)
        return sum(visits)

    await start(log, "waits", HALF_HOUR_MS, now_ms() + HALF_HOUR_MS)
    delete_an_hour_of_keys(url)
    for name, poll in POLLS.items():
        assert await count_visits(poll) >= DELETED, name
    await pass_rewind_intervals(log)
    for name, poll in POLLS.items():
        assert await count_visits(poll) < 30, name


@pytest.mark.parametrize("ages", [(119, 119), (119, 0), (119, 90, 60, 0)], ids=str)
async def test_visibility_wait_reads_only_the_keys_near_its_commits(
    log, url, snapshot, visits, ages
):
    delete_an_hour_of_keys(url)
    await pass_rewind_intervals(log)
    horizon = id_floor(0).replace("-", "")  # a new log rejects transactions that began before it
    query(url, f"UPDATE syncpoint.log SET value = '\\x{horizon}' WHERE key = 'log/horizon'")
    now = now_ms()
    late = [f"{id_floor(now - 30_000 * age)[:-1]}{n}" for n, age in enumerate(ages, 1)]
    for transaction in late:
        xid = Xid(log=log._store.identity.id, transaction=transaction, member=MEMBER, branch=BRANCH)
        decision = Decision(Verdict.COMMIT, (Branch(xid=xid, participant="ledger"),))
        assert_recorded(await log.propose(Proposal(transaction, decision)))
    visits.clear()
    assert list(await visibility._read_records(log, late)) == late
    assert sum(visits) < 50


async def test_poll_immediately_finds_a_new_saga_and_an_old_one_that_wakes(log, snapshot):
    run = await start(log, "old", HALF_HOUR_MS, now_ms() + HALF_HOUR_MS)
    await pass_rewind_intervals(log)
    await log.append(run, 0, b"event")
    await start(log, "new", 0)
    assert await list_runnable(log, 0) == ["old", "new"]


async def test_poll_finds_the_keys_beyond_the_listing_of_a_rewind(log, snapshot, monkeypatch):
    monkeypatch.setattr(gaps, "MAX_LISTED", 1)
    await start(log, "first", 2 * HALF_HOUR_MS)
    await start(log, "second", HALF_HOUR_MS)
    await pass_rewind_intervals(log)
    assert await list_runnable(log, 0) == ["first", "second"]


@pytest.mark.parametrize("cause", ["interval", "member ended"])
@pytest.mark.parametrize("is_marked", [False, True])
async def test_rewind_finds_a_late_write(log, snapshot, cause, is_marked):
    await pass_rewind_intervals(log)
    await start(log, "late", HALF_HOUR_MS, now_ms() - HALF_HOUR_MS if is_marked else 0)
    assert await list_runnable(log, 0) == []
    assert await list_runnable(log, None) == ["late"]
    if cause == "interval":
        advance_clock(log, 11)  # the work must be done within 20 seconds
    assert await list_runnable(log, int(cause == "member ended")) == ["late"]


async def test_recovery_does_not_wait_for_the_rewind_of_sagas(log, url, snapshot, visits):
    delete_an_hour_of_keys(url)
    await pass_rewind_intervals(log)
    visits.clear()
    with polling(1):
        await POLLS["scan"](log)
    assert DELETED <= sum(visits) < 2 * DELETED


async def test_prepared_reads_of_a_large_log_start_no_parallel_workers(log, url):
    rows = "SELECT sha256(int8send(n)), '', 1, 1 FROM generate_series(1, 20000) AS n"
    query(url, f"INSERT INTO syncpoint.log {rows}; ANALYZE syncpoint.log")
    counts = Get(b"a", b"b", count_only=True), Get(b"b", b"c", count_only=True)
    access = collect_access_set(KVTransaction(then=counts))
    message = log._client.statements.begin_read(access, lambda _: "true", PreparingBinder({}))
    prologue, _, read = message.rpartition("EXECUTE")
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("SET parallel_setup_cost = 10")  # as with a hundred times the rows
        connection.execute(prologue)
        plan = str(connection.execute(f"EXPLAIN EXECUTE {read}").fetchall())
    assert "log_pkey" in plan and "Gather" not in plan


async def test_polls_skip_nothing_after_the_snapshot_has_ended(log, snapshot):
    async def is_noticed():
        await pass_rewind_intervals(log, 1)
        return not log._store.gaps.has_old_snapshot

    await pass_rewind_intervals(log)
    snapshot.rollback()
    await until(is_noticed)
    await start(log, "late", HALF_HOUR_MS)
    assert await list_runnable(log, 0) == ["late"]


async def test_polls_work_without_the_right_to_see_snapshots(log, url, snapshot):
    role = f"reader_{snapshot.info.dbname}"
    query(url, f"CREATE ROLE {role}; REVOKE ALL ON FUNCTION pg_get_replication_slots FROM PUBLIC")
    query(url, create_tables_sql("syncpoint", role))
    limited, _ = open_log(f"{url}?options=-crole%3D{role}")
    await limited.open()
    try:
        await pass_rewind_intervals(limited)
        await start(log, "late", HALF_HOUR_MS)
        assert await list_runnable(limited, 0) == ["late"]
    finally:
        await limited.close()


async def test_elected_process_skips_the_keys_that_a_snapshot_keeps(
    url, snapshot, visits, monkeypatch
):
    monkeypatch.setattr(queue, "MAX_REWIND_DELAY", 1000.0)
    monkeypatch.setattr(queue, "IDLE_REWIND_DELAY_FACTOR", 0)  # as when noise hides their cost
    coordinator = Coordinator(url, cluster="shop", settings=Settings(sweep_interval=0.02))

    @Sagas(coordinator, service="orders").saga
    async def order() -> None: ...

    delete_an_hour_of_keys(url)
    async with coordinator:
        await until(lambda: max(visits, default=0) >= DELETED)
        await pass_rewind_intervals(coordinator._require_engine().log)
        await until(lambda: max(visits[-100:]) < DELETED)


async def test_queue_finds_a_saga_that_is_due_within_a_gap(log, url, snapshot, monkeypatch):
    monkeypatch.setattr(queue, "MAX_REWIND_DELAY", 0.5)
    coordinator = Coordinator(url, cluster="shop")
    sagas = Sagas(coordinator, service="orders")

    @sagas.saga
    async def order() -> None: ...

    async def has_left_queue():
        return (await log.find_saga("late")).due_ms != due_ms

    async with coordinator:
        await order.with_id("first").enqueue()
        template = (await log.find_saga("first")).start
        await pass_rewind_intervals(coordinator._require_engine().log)
        due_ms = now_ms() - HALF_HOUR_MS
        run = RunId(id_floor(due_ms))
        body = codec.encode_start(codec.decode_start(template.body, run=template.run), run=run)
        await log.start_saga(replace(template, saga="late", run=run, body=body, due_ms=due_ms))
        await until(has_left_queue)
