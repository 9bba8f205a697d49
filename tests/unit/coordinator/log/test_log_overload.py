"""Transactions keep committing when they arrive faster than the decision log writes."""

from __future__ import annotations

import asyncio
import itertools
from collections import deque

import pytest

from syncpoint import AlreadyDecided, Coordinator, LogUnavailable, Outcome, Overloaded
from syncpoint.coordinator import coordinator as coordinator_module
from syncpoint.coordinator.engine import aborts
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.coordinator.stores.base import StoreLimits
from syncpoint.testing import Memory
from tests.support.coordinator.offered_load import measure_success_rate
from tests.support.coordinator.optimistic_store import MemoryStore, MemoryStoreState, OptimisticLog
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

TIMEOUT = 2
BATCH_SECONDS = 0.1
BATCH_SIZE = 4
MAX_LOG_WRITERS = 2 * BATCH_SIZE
"""Scaled down with the batches, so that few transactions are needed."""


class SlowWriter:
    """Lets requests pass in FIFO batches, as the writers of SQLite and of the shared logs do."""

    def __init__(self) -> None:
        self.queue: deque[asyncio.Future[None]] = deque()

    def delay(self, request):
        async def delayed(*args):
            self.queue.append(turn := asyncio.get_running_loop().create_future())
            await asyncio.shield(turn)  # a cancelled request is still written
            return await request(*args)

        return delayed

    async def run(self) -> None:
        while True:
            await asyncio.sleep(BATCH_SECONDS)
            for _ in range(min(BATCH_SIZE, len(self.queue))):
                self.queue.popleft().set_result(None)


@pytest.fixture
async def writer(monkeypatch):
    monkeypatch.setattr(aborts, "MAX_ABORTS_PER_FLUSH", 1)  # also scaled down
    writer = SlowWriter()
    for name in "propose", "name_attempt":
        monkeypatch.setattr(MemoryLog, name, writer.delay(getattr(MemoryLog, name)))
    running = asyncio.create_task(writer.run())
    yield writer
    running.cancel()
    await asyncio.wait([running])


@pytest.fixture
def stock():
    stock = Memory("stock")
    stock.at_once = 20  # as for a database's pool
    return stock


@pytest.fixture
async def coordinator(writer, stock):
    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        coordinator._require_engine().log_admission.limiter.max_slots = MAX_LOG_WRITERS
        yield coordinator


async def test_transactions_with_a_slot_commit_near_capacity(coordinator, stock):
    async def sell(number):
        async with coordinator.transaction(timeout=TIMEOUT) as transaction:
            await stock.put(transaction.id, number)  # reading the id makes the commit a record

    capacity = BATCH_SIZE / BATCH_SECONDS
    assert await measure_success_rate(sell, rate=83, seconds=9) >= 0.8 * capacity


@pytest.mark.parametrize(("has_key", "writes"), [(False, 1), (True, 2)])
async def test_transactions_without_a_slot_commit_near_capacity(coordinator, has_key, writes):
    async def record(number):
        key = f"order-{number}" if has_key else None
        async with coordinator.transaction(timeout=TIMEOUT, key=key) as transaction:
            assert transaction.id

    capacity = BATCH_SIZE / BATCH_SECONDS / writes
    rate = await measure_success_rate(record, rate=int(2.5 * capacity), seconds=12)
    assert rate >= 0.8 * capacity


async def test_keyed_transactions_with_a_long_body_commit_near_capacity(coordinator):
    async def record(number):
        async with coordinator.transaction(timeout=TIMEOUT, key=f"order-{number}"):
            await asyncio.sleep(0.6 * TIMEOUT)

    capacity = BATCH_SIZE / BATCH_SECONDS / 2
    rate = await measure_success_rate(record, rate=int(2.5 * capacity), seconds=18)
    assert rate >= 0.8 * capacity


async def test_burst_that_fits_its_timeout_succeeds(coordinator):
    async def record(number):
        async with coordinator.transaction(timeout=TIMEOUT, key=f"order-{number}"):
            pass

    await asyncio.gather(*map(record, range(32)))  # needs 1.6 s


async def test_rejected_and_cancelled_commits_abort_and_return_their_turns(coordinator):
    transactions = {}

    async def record(number, timeout=60):
        async with coordinator.transaction(timeout=timeout) as transaction:
            transactions[number] = transaction
            assert transaction.id
            await asyncio.sleep(0)

    calls = [asyncio.create_task(record(number)) for number in range(200)]
    with pytest.raises(Overloaded, match="latency of the decision log"):
        await asyncio.create_task(record("late", timeout=3))
    cancelled = calls.pop()
    cancelled.cancel()
    await asyncio.gather(*calls)

    assert cancelled.cancelled()
    for number in "late", len(calls):
        assert transactions[number].outcome is Outcome.ABORTED
    assert coordinator._require_engine().log_admission.limiter.in_use == 0


@pytest.mark.parametrize(
    ("key", "can_read", "expected"),
    [
        ("committed", True, AlreadyDecided),
        ("committed", False, LogUnavailable),
        ("new", True, Overloaded),
    ],
)
async def test_rejected_key_is_aborted_only_if_it_has_not_committed(
    coordinator, key, can_read, expected
):
    async def record(key, timeout=60):
        async with coordinator.transaction(timeout=timeout, key=key):
            pass

    await record("committed")
    admission = coordinator._require_engine().log_admission
    if not can_read:
        admission.key_reads = asyncio.Semaphore(0)
    backlog = asyncio.gather(*(record(f"order-{number}") for number in range(200)))
    with pytest.raises(expected):
        await asyncio.create_task(record(key, timeout=TIMEOUT))
    assert admission.limiter.rejected == 1
    await backlog


@pytest.mark.parametrize("has_key", [False, True])
async def test_writer_of_a_shared_log_keeps_its_rate_under_overload(monkeypatch, has_key):
    write = MemoryStore._compare_and_write

    async def write_slowly(*args):
        await asyncio.sleep(BATCH_SECONDS)
        return await write(*args)

    async def record(_):
        key = str(next(numbers)) if has_key else None
        async with coordinator.transaction(timeout=TIMEOUT, key=key) as transaction:
            assert transaction.id

    numbers = itertools.count()
    log = OptimisticLog(MemoryStoreState())
    limits = StoreLimits(operations=12, counts_every_key=True, concurrency=1)
    monkeypatch.setattr(MemoryStore, "limits", limits)
    monkeypatch.setattr(MemoryStore, "_compare_and_write", write_slowly)
    monkeypatch.setattr(coordinator_module, "open_log", lambda _: (log, MemoryMembership()))
    monkeypatch.setattr(aborts, "MAX_ABORTS_PER_FLUSH", 1)
    async with Coordinator("memory:", cluster="shop") as coordinator:
        coordinator._require_engine().log_admission.limiter.max_slots = 12
        started = asyncio.get_running_loop().time()
        await asyncio.gather(*map(record, range(12)))
        capacity = 12 / (asyncio.get_running_loop().time() - started)
        rate = await measure_success_rate(record, rate=int(3 * capacity), seconds=6)
    assert rate >= 0.8 * capacity
