"""I16: a process keeps committing near its capacity, whatever the offered load."""

from __future__ import annotations

import asyncio
import gc
import random
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from statistics import median

import pytest

from syncpoint import AlreadyDecided, Coordinator, Overloaded, TransactionAborted
from syncpoint.coordinator.runtime.workloads import running_as
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import VirtualLoop, virtual_clock

pytestmark = virtual_clock

SLOTS = 4
TIMEOUT = 3.0
SERVICE = 0.4
CAPACITY = SLOTS / SERVICE


def now() -> float:
    return asyncio.get_running_loop().time()


class PooledStore(Memory):
    at_once = SLOTS


class Service:
    """Requests that each hold a slot for a while, and their results."""

    def __init__(self, draw_seconds: Callable[[], float]) -> None:
        self.store = PooledStore("store")
        self.coordinator = Coordinator("memory:", cluster="shop", participants=[self.store])
        self.draw_seconds = draw_seconds
        self.stalled_until = 0.0
        self.runs = 0
        self.commits: list[float] = []
        self.failures: list[TransactionAborted] = []
        self.rejection_delays: list[float] = []

    async def work(self) -> None:
        self.runs += 1
        await self.store.get("key")
        slot = active_transaction().admission.slot
        slot.busy()
        try:
            await asyncio.sleep(max(self.stalled_until - now(), 0) + self.draw_seconds())
        finally:
            slot.idle()

    async def request(self, timeout: float = TIMEOUT, attempts: int = 1, name: str = "pay") -> None:
        started = now()
        decorate = self.coordinator.transactional(timeout=timeout, attempts=attempts, name=name)
        try:
            await decorate(self.work)()
        except TransactionAborted as error:
            self.failures.append(error)
            if isinstance(error, Overloaded):
                self.rejection_delays.append(now() - started)
        else:
            self.commits.append(now())

    async def offer(self, rate: float, seconds: float, attempts: int = 1) -> None:
        """Start requests at a set rate, whatever the responses, and wait for them."""
        async with asyncio.TaskGroup() as group:
            for _ in range(round(rate * seconds)):
                group.create_task(self.request(attempts=attempts))
                await asyncio.sleep(1 / rate)

    async def burst(self, count: int, timeout: float = TIMEOUT, name: str = "pay") -> None:
        await asyncio.gather(*(self.request(timeout, name=name) for _ in range(count)))

    def measure_rate(self, start: float, end: float) -> float:
        return sum(start <= at < end for at in self.commits) / (end - start)


@asynccontextmanager
async def serve(draw_seconds: Callable[[], float] = lambda: SERVICE) -> AsyncIterator[Service]:
    service = Service(draw_seconds)
    async with service.coordinator:
        yield service


@pytest.mark.parametrize("attempts", [1, 3])
@pytest.mark.parametrize("load", [2, 4, 10])
async def test_overload_commits_near_capacity_and_rejects_early(load: int, attempts: int) -> None:
    async with serve() as service:
        start = now()
        await service.offer(load * CAPACITY, 8 * TIMEOUT, attempts)
    assert service.measure_rate(start + 3 * TIMEOUT, start + 8 * TIMEOUT) >= 0.8 * CAPACITY
    assert median(service.rejection_delays) <= 0.2 * TIMEOUT


@pytest.mark.parametrize(
    ("mean", "draw"),
    [
        pytest.param(0.4, lambda source: source.expovariate(1 / 0.4), id="exponential"),
        pytest.param(0.4, lambda source: source.choice([0.1, 0.1, 0.1, 1.3]), id="two kinds"),
        pytest.param(2.2, lambda source: source.uniform(2.0, 2.4), id="most of the timeout"),
    ],
)
async def test_overload_commits_near_capacity_with_varied_work(
    mean: float, draw: Callable[[random.Random], float]
) -> None:
    source = random.Random(0)
    async with serve(lambda: draw(source)) as service:
        start = now()
        await service.offer(4 * SLOTS / mean, 20 * TIMEOUT)
    assert service.measure_rate(start + 5 * TIMEOUT, start + 20 * TIMEOUT) >= 0.8 * SLOTS / mean


