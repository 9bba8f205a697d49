"""A saga's work sees the rows of the commit before it, and its wait delays no other saga."""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import AsyncIterator
from datetime import timedelta
from unittest.mock import AsyncMock, Mock, patch

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings
from syncpoint.saga.core.model import AttemptFailed, OwnerChanged
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.event_delivery import EventDeliveries
from syncpoint.testing import Memory, MemoryStore
from tests.support.marks import long
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

TIMEOUT = 8
OUTAGE = 3 * TIMEOUT
"""Outlasts a step's timeout, its transaction's deadline, and one more timeout."""


class HeldStore(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self.may_commit = asyncio.Event()


class HeldMemory(Memory):
    """A database whose second phase waits for the test."""

    async def commit(self, branch):
        await self.store.may_commit.wait()
        return await super().commit(branch)


class OutOfStock(Exception):
    pass


class Shop:
    """A process with one slot of each kind. `seen` has the row as each successor found it."""

    def __init__(self, peer: Shop | None = None, **options) -> None:
        self.log = peer.log if peer else f"memory:{secrets.token_hex(4)}"
        self.store = peer.store if peer else HeldStore()
        self.stock = stock = HeldMemory("stock", self.store)
        self.seen: list[str | None] = []
        ledger = Memory("ledger")
        settings = Settings(timeout=TIMEOUT, saga_concurrency=1, saga_threads=1, max_concurrency=1)
        self.coordinator = coordinator = Coordinator(
            self.log, cluster="shop", participants=[stock, ledger], settings=settings, **options
        )
        self.sagas = sagas = Sagas(coordinator, service="orders")
        self.client = Sagas(coordinator, service="web")

        def look() -> None:
            self.seen.append(stock.committed.get("row"))

        @sagas.step(harmless=True)
        async def read() -> None:
            look()

        @sagas.step(transactional=True)
        async def insert() -> str:
            await stock.put("row", "new")
            return "inserted"

        @insert.compensation
        async def undo(result: str) -> None:
            look()

        @sagas.step(transactional=True, harmless=True)
        def insert_in_thread() -> str:
            stock.blocking.put("row", "new")
            return "inserted"

        @sagas.step(transactional=True, harmless=True)
        async def insert_with_hook() -> str:
            async with coordinator.transaction() as transaction:
                transaction.after_end(lambda _: look())
                await stock.put("row", "new")
            return "inserted"

        @sagas.step(transactional=True)
        async def reserve() -> None:
            await ledger.put("reserved", True)

        @reserve.compensation
        async def insert_refund(result: None) -> None:
            await stock.put("row", "new")

        @sagas.step(transactional=True, harmless=True)
        def book() -> None:
            ledger.blocking.put("booked", True)

        @sagas.saga
        async def reader() -> None:
            await read()

        @sagas.saga
        async def parent() -> None:
            await reader()

        @sagas.saga
        async def listener() -> None:
            await sagas.event("inserted")
            await read()

        @sagas.saga(errors=(OutOfStock,))
        async def writer(kind: str = "async", then: str = "read") -> str:
            steps = {"async": insert, "thread": insert_in_thread, "hook": insert_with_hook}
            result = await steps[kind]()
            if then == "fail":
                raise OutOfStock
            if then == "read":
                await read()
            return result

        @sagas.saga(errors=(OutOfStock,))
        async def refund() -> None:
            await reserve()
            raise OutOfStock

        @sagas.saga
        async def unrelated() -> None:
            await book()

        self.reader = reader
        self.parent = parent
        self.listener = listener
        self.writer = writer
        self.refund = refund
        self.unrelated = unrelated
        self._declare_remote_sagas()

    def _declare_remote_sagas(self) -> None:
        @self.client.remote("orders", name="reader")
        async def remote_reader() -> None: ...

        @self.client.remote("orders", name="writer")
        async def remote_writer(then: str) -> str: ...

        self.remote_reader = remote_reader
        self.remote_writer = remote_writer

    async def end_outage(self, after: float = OUTAGE) -> None:
        await asyncio.sleep(after)
        assert self.store.prepared
        assert not self.seen
        self.store.may_commit.set()

    async def read_events(self, saga: str, kind: type) -> list:
        log = self.coordinator._require_engine().log
        entries = await read_entries(log, (await log.find_saga(saga)).start.run)
        return [event for entry in entries for event in entry.events if isinstance(event, kind)]

    async def run_unrelated(self) -> None:
        async with asyncio.timeout(TIMEOUT / 2):
            await (await self.unrelated.enqueue()).result()


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    shop = Shop()
    async with shop.coordinator:
        yield shop
        shop.store.may_commit.set()


STARTS = {
    "started": lambda shop: shop.reader.start(),
    "enqueued": lambda shop: shop.reader.enqueue(),
    "late": lambda shop: shop.sagas.enqueue("reader", at=timedelta(seconds=12)),
    "child": lambda shop: shop.parent.enqueue(),
    "remote": lambda shop: shop.remote_reader.enqueue(),
}


@pytest.mark.parametrize("start", STARTS)
async def test_saga_waits_for_the_commit_that_starts_it(shop: Shop, start: str) -> None:
    async with shop.coordinator.transaction() as transaction:
        await shop.stock.put("row", "new")
        handle = await STARTS[start](shop)
    await asyncio.sleep(OUTAGE)
    [doing] = await handle.doing()
    assert doing.endswith(f" waits for transaction {transaction.id} to commit in stock")
    await shop.run_unrelated()
    await shop.end_outage(0)
    await handle.result()
    assert shop.seen == ["new"]


async def test_event_waits_for_the_commit_that_sends_it(shop: Shop) -> None:
    handle = await shop.listener.start()
    async with shop.coordinator.transaction():
        await shop.stock.put("row", "new")
        await handle.send("inserted")
    await shop.end_outage()
    await handle.result()
    assert shop.seen == ["new"]


@pytest.mark.parametrize("later", [None, "direct", "transactional"])
async def test_held_event_follows_its_rows_promptly_and_precedes_later_ones(
    shop: Shop, later: str | None
) -> None:
    expected = ["held", later] if later else ["held"]

    @shop.sagas.saga
    async def collector() -> list[str]:
        return [await shop.sagas.event("item", str) for _ in expected]

    handle = await collector.start()
    async with shop.coordinator.transaction():
        await shop.stock.put("row", "new")
        await handle.send("item", "held")
    deliver = EventDeliveries.deliver
    delays = [0.5]
    idle_deliveries = Mock(deliver=AsyncMock(return_value=False))

    async def delay_first(*arguments, **options) -> bool:
        await asyncio.sleep(delays.pop() if delays else 0)
        return await deliver(*arguments, **options)

    with (
        patch.object(EventDeliveries, "deliver", delay_first),
        # A scan may come at any time.
        patch.object(shop.sagas._runtime.engine().scanner, "_deliveries", idle_deliveries),
    ):
        await shop.end_outage(0)
        await until(lambda: shop.stock.committed)
        async with asyncio.timeout(1):
            if later == "direct":
                await handle.send("item", later, key="later")
            elif later:
                async with shop.coordinator.transaction():
                    await handle.send("item", later)
            assert await handle.result() == expected


@pytest.mark.parametrize("kind", ["async", long("thread")])
async def test_committed_step_waits_without_a_slot_or_a_failure(shop: Shop, kind: str) -> None:
    handle = await shop.writer.enqueue(kind)
    await until(lambda: shop.store.prepared)
    for _ in ("before the step's timeout", "after it"):
        await shop.run_unrelated()
        await asyncio.sleep(2)
        [doing] = await handle.doing()
        assert doing.endswith(" to commit in stock")
        await asyncio.sleep(TIMEOUT)
    await shop.end_outage(0)
    assert await handle.result() == "inserted"
    assert shop.seen == ["new"]
    assert not await shop.read_events(handle.id, AttemptFailed)


async def test_hook_of_a_step_sees_the_rows_of_a_slow_commit(shop: Shop) -> None:
    handle = await shop.writer.start("hook")
    await shop.end_outage(TIMEOUT - 1)
    await handle.result()
    assert shop.seen == ["new", "new"]


@pytest.mark.parametrize("cancel_after", [None, 0.5, TIMEOUT / 2, 2 * TIMEOUT])
async def test_compensation_waits_for_its_step(shop: Shop, cancel_after: float | None) -> None:
    handle = await shop.writer.enqueue(then="read" if cancel_after else "fail")
    await until(lambda: shop.store.prepared)
    if cancel_after:
        await asyncio.sleep(cancel_after)
        await handle.cancel("no longer wanted")
    await shop.run_unrelated()
    await shop.end_outage()
    with pytest.raises(SagaCompensated):
        await handle.result()
    assert shop.seen == ["new"]


@pytest.mark.parametrize("last", ["step", "compensation", "remote step"])
async def test_caller_waits_for_the_last_commit(shop: Shop, last: str) -> None:
    async def call() -> None:
        if last == "compensation":
            with pytest.raises(SagaCompensated):
                await shop.refund()
        else:
            await (shop.writer if last == "step" else shop.remote_writer)(then="return")
        shop.seen.append(shop.stock.committed.get("row"))

    await asyncio.gather(call(), shop.end_outage())
    assert shop.seen == ["new"]


@pytest.mark.parametrize("commit", ["start", "step"])
async def test_each_owner_waits_and_can_shut_down(commit: str) -> None:
    first = Shop()
    second = Shop(first)
    third = Shop(first)
    async with first.coordinator:
        if commit == "step":
            await first.writer.with_id("order").start()
        else:
            async with first.coordinator.transaction():
                await first.stock.put("row", "new")
                await first.reader.with_id("order").start()
        await asyncio.sleep(OUTAGE)
    async with second.coordinator:
        await asyncio.sleep(OUTAGE)
        await second.run_unrelated()
        assert len(await second.read_events("order", OwnerChanged)) >= 2
        async with asyncio.timeout(1):
            await second.sagas._runtime.engine().drain()
    async with third.coordinator:
        await third.end_outage()
        await third.sagas.handle("order").result()
    assert (first.seen, second.seen, third.seen) == ([], [], ["new"])


@pytest.mark.parametrize("count", [50, long(1000)])
async def test_waiters_share_one_poll_and_delay_no_other_saga(shop: Shop, count: int) -> None:
    async with shop.coordinator.transaction():
        await shop.stock.put("row", "new")
        for _ in range(count):
            await shop.reader.enqueue()
    await shop.run_unrelated()
    log = shop.coordinator._require_engine().log
    with patch.object(log, "read", wraps=log.read) as read:
        await shop.end_outage(5)
    assert 0 < read.call_count < 20
    await until(lambda: len(shop.seen) == count)
    assert set(shop.seen) == {"new"}


@pytest.mark.parametrize("writes", [False, True])
async def test_start_names_only_a_commit_with_a_prepared_branch(shop: Shop, writes: bool) -> None:
    shop.store.may_commit.set()
    async with shop.coordinator.transaction() as transaction:
        await (shop.stock.put("row", "new") if writes else shop.stock.get("row"))
        handle = await shop.reader.enqueue()
    start = (await shop.coordinator._require_engine().log.find_saga(handle.id)).start
    after = codec.decode_start(start.body, run=start.run).after
    assert after == (transaction.id if writes else None)


class RecordingCodec:
    def __init__(self) -> None:
        self.encoded: list[bytes] = []

    def encode(self, data: bytes) -> bytes:
        self.encoded.append(data)
        return base64.b64encode(data)

    def decode(self, data: bytes) -> bytes:
        return base64.b64decode(data)


async def test_encoded_start_waits_and_is_encoded_once() -> None:
    payloads = RecordingCodec()
    shop = Shop(payload_codec=payloads)
    async with shop.coordinator:
        async with shop.coordinator.transaction():
            await shop.stock.put("other", "new")
            handle = await shop.writer.enqueue(then="a marker")
        await asyncio.sleep(OUTAGE)
        assert len(shop.store.prepared) == 1, "the saga's step has not run"
        await shop.end_outage(0)
        await handle.result()
    assert sum(b"a marker" in data for data in payloads.encoded) == 1
