"""The concurrency limiter in virtual time: order, deadlines, cancellation and idle slots."""

from __future__ import annotations

import asyncio
import random

import pytest

from syncpoint import Overloaded
from syncpoint.coordinator.engine.limiter import (
    MIN_IDLE_SECONDS,
    ConcurrencyLimiter,
    ConcurrencySlot,
    WaitQueue,
)
from tests.support.virtual_time import virtual_clock
from tests.unit.coordinator.engine.limiter_slots import FOREVER, taken, work

pytestmark = virtual_clock


def now() -> float:
    return asyncio.get_running_loop().time()


def names(limiter: ConcurrencyLimiter) -> list[str]:
    return [name for name, _ in limiter.holders()]


def queued(
    limiter: ConcurrencyLimiter, name: str, until: float = FOREVER
) -> asyncio.Task[ConcurrencySlot]:
    return asyncio.get_running_loop().create_task(limiter.acquire(name, until))


async def settle() -> None:
    """Run all ready tasks without advancing time."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_acquire_with_free_slot_does_not_suspend() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=4)
    with pytest.raises(StopIteration) as returned:
        limiter.acquire("a", FOREVER).send(None)
    assert isinstance(returned.value.value, ConcurrencySlot) and names(limiter) == ["a"]
    assert limiter.try_acquire("b") is None


async def test_release_admits_only_first_waiter() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=4)
    first, second = taken(limiter, "first"), taken(limiter, "second")
    first.busy(), second.busy()
    waiting = [queued(limiter, name) for name in "abc"]
    await settle()
    first.release()
    assert limiter.try_acquire("pushes in") is None
    await settle()
    assert [task.done() for task in waiting] == [True, False, False]
    assert names(limiter) == ["second", "a"]
    for task in waiting[1:]:
        task.cancel()


async def test_double_release_frees_one_slot() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=4)
    first = taken(limiter, "first")
    taken(limiter, "second")
    first.release()
    first.release()
    taken(limiter, "third")
    assert limiter.try_acquire("fourth") is None


async def test_cancelled_waiter_is_skipped() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=1)
    holder = taken(limiter, "holder")
    gone, next_one = queued(limiter, "gone"), queued(limiter, "next")
    await settle()
    gone.cancel()
    holder.release()
    assert (await next_one).name == "next" and gone.cancelled()
    assert names(limiter) == ["next"]


async def test_slot_granted_during_cancellation_is_passed_on() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=1)
    holder = taken(limiter, "holder")
    gone, next_one = queued(limiter, "gone"), queued(limiter, "next")
    await settle()
    holder.release()
    gone.cancel()
    assert (await next_one).name == "next" and gone.cancelled()
    assert names(limiter) == ["next"]


async def test_wait_times_out_and_lists_holders() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=2)
    holder = taken(limiter, "reports")
    await asyncio.sleep(1.0)
    taken(limiter, "import")
    started = now()
    with pytest.raises(TimeoutError) as raised:
        await limiter.acquire("late", started + 0.5)
    assert now() - started == pytest.approx(0.5)
    assert str(raised.value) == (
        "timed out after 0.5 s waiting for a transaction slot (concurrency limit: 2). "
        "Slots are held by: reports for 1.5 s, import for 0.5 s"
    )
    holder.release()
    assert names(limiter) == ["import"]
    taken(limiter, "the place is free")


async def test_timeout_message_lists_only_oldest_holders() -> None:
    limiter = ConcurrencyLimiter(8, max_slots=8)
    for number in range(8):
        taken(limiter, f"t{number}")
    with pytest.raises(
        TimeoutError, match=r"Slots are held by: t0 for 0 s, .*t4 for 0 s and 3 others$"
    ):
        await limiter.acquire("late", now())


async def test_idle_holders_slot_is_lent_to_waiter() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=10)
    calls, works = taken(limiter, "calls somebody"), taken(limiter, "works")
    works.busy()
    await asyncio.sleep(1.0)
    assert limiter.try_acquire("nothing is lent before somebody waits") is None
    started = now()
    borrower = await limiter.acquire("borrower", FOREVER)
    assert now() - started < 2 * MIN_IDLE_SECONDS
    borrower.busy()
    calls.busy()  # immediately, although there are now three
    waiting = queued(limiter, "waits for two to leave")
    await asyncio.sleep(1.0)
    borrower.release()
    await asyncio.sleep(1.0)
    assert not waiting.done()
    works.release()
    await waiting
    assert names(limiter) == ["calls somebody", "waits for two to leave"]


async def test_lent_slots_do_not_exceed_waiters() -> None:
    limiter = ConcurrencyLimiter(3, max_slots=10)
    for name in "abc":
        taken(limiter, name)
    await asyncio.sleep(1.0)
    await limiter.acquire("d", FOREVER)
    assert limiter.try_acquire("e") is None


async def test_longest_idle_slot_is_lent_first() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=10)
    worked_later, long_ago = taken(limiter, "a"), taken(limiter, "b")
    await work(worked_later, 1, 0.5)
    await asyncio.sleep(1.0)
    borrower = await limiter.acquire("c", FOREVER)
    worked_later.busy()
    borrower.release()
    taken(limiter, "d")
    long_ago.busy()
    assert limiter.try_acquire("there are three now") is None


async def test_released_admission_ignores_later_calls() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=10)
    lent = taken(limiter, "a")
    borrower = await limiter.acquire("b", FOREVER)
    lent.release()
    lent.busy()
    borrower.release()
    taken(limiter, "c")


async def test_limit_does_not_exceed_smallest_pool() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=3)
    idle = [taken(limiter, "a"), taken(limiter, "b"), await limiter.acquire("c", FOREVER)]
    waiting = queued(limiter, "d")
    await asyncio.sleep(10.0)
    assert names(limiter) == ["a", "b", "c"] and not waiting.done()
    idle[0].release()
    await waiting


async def test_limit_follows_pool_size_changes() -> None:
    limiter = ConcurrencyLimiter(8, max_slots=1)
    taken(limiter, "a").busy()
    waiting = queued(limiter, "b")
    await asyncio.sleep(1.0)
    assert limiter.limit == 1 and not waiting.done()
    limiter.max_slots = 2
    await waiting


async def test_raised_limit_admits_waiters_before_newcomers() -> None:
    limiter = ConcurrencyLimiter(8, max_slots=1)
    taken(limiter, "a").busy()
    waiting = queued(limiter, "b")
    await settle()
    limiter.max_slots = 2
    assert limiter.try_acquire("pushes in") is None
    await waiting


async def test_lent_slot_counts_when_smallest_pool_shrinks() -> None:
    limiter = ConcurrencyLimiter(2, max_slots=3)
    idle, works = taken(limiter, "a"), taken(limiter, "b")
    works.busy()
    (await limiter.acquire("c", FOREVER)).busy()
    waiting = queued(limiter, "d")
    limiter.max_slots = 2
    works.release()
    await asyncio.sleep(1.0)
    assert names(limiter) == ["a", "c"] and not waiting.done()
    idle.release()
    await waiting


async def test_holder_keeps_slot_between_consecutive_statements() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=10)
    token = taken(limiter, "works")
    waiting = queued(limiter, "waits")
    for _ in range(100):
        token.busy()
        await asyncio.sleep(MIN_IDLE_SECONDS * 3)
        token.idle()
        await asyncio.sleep(MIN_IDLE_SECONDS * 0.9)
    assert not waiting.done()
    token.release()
    await waiting


async def test_holder_is_busy_while_any_statement_runs() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=10)
    token = taken(limiter, "works")
    token.busy()
    token.busy()
    token.idle()
    waiting = queued(limiter, "waits")
    await asyncio.sleep(1.0)
    assert not waiting.done()
    token.idle()
    await waiting


async def test_failed_wait_leaves_queue_empty() -> None:
    line: WaitQueue[str] = WaitQueue(undo=lambda item: None)
    with pytest.raises(TimeoutError, match="not today"):
        await line.wait("late", now() + 1.0, lambda: "not today")
    cancelled = asyncio.create_task(line.wait("cancelled", FOREVER, str))
    await settle()
    assert line.waiters
    cancelled.cancel()
    await settle()
    assert not line.waiters and line.wake_next() is None


async def test_closed_queue_rejects_all_waiters() -> None:
    line: WaitQueue[str] = WaitQueue(undo=lambda item: None)
    waiting = [asyncio.create_task(line.wait(waiter, FOREVER, str)) for waiter in "ab"]
    await settle()
    line.reject_all("closed")
    for waiter in waiting:
        with pytest.raises(TimeoutError, match="closed"):
            await waiter
    assert not line.waiters and line.wake_next() is None


class RandomWalk:
    """Clients that randomly arrive, work, wait elsewhere, are cancelled and time out.

    Statements are short enough to keep the idle threshold constant at its minimum.
    """

    def __init__(self, seed: int) -> None:
        self.draw = random.Random(seed)
        self.limit = self.draw.randint(1, 5)
        self.most = self.draw.randint(self.limit, 8)
        self.limiter = ConcurrencyLimiter(self.limit, max_slots=self.most)
        self.pools = [asyncio.Semaphore(self.most) for _ in range(2)]
        self.seen: dict[str, float | None] = {}
        """For each slot holder: None while a statement runs, otherwise the time it became idle."""
        self.arrived = 0
        self.ended: list[str] = []

    async def client(self) -> None:
        draw = self.draw
        await asyncio.sleep(draw.uniform(0, 0.2))
        name = f"{self.arrived:04}"
        self.arrived += 1
        try:
            token = await self.limiter.acquire(name, now() + draw.choice([0.02, 5.0, 50.0]))
        except TimeoutError, Overloaded:
            self.ended.append("late")
            return
        try:
            self.seen[name] = now()
            self.check()
            await self.cross(name, token)
            self.ended.append("done")
        finally:
            del self.seen[name]
            token.release()

    async def cross(self, name: str, token: ConcurrencySlot) -> None:
        """Take a connection from each pool, in any order. One is always available."""
        draw = self.draw
        held = draw.sample(self.pools, 2)
        for number, pool in enumerate(held):
            if pool.locked():
                for taken_before in held[:number]:
                    taken_before.release()
                raise AssertionError("waits for a connection while it may hold another")
            await pool.acquire()
        try:
            for _ in range(draw.randint(0, 4)):
                await asyncio.sleep(draw.choice([0.0, 0.001, 0.1]) * draw.random())
                token.busy()
                self.seen[name] = None
                try:
                    await asyncio.sleep(draw.uniform(0.0001, 0.0012))
                finally:
                    token.idle()
                    self.seen[name] = now()
        finally:
            for pool in held:
                pool.release()

    def check(self) -> None:
        inside = names(self.limiter)
        assert inside == sorted(inside), "somebody was let in before one who came earlier"
        assert len(inside) <= self.most
        patient = [
            name
            for name, since in self.seen.items()
            if since is None or now() - since < MIN_IDLE_SECONDS
        ]
        assert len(patient) <= self.limit, "more than the limit work"


@pytest.mark.parametrize("seed", range(40))
async def test_random_walk_keeps_order_and_limit_and_leaks_no_slot(seed: int) -> None:
    walk = RandomWalk(seed)
    clients = [asyncio.create_task(walk.client()) for _ in range(60)]
    for _ in range(10):
        await asyncio.sleep(walk.draw.uniform(0, 0.05))
        walk.draw.choice(clients).cancel()
    results = await asyncio.gather(*clients, return_exceptions=True)
    failed = [r for r in results if r is not None and not isinstance(r, asyncio.CancelledError)]
    assert not failed and "done" in walk.ended
    assert len(walk.ended) + sum(task.cancelled() for task in clients) == len(clients)
    assert names(walk.limiter) == []
    for number in range(walk.limit):
        taken(walk.limiter, str(number))
    assert walk.limiter.try_acquire("one too many") is None