@pytest.mark.parametrize("seconds", [1.0, 1.4])
async def test_overload_lasts_while_its_queue_refills(seconds: float) -> None:
    capacity = SLOTS / seconds
    async with serve(lambda: seconds) as service:
        start = now()
        await service.offer(2 * capacity, 15 * TIMEOUT)
    assert service.measure_rate(start + 3 * TIMEOUT, start + 15 * TIMEOUT) >= 0.9 * capacity
    assert median(service.rejection_delays) <= 0.2 * TIMEOUT


async def test_stale_backlog_does_not_keep_fresh_work_out() -> None:
    async with serve() as service, asyncio.TaskGroup() as group:
        group.create_task(service.burst(100))
        await asyncio.sleep(1)
        group.create_task(service.burst(100))
        await asyncio.sleep(TIMEOUT - 0.5)
        assert service.failures
        await service.coordinator.transactional(timeout=TIMEOUT, name="pay")(service.work)()


async def test_overload_outlasts_pause_of_event_loop() -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    async with serve() as service:
        surge = asyncio.create_task(service.offer(4 * CAPACITY, 6 * TIMEOUT))
        await asyncio.sleep(3 * TIMEOUT)
        loop.skip(0.3 * TIMEOUT)
        service.rejection_delays.clear()
        await surge
    assert sum(delay > 0.2 * TIMEOUT for delay in service.rejection_delays) <= CAPACITY * TIMEOUT


@pytest.mark.parametrize("attempts", [1, 3, 100])
@pytest.mark.parametrize("stall", [8, 20])
async def test_service_recovers_from_stall(stall: float, attempts: int) -> None:
    rate = 0.6 * CAPACITY
    async with serve() as service:
        service.stalled_until = now() + stall
        await service.offer(rate, stall + 8 * TIMEOUT, attempts)
    recovered = service.stalled_until + 3 * TIMEOUT
    assert service.measure_rate(recovered, recovered + 5 * TIMEOUT) >= 0.95 * rate


@pytest.mark.parametrize(("per_slot", "timeouts"), [(4, 5), (6, 7)])
async def test_fixed_number_of_callers_is_served_again_after_stall(
    per_slot: int, timeouts: int
) -> None:
    async def call_repeatedly() -> None:
        while now() < end:
            started = now()
            await service.request()
            assert now() > started, "a caller that retries in a loop would block the event loop"

    async with serve() as service:
        service.stalled_until = now() + 5
        end = service.stalled_until + 10 * TIMEOUT
        callers = asyncio.gather(*(call_repeatedly() for _ in range(per_slot * SLOTS)))
        await asyncio.sleep(5 + timeouts * TIMEOUT)
        assert service.failures
        service.failures.clear()
        await callers
    assert not service.failures


async def test_cold_burst_that_needs_nearly_its_whole_timeout_succeeds() -> None:
    async with serve(lambda: 0.023) as service:
        start = now()
        await service.burst(5000, timeout=30)
        assert now() - start > 28
    assert len(service.commits) == 5000


@pytest.mark.parametrize("name", ["pay", "other"])
async def test_bursts_succeed_beside_calls_with_short_timeout(name: str) -> None:
    async with serve() as service, asyncio.TaskGroup() as group:
        group.create_task(service.burst(150, timeout=30))
        for _ in range(8):
            await asyncio.sleep(1)
            group.create_task(service.burst(20, timeout=2, name=name))
            group.create_task(service.burst(1, timeout=30))
    assert service.failures
    assert not [error for error in service.failures if "30 s" in str(error)]
    assert len(service.commits) >= 158


async def test_burst_succeeds_right_after_overload() -> None:
    async with serve() as service:
        await service.offer(4 * CAPACITY, 3 * TIMEOUT)
        service.failures.clear()
        await service.burst(7 * SLOTS)
    assert not service.failures


async def test_burst_succeeds_after_overload_while_other_requests_continue() -> None:
    async with serve() as service:
        steady = asyncio.create_task(service.offer(0.3 * CAPACITY, 5 * TIMEOUT))
        await service.offer(4 * CAPACITY, 3 * TIMEOUT)
        service.failures.clear()
        await service.burst(5 * SLOTS)
        await steady
    assert not service.failures


async def test_overload_of_one_function_rejects_no_other() -> None:
    async with serve() as service:
        surge = asyncio.create_task(service.offer(4 * CAPACITY, 5 * TIMEOUT))
        await asyncio.sleep(3 * TIMEOUT)
        other = service.coordinator.transactional(timeout=TIMEOUT, name="other")(service.work)
        await asyncio.gather(*(other() for _ in range(10)))
        await surge


