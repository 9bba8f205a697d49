"""`saga_concurrency` bounds the sagas that work, and a limit's backlog delays only its own key."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, TransactionError
from syncpoint._operations.admin.due import measure_sagas
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.journal.monitor import SagaMonitor, iter_unfinished, read_status
from syncpoint.saga.journal.store import read_summary
from syncpoint.saga.worker.concurrency.capacity import MAX_STALL_SECONDS
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

SLOTS = 2
KEY_WAITERS = 5


class Worker:
    def __init__(self):
        settings = Settings(saga_concurrency=SLOTS, drain_timeout=1)
        self.coordinator = Coordinator("memory:", cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.running = 0
        self.peak = 0
        self.is_down = False
        self.gate = asyncio.Event()
        self.sent = []
        self.loads = Counter()

        @sagas.step(harmless=True)
        async def work() -> None:
            if self.is_down:
                raise ConnectionError
            self.running += 1
            self.peak = max(self.peak, self.running)
            await asyncio.sleep(1)
            self.running -= 1

        @sagas.saga
        async def job(pause: float = 0) -> None:
            await asyncio.sleep(pause)
            await work()

        @sagas.saga
        async def tree(depth: int) -> None:
            if depth:
                await asyncio.gather(*(tree(depth - 1) for _ in range(3)))
            await work()

        limit = sagas.limit("mail", concurrency=1)

        @sagas.step(harmless=True, limit=limit, limit_key=lambda tenant, number: tenant)
        async def send(tenant: str, number: int) -> None:
            if tenant != "small":
                await self.gate.wait()
            await asyncio.sleep(0.1)
            self.sent.append(number)

        @sagas.saga
        async def mail(tenant: str, number: int) -> None:
            self.loads[number] += 1
            await send(tenant, number)

        @sagas.saga(timeout=20)
        async def urgent_mail(number: int) -> None:
            await send("large", number)

        self.job = job
        self.tree = tree
        self.mail = mail
        self.urgent_mail = urgent_mail

    async def build_backlog(self, size):
        handles = [await self.mail.enqueue("large", number) for number in range(size)]
        await asyncio.sleep(8)
        return handles


@pytest.fixture
async def worker(monkeypatch):
    state = new_log_state()
    members = {}
    monkeypatch.setattr(
        "syncpoint.coordinator.coordinator.open_log",
        lambda url: (MemoryLog(state), MemoryMembership(members)),
    )
    monkeypatch.setattr("syncpoint.saga.worker.concurrency.backlog.MAX_KEY_WAITERS", KEY_WAITERS)
    worker = Worker()
    async with worker.coordinator:
        yield worker


async def finish(handles, seconds=MAX_STALL_SECONDS - 1):
    async with asyncio.timeout(seconds):
        for handle in handles:
            await handle.result()


@pytest.mark.parametrize("pause", [3, 90], ids=["in memory", "unloaded"])
async def test_sleepers_that_wake_together_keep_the_bound(worker, pause):
    handles = [await worker.job.enqueue(pause) for _ in range(12)]
    await asyncio.sleep(pause)
    await finish(handles)
    assert worker.peak == SLOTS


async def test_retries_after_an_outage_keep_the_bound(worker):
    worker.is_down = True
    handles = [await worker.job.enqueue() for _ in range(20)]
    await asyncio.sleep(2)
    worker.is_down = False
    await finish(handles)
    assert worker.peak == SLOTS


async def test_called_children_keep_the_bound_and_get_their_parents_slots(worker):
    await finish([await worker.tree.enqueue(2) for _ in range(SLOTS)])
    assert worker.peak == SLOTS
    assert worker.sagas._runtime.engine().queue.count_room() == SLOTS


async def test_direct_starts_are_not_held_back(worker):
    await finish([await worker.job.start(3) for _ in range(10)])
    assert worker.peak == 10


async def test_retry_of_a_direct_start_passes_a_full_worker(worker):
    jobs = [await worker.mail.enqueue(str(number), number) for number in range(SLOTS + 1)]
    await asyncio.sleep(1)
    worker.is_down = True
    checkout = await worker.job.start()
    await asyncio.sleep(1)
    worker.is_down = False
    await finish([checkout], 5)
    assert worker.sagas._runtime.engine().capacity.count_used() == SLOTS
    worker.gate.set()
    await finish(jobs)


async def test_steps_that_poll_for_a_sleeper_do_not_deadlock(worker):
    sleeper = await worker.job.enqueue(3)
    blocked = [await worker.mail.enqueue(str(number), number) for number in range(SLOTS)]
    await asyncio.sleep(MAX_STALL_SECONDS)
    assert worker.peak == 0
    await finish([sleeper])
    worker.gate.set()
    await finish(blocked)


async def test_lent_slot_serves_the_queue_until_a_stalled_step_ends(worker):
    sleepers = [await worker.job.enqueue(3) for _ in range(10)]
    await asyncio.sleep(1)
    blocked = [await worker.mail.enqueue(str(number), number) for number in range(SLOTS)]
    await asyncio.sleep(MAX_STALL_SECONDS)
    assert worker.peak == 0
    await finish(sleepers)
    assert worker.peak == 1
    worker.gate.set()
    await finish(blocked)
    await finish([await worker.job.enqueue(3) for _ in range(10)])
    assert worker.peak == SLOTS


async def test_direct_starts_do_not_starve_called_children(worker):
    for number in range(SLOTS):
        await worker.mail.start(str(number), number)
    await asyncio.sleep(1)
    await finish([await worker.tree.start(2)])
    assert worker.peak == SLOTS


async def test_cancellation_ends_the_wait_for_a_slot(worker):
    sleeper = await worker.job.enqueue(3)
    blocked = [await worker.mail.enqueue(str(number), number) for number in range(SLOTS)]
    await asyncio.sleep(6)
    await sleeper.cancel("not needed")
    with pytest.raises(SagaCompensated):
        await finish([sleeper])
    worker.gate.set()
    await finish(blocked)
    assert worker.peak == 0
    assert worker.sagas._runtime.engine().queue.count_room() == SLOTS


@pytest.mark.parametrize("size", [30, 150])
async def test_backlog_delays_no_other_key_and_costs_the_same_per_saga(worker, size):
    handles = await worker.build_backlog(size)
    await finish([await worker.mail.enqueue("small", -1)], 2)
    assert len(worker.sagas._runtime.engine().drivers) <= 2 * KEY_WAITERS + SLOTS
    worker.gate.set()
    await finish(handles, size * 0.1 + 2)
    assert sorted(worker.sent) == [*range(-1, size)]
    assert set(worker.sent[:KEY_WAITERS]) <= set(range(-1, KEY_WAITERS + 1))
    assert max(worker.loads.values()) == 2


async def test_new_saga_passes_a_burst_that_is_still_in_the_queue(worker, monkeypatch):
    journal = worker.sagas._runtime.engine().journal
    claim = journal.claim_runs

    async def claim_slowly(runs):
        await asyncio.sleep(0.3)
        return await claim(runs)

    monkeypatch.setattr(journal, "claim_runs", claim_slowly)
    monkeypatch.setattr("syncpoint.saga.worker.discovery.claims.MAX_KEY_WAITERS", KEY_WAITERS)
    await worker.build_backlog(100)
    await finish([await worker.mail.enqueue("small", -1)], 2)
    assert len(worker.loads) < 100


async def test_backlog_is_due_work_but_does_not_lack_a_worker(worker):
    await worker.build_backlog(30)
    await asyncio.sleep(10)
    engine = worker.sagas._runtime.engine()
    later_ms = engine.clock.now_ms() + 3_600_000
    read = partial(read_status, read_timeline=partial(read_summary, engine.journal))
    monitor = SagaMonitor()
    await monitor.track(iter_unfinished(engine.journal), read, later_ms)
    unloaded = [status for status in monitor.statuses if not status.owner]
    assert unloaded
    assert not any(monitor.workers.is_unowned(status, later_ms) for status in unloaded)
    (work,) = measure_sagas(monitor.statuses, {engine.transactions.member}, later_ms, 300)
    assert (work.kind, work.count, work.overdue) == ("limited", 29, True)
    assert not measure_sagas(unloaded, (), engine.clock.now_ms(), 300)[0].overdue


async def test_backlog_outlives_its_worker(worker):
    handles = await worker.build_backlog(40)
    worker.sagas._runtime.abort(TransactionError("killed"))
    await worker.coordinator.close()
    successor = Worker()
    successor.gate.set()
    async with successor.coordinator:
        await finish(successor.sagas.handle(handle.id) for handle in handles)
    assert sorted(successor.sent) == [*range(40)]


async def test_backlog_delays_neither_a_cancellation_nor_a_deadline(worker):
    *_, last = await worker.build_backlog(40)
    urgent = await worker.urgent_mail.enqueue(40)
    await last.cancel("not needed")
    for handle in (last, urgent):
        with pytest.raises(SagaCompensated):
            await finish([handle], 25)


async def test_waiters_that_stay_in_memory_are_bounded(worker, monkeypatch):
    monkeypatch.setattr("syncpoint.saga.worker.discovery.queue.MAX_UNCOUNTED_WAITERS", 10)
    for number in range(30):
        await worker.urgent_mail.enqueue(number)
    await asyncio.sleep(8)
    assert len(worker.sagas._runtime.engine().drivers) == 10 + SLOTS
