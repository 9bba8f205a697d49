"""Periodic jobs read what is due, however large the log is."""

from __future__ import annotations

import random

import msgspec
import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.kv import journals, tombstones
from syncpoint.coordinator.model import SagaStart, id_floor
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from syncpoint.coordinator.stores.paxos import sql
from tests.integration.conformance.journal_suite import create_finished_saga
from tests.integration.conformance.journal_suite_commits import make_tombstone
from tests.integration.conformance.journal_suite_due import reconcile
from tests.integration.conformance.log_suite import LogHarness
from tests.support.coordinator.job_costs import LOCK_SEARCH, History, grow, measure, write_in_bulk
from tests.support.coordinator.optimistic_store import MemoryStoreState, OptimisticLog
from tests.support.marks import long
from tests.support.servers.clusters import shared_log

DIRECTORY_SPAN_MS = 4096
LISTING_STORES = ("zookeeper", "consul")


@pytest.fixture
async def harness(store, request):
    url = shared_log(store, request)
    log_harness = LogHarness(lambda: open_log(url)[0])
    yield log_harness
    await log_harness.close()


@pytest.mark.parametrize("store", ["postgresql", "etcd", long("consul"), long("zookeeper")])
async def test_job_cost_is_independent_of_log_size(store, request):
    # A job may list a whole directory of 256 items, so both sizes end at the same offset in one.
    url, history = shared_log(store, request), History(1_750_000_000_000, DIRECTORY_SPAN_MS, 5)
    costs = []
    for previous, size in ((0, 300), (300, 300 + 5 * 256)):
        await grow(url, history, previous, size, rounds=3)
        costs.append((await measure(url, history, size, rounds=3))[-1])
    for job, small in costs[0].items():
        large = costs[1][job]
        assert large.keys <= small.keys, job
        assert large.requests <= small.requests * 1.5 + 8, job
        if (store, job) != ("zookeeper", LOCK_SEARCH):
            assert large.bytes <= small.bytes * 1.2 + 3000, job


@pytest.mark.parametrize("store", ["postgresql", "paxos"])
async def test_queue_read_returns_no_keys_of_other_functions(harness, monkeypatch):
    log = await harness.open()
    times = range(1, 2 * PAGE_SIZE)
    keys = (journals.due_key(pack_transaction(id_floor(at)), at, log.layout) for at in times)
    await write_in_bulk(log, (Put(key, b"order_export") for key in keys))
    await log.start_saga(SagaStart("own", id_floor(times.stop), "order", b"", times.stop))
    read = log._store.read_range
    sizes = []

    async def count_pairs(get):
        result = await read(get)
        sizes.append(len(result.pairs))
        return result

    monkeypatch.setattr(log._store, "read_range", count_pairs)
    runs = await log.runnable_sagas(times.stop, None, 10, definitions=["order", "refund"])
    assert ([run.start.saga for run in runs], sizes) == (["own"], [1])


@pytest.mark.parametrize("store", ["postgresql", "paxos"])
@pytest.mark.parametrize("has_foreign_key", [False, True])
async def test_reconciliation_repairs_only_wrong_due_times(harness, has_foreign_key):
    log = await harness.open()
    ids = [pack_transaction(id_floor(at)) for at in range(26)]
    for at in range(1, 26):
        await log.start_saga(SagaStart(str(at), id_floor(at), "order", b"", 1000))
    await log.append(id_floor(15), 0, b"entry")
    await log.set_due_time(id_floor(15), 1, 1000)
    await log.set_due_time(id_floor(23), 0, 0)
    changes = [  # as 0.3.0 appends to three runs and starts one
        Put(journals.entry_key(ids[11], 0, log.layout), b"event"),
        Put(journals.entry_key(ids[15], 1, log.layout), b"event"),
        Put(journals.entry_key(ids[20], 0, log.layout), b"event"),
        Delete(journals.due_key(ids[23], 0, log.layout)),
    ]
    if has_foreign_key:  # the last of the first page
        changes.append(Put(log.layout.active_runs.key(ids[9] + b"?"), b"?"))
    await log._client.perform(KVTransaction(then=tuple(changes)))
    await reconcile(log, 10)
    runs = await log.runnable_sagas(0, None, 30)
    assert [run.start.saga for run in runs] == ["11", "15", "20", "23"]


async def test_reconciliation_restores_the_index_key_of_a_waiting_run():
    harness = LogHarness(lambda: OptimisticLog(MemoryStoreState()))
    log = await harness.open()
    start = SagaStart("copied", id_floor(1), "order", b"", 1000)
    await log.start_saga(start)
    key = journals.due_key(pack_transaction(start.run), 1000, log.layout)
    await log._client.perform(KVTransaction(then=(Delete(key),)))  # as a copy by 0.3.0 lacks it
    await log.reconcile_due_times(None, 10)
    assert len(await log.runnable_sagas(1000, None, 10)) == 1
    await harness.close()