async def test_background_work_is_not_rejected_early() -> None:
    async with serve() as service:
        with running_as("group billing"):
            await service.offer(10 * CAPACITY, 3 * TIMEOUT)
    assert min(service.rejection_delays) > 0.9 * TIMEOUT


async def test_early_rejection_is_counted_and_not_retried() -> None:
    async with serve() as service:
        await service.offer(4 * CAPACITY, 4 * TIMEOUT)
        rejections = [error for error in service.failures if isinstance(error, Overloaded)]
        assert service.coordinator._require_engine().limiter.rejected == len(rejections)
        error = rejections[-1]
        assert "the process is overloaded" in str(error)
        assert error.retryable and error.retry_after >= 1 and not error.timed_out
        calls = []

        @service.coordinator.transactional(attempts=3)
        async def pay() -> None:
            calls.append(now())
            raise error

        with pytest.raises(Overloaded):
            await pay()
    assert len(calls) == 1


async def test_rejected_transactions_are_freed_without_the_garbage_collector() -> None:
    begun = weakref.WeakSet()
    async with serve() as service:

        @service.coordinator.transactional(timeout=TIMEOUT)
        async def pay() -> None:
            begun.add(active_transaction())
            await service.work()

        async def is_rejected() -> bool:
            with suppress(TransactionAborted):
                await pay()
                return False
            return True

        gc.disable()
        try:
            rejected = sum(await asyncio.gather(*(is_rejected() for _ in range(200))))
            assert rejected > 150 and len(begun) <= 2 * SLOTS
        finally:
            gc.enable()


async def test_lasting_overload_rejects_calls_before_their_body_runs() -> None:
    async with serve() as service:
        surge = asyncio.create_task(service.offer(10 * CAPACITY, 6 * TIMEOUT))
        await asyncio.sleep(3 * TIMEOUT)
        service.runs = 0
        await surge
    assert service.runs <= 1.2 * CAPACITY * 3 * TIMEOUT


async def test_overload_does_not_hide_that_a_key_has_committed() -> None:
    async def pay_once() -> None:
        async with service.coordinator.transaction(timeout=TIMEOUT, key="order-1", name="pay"):
            await service.work()

    async with serve() as service:
        await pay_once()
        surge = asyncio.create_task(service.offer(10 * CAPACITY, 4 * TIMEOUT))
        await asyncio.sleep(3 * TIMEOUT)
        with pytest.raises(AlreadyDecided):
            await pay_once()
        await surge


async def test_wait_that_times_out_is_retried() -> None:
    async with serve(lambda: 0) as service:
        service.stalled_until = now() + 1.5 * TIMEOUT
        holders = asyncio.create_task(service.burst(SLOTS, timeout=30))
        await asyncio.sleep(0.1)
        service.runs = 0
        await service.request(attempts=2)
        await holders
    assert service.runs == 2 and not service.failures


async def test_caught_rejection_aborts_whole_transaction() -> None:
    async with serve(lambda: 2 * TIMEOUT) as service:
        holders = asyncio.create_task(service.burst(SLOTS, timeout=30))
        await asyncio.sleep(0.1)
        with pytest.raises(Overloaded, match="waiting for a transaction slot"):
            async with service.coordinator.transaction(timeout=TIMEOUT):
                with suppress(Overloaded):
                    await service.store.put("key", 1)
        await holders


@pytest.mark.parametrize(("waited", "is_named"), [(9, True), (1, False)])
@pytest.mark.parametrize("ending", ["cancelled", "participant gives up"])
async def test_timeout_names_long_wait_for_slot(ending: str, waited: int, is_named: bool) -> None:
    async with serve(lambda: waited + 0.1) as service:
        holders = asyncio.create_task(service.burst(SLOTS, timeout=30))
        await asyncio.sleep(0.1)
        with pytest.raises(TransactionAborted) as raised:
            async with service.coordinator.transaction(timeout=10):
                await service.store.get("key")
                await asyncio.sleep(30 if ending == "cancelled" else 9.97 - waited)
                raise TransactionAborted("the server did not respond", retryable=True)
        await holders
    assert (f"spent {waited} s waiting for a transaction slot" in str(raised.value)) is is_named
