"""A worker that reaches the log but not a database leaves its sagas to one that does."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from datetime import datetime

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, SagaState, Settings, TransactionAborted
from syncpoint.participants.memory import Memory, MemoryStore
from syncpoint.saga.core.model import UNLOADED, AttemptFailed
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.ownership import find_crashes
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

FAULTS = ["refused", "dropped", "password"]
_logs = itertools.count()


class Database(Memory):
    """A participant whose connections fail in the way that `fault` names."""

    fault = ""
    probes = 0

    async def connect(self) -> None:
        if self.fault == "refused":
            raise TransactionAborted(f"{self.name} cannot be reached", retryable=True)
        if self.fault == "password":
            raise OSError("password authentication failed")
        if self.fault == "dropped":
            await asyncio.Event().wait()

    async def _probe_login(self) -> None:
        self.probes += 1
        await self.connect()

    async def recover(self):
        if self.fault != "password":  # its connection is older than the password
            await self.connect()
        return await super().recover()


class Worker:
    def __init__(self, log: str, stores: dict[str, MemoryStore], **settings) -> None:
        databases = {name: Database(name, store) for name, store in stores.items()}
        self.ledger, self.stock = databases.values()
        self.coordinator = Coordinator(
            log, cluster="shop", participants=databases.values(), settings=Settings(**settings)
        )
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.calls: list[str] = []
        self.errors: list[Exception] = []

        @sagas.step(transactional=True, harmless=True)
        async def book(names: str) -> None:
            self.calls.append(names)
            for name in names.split():
                await databases[name].put(sagas.idempotency_key(), 1)
                await databases[name].connect()
            if self.errors:
                raise self.errors.pop()

        @sagas.step(harmless=True)
        async def render() -> None:
            self.calls.append("render")
            await asyncio.sleep(40)

        @sagas.saga
        async def order(names: str = "ledger", delay: float = 0) -> None:
            await asyncio.sleep(delay)
            await book(names)

        @sagas.saga
        async def parent() -> None:
            await order()

        @sagas.saga
        async def parallel() -> None:
            await asyncio.gather(book("ledger"), book("ledger"), render())

        @sagas.step
        async def reserve() -> None:
            pass

        @reserve.compensation
        async def refund(_: object) -> None:
            await self.ledger.connect()

        @sagas.saga(errors=(KeyError,))
        async def declined() -> None:
            await reserve()
            raise KeyError

        @sagas.saga
        async def busy() -> None:
            await render()

        @sagas.saga
        async def in_turn() -> None:
            await book("ledger")
            await book("stock")

        self.busy = busy
        self.in_turn = in_turn
        self.book = book
        self.order = order
        self.parent = parent
        self.parallel = parallel
        self.declined = declined

    async def read_journal(self, saga: str):
        journal = self.sagas._runtime.engine().journal
        return await read_entries(journal, (await journal.find_saga(saga)).start.run)

    async def read_events(self, saga: str):
        return [event for entry in await self.read_journal(saga) for event in entry.events]


def create_workers(count: int, **settings) -> list[Worker]:
    stores = {"ledger": MemoryStore(), "stock": MemoryStore()}
    log = f"memory:fitness-{next(_logs)}"
    return [Worker(log, stores, **settings) for _ in range(count)]


@pytest.fixture
async def workers() -> AsyncIterator[list[Worker]]:
    pair = create_workers(2)
    async with pair[0].coordinator, pair[1].coordinator:
        await asyncio.sleep(2)
        yield pair


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("saga", ["order", "parent", "parallel"])
async def test_direct_call_returns_after_a_peer_has_finished_it(workers, saga, fault) -> None:
    unfit, healthy = workers
    unfit.ledger.fault = fault
    await asyncio.wait_for(getattr(unfit, saga)(), 80)
    assert len(healthy.ledger.committed) == (2 if saga == "parallel" else 1)
    assert "render" not in healthy.calls, "a running step is not interrupted"


async def test_compensation_is_released(workers) -> None:
    workers[0].ledger.fault = "refused"
    with pytest.raises(SagaCompensated):
        await asyncio.wait_for(workers[0].declined(), 60)


@pytest.mark.parametrize("source", ["queue", "timer", "takeover"])
async def test_unfit_worker_claims_last(source) -> None:
    unfit, healthy, leaving = create_workers(3)
    async with unfit.coordinator, healthy.coordinator, AsyncExitStack() as stack:
        unfit.ledger.fault = "refused"
        await asyncio.sleep(3)
        if source == "takeover":
            await stack.enter_async_context(leaving.coordinator)
        for _ in range(12):
            if source == "queue":
                await unfit.order.enqueue()
            elif source == "timer":
                await unfit.order.start(delay=70)
            else:
                await leaving.order.start(delay=10)
        await stack.aclose()
        await until(lambda: len(healthy.ledger.committed) == 12, timeout=80)
    assert not unfit.calls


async def test_occurrences_of_a_schedule_finish() -> None:
    unfit, healthy = create_workers(2)

    def add_schedule(worker: Worker) -> None:
        @worker.sagas.saga(cron="* * * * *")
        async def tick(due: datetime) -> None:
            await worker.book("ledger")

    add_schedule(unfit)
    add_schedule(healthy)
    async with unfit.coordinator, healthy.coordinator:
        unfit.ledger.fault = "refused"
        await until(lambda: len(healthy.ledger.committed) == 2, timeout=150)


async def test_workers_that_lack_different_databases_exchange_sagas(workers) -> None:
    first, second = workers
    first.ledger.fault = "refused"
    second.stock.fault = "refused"
    both = await first.order.start("ledger stock")
    await asyncio.wait_for(asyncio.gather(first.order("ledger"), second.order("stock")), 60)
    await asyncio.sleep(90)
    assert (await first.read_events(both.id)).count(UNLOADED) == 1


async def test_saga_of_another_database_stays_during_its_network_errors(workers) -> None:
    unfit, healthy = workers
    unfit.ledger.fault = "refused"
    await asyncio.sleep(15)
    await unfit.order("stock")
    unfit.errors = [ConnectionError()] * 20
    await unfit.order("stock")
    assert not unfit.errors
    assert not healthy.calls


@pytest.mark.parametrize("fault", FAULTS)
async def test_saga_waits_while_every_worker_is_unfit(workers, fault) -> None:
    first, second = workers
    for worker in workers:
        worker.ledger.fault = fault
    handle = await first.order.start()
    await until(lambda: len(first.calls + second.calls) > 10, timeout=600)
    events = await first.read_events(handle.id)
    # Only a step finds out that a password is wrong.
    assert events.count(UNLOADED) == (fault == "password")
    assert not any(event.counts for event in events if isinstance(event, AttemptFailed))
    assert await handle.status() is SagaState.RUNNING
    other = first if fault == "password" else second
    other.ledger.fault = ""
    other.errors = [ConnectionError()]  # the earlier outages have used up no attempt
    await asyncio.wait_for(handle.result(), 100)


@pytest.mark.parametrize("saga", ["order", "declined"])
async def test_next_owner_does_not_repeat_the_backoff(workers, saga) -> None:
    first, second = workers
    for worker in workers:
        worker.ledger.fault = "refused"
    handle = await getattr(first, saga).start()
    await asyncio.sleep(120)  # the backoff reaches its maximum
    second.ledger.fault = ""
    with suppress(SagaCompensated):
        await handle.result()
    entries = await first.read_journal(handle.id)
    [release] = [entry for entry in entries if entry.events == (UNLOADED,)]
    assert entries[-1].clock_ms - release.clock_ms < 5000


async def test_release_is_not_a_crash(workers) -> None:
    unfit = workers[0]
    unfit.ledger.fault = "refused"
    await asyncio.wait_for(unfit.order.with_id("order")(), 60)
    entries = await unfit.read_journal("order")
    released = [entry.events for entry in entries].index((UNLOADED,))
    assert find_crashes(entries[: released + 1], ()).total == 0


async def test_worker_reports_its_problem_until_it_recovers(workers) -> None:
    unfit, healthy = workers

    async def list_problems() -> list[str]:
        members = await healthy.coordinator._require_engine().cluster.read_members()
        return [problem for beat in members.values() for problem in beat.problems]

    unfit.ledger.fault = "password"
    await asyncio.wait_for(unfit.order(), 60)
    await asyncio.sleep(20)
    assert await list_problems() == ["ledger cannot be reached"]
    unfit.ledger.fault = ""
    await asyncio.sleep(15)
    assert not await list_problems()
    unfit.calls.clear()
    unfit.ledger.probes = 0
    for _ in range(30):
        await healthy.order.enqueue()
    await asyncio.sleep(5)
    assert unfit.calls
    assert unfit.ledger.probes == healthy.ledger.probes == 0


async def test_released_saga_waits_for_a_full_peer() -> None:
    first, second, healthy = create_workers(3, saga_concurrency=1)
    async with first.coordinator, second.coordinator, healthy.coordinator:
        first.ledger.fault = second.ledger.fault = "refused"
        handle = await first.order.start()
        for _ in range(3):
            await healthy.busy.start()
            await asyncio.sleep(30)
        assert not healthy.ledger.committed
        assert (await first.read_events(handle.id)).count(UNLOADED) == 1
        await asyncio.wait_for(handle.result(), 20)
    assert not second.calls


async def test_saga_returns_for_a_step_that_only_its_first_owner_can_run(workers) -> None:
    first, second = workers
    first.ledger.fault = second.stock.fault = "refused"
    await asyncio.wait_for(first.in_turn(), 45)
    assert len(first.stock.committed) == 1