@pytest.mark.long
@pytest.mark.parametrize("store", LISTING_STORES)
@pytest.mark.parametrize("table", ["runs", "runs_by_end_time"])
async def test_range_reads_see_keys_that_others_add_anywhere(harness, table):
    reader, writer = await harness.open(), await harness.open()
    rng, kept, now = random.Random(7), getattr(reader.layout, table), 1_800_000_000_000

    def key_at(directory: float) -> bytes:
        if table == "runs":
            return kept.key(pack_transaction(id_floor(now + int(directory * DIRECTORY_SPAN_MS))))
        return kept.key((now + int(directory * 2**20)).to_bytes(8, "big") + b"run")

    keys = {key_at(directory * 3) for directory in range(300)}
    await write_in_bulk(writer, (Put(key, b"") for key in keys))
    for turn in range(24):
        directory = rng.choice([-rng.uniform(0, 9000), rng.uniform(0, 900), 900 + turn * 20])
        deleted = {min(keys)} if turn % 2 else set()
        new = {key_at(directory)} - keys
        changes = (*(Put(key, b"") for key in new), *map(Delete, deleted))
        await writer._client.perform(KVTransaction(then=changes))
        keys = (keys | new) - deleted
        start = rng.choice([kept.start, key_at(rng.uniform(-100, 900))])
        end = rng.choice([kept.end, key_at(rng.uniform(900, 1400))])
        limit = rng.choice([0, 1, 30])
        expected = sorted(key for key in keys if start <= key < end)
        page = await reader._client.get(Get(start, end, limit, keys_only=True))
        assert [pair.key for pair in page.pairs] == expected[: limit or None]
        assert page.more == (0 < limit < len(expected))


@pytest.mark.parametrize("store", ["zookeeper"])
async def test_new_folders_do_not_cause_a_listing_of_the_table(harness, monkeypatch):
    log = await harness.open()
    runs, lister, longest = log.layout.runs, log._client._lister, []
    keys = [
        runs.key(pack_transaction(id_floor(10**12 + n * DIRECTORY_SPAN_MS))) for n in range(330)
    ]
    await write_in_bulk(log, (Put(key, b"") for key in keys[:300]))
    await log.oldest_run()
    read = lister._read

    async def record(*arguments):
        responses = await read(*arguments)
        longest.extend(len(names) for names in responses if isinstance(names, list))
        return responses

    monkeypatch.setattr(lister, "_read", record)
    await write_in_bulk(log, (Put(key, b"") for key in keys[300:]))
    page = await log._client.get(Get(keys[295], runs.end))
    assert [pair.key for pair in page.pairs] == keys[295:]
    assert max(longest) == 1


@pytest.mark.parametrize("store", LISTING_STORES)
async def test_claim_pages_are_in_order_with_and_without_slashes(harness):
    log = await harness.open()
    claims = log.layout.claims
    keys = sorted(
        claims.key(b"key\0" + name) for name in (b"a/1", b"a/2", b"b", b"c", b"d/1", b"e")
    )
    await write_in_bulk(log, (Put(key, b"") for key in keys))
    for at, key in enumerate(keys):
        page = await log._client.get(Get(key, claims.end, 1))
        assert ([pair.key for pair in page.pairs], page.more) == ([key], at < len(keys) - 1)


@pytest.mark.parametrize("store", ["paxos"])
async def test_paxos_trims_a_bounded_number_of_rows_at_a_time(harness, monkeypatch):
    monkeypatch.setattr(sql, "MAX_TRIM_ROWS", 10)
    log = await harness.open()
    for slot in range(8):
        puts = (Put(log.layout.metadata.key(b"%d %d" % (slot, row)), b"") for row in range(20))
        await write_in_bulk(log, puts)
    trims = 0
    for database in log._client.databases:
        while await database.trim():
            trims += 1
    assert trims >= 5


async def test_ids_are_kept_beyond_a_million():
    harness = LogHarness(lambda: OptimisticLog(MemoryStoreState()))
    log = await harness.open()
    for number in range(5):
        await create_finished_saga(harness, log, f"{number}", number)
    assert await log.forget_sagas(10, ended_before_ms=5, keep=make_tombstone) == 5
    # The sum by which 0.9.0 decides whether to delete ids early.
    (count,) = await log._store.read_keys(log.layout.id_count)
    assert sum(size for _, size in msgspec.msgpack.decode(count.value)) < -(10**12)

    two_million = msgspec.msgpack.encode([(bytes(8) + b"0", 1), (b"\x01", 2_000_000)])
    await log._store.write(KVTransaction(then=(Put(log.layout.id_count, two_million),)))
    assert await log.forget_ids(10, ended_before_ms=0) == 0
    assert await log.forget_ids(10, ended_before_ms=2) == 2
    assert [number for number in range(5) if await log.forgotten_saga(f"{number}")] == [2, 3, 4]
    await harness.close()


async def test_interrupted_purge_keeps_no_id_without_the_count(monkeypatch):
    harness = LogHarness(lambda: OptimisticLog(MemoryStoreState()))
    log = await harness.open()
    for number in range(2):
        await create_finished_saga(harness, log, f"{number}", number)

    async def write_first(steps, **options):
        await log._store.write(steps[0], **options)
        raise LogUnavailable("the response was lost")

    monkeypatch.setattr(log._store, "write_all", write_first)
    with pytest.raises(LogUnavailable):
        await log.forget_sagas(10, ended_before_ms=5, keep=make_tombstone)
    assert await log.forgotten_saga("0")
    assert await log._store.read_keys(log.layout.id_count) != [None]
    await harness.close()


async def test_read_ahead_survives_a_purge_by_another_process(monkeypatch):
    monkeypatch.setattr(tombstones, "READ_AHEAD", 8)
    shelf = MemoryStoreState()
    harness = LogHarness(lambda: OptimisticLog(shelf))
    one, other = await harness.open(), await harness.open()
    for number in range(10):
        await create_finished_saga(harness, one, f"{number}", number)
    assert await one.forget_sagas(2, ended_before_ms=10) == 2
    assert await other.forget_sagas(3, ended_before_ms=10) == 3
    while await one.forget_sagas(2, ended_before_ms=10):
        pass
    assert await one.oldest_run() is None
    await harness.close()
