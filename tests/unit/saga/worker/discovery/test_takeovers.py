"""A dead process's sagas continue promptly, even if events arrive during the takeover."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, TransactionError
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.model import MemberId
from syncpoint.saga.core.model import OwnerChanged
from syncpoint.saga.journal.store import append_events
from syncpoint.saga.worker.discovery import claims, queue, scanner, takeover_rules
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

SWEEP_INTERVAL = Settings().sweep_interval
BEFORE_NEXT_SCAN = 0.4 * SWEEP_INTERVAL


class Worker:
    """A process whose saga waits in its step or, with `is_idle`, for an event."""

    def __init__(self, log, *, run=True, bound=1000):
        settings = Settings(saga_concurrency=bound, drain_timeout=0.1)
        self.coordinator = Coordinator(log, cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator, service="shop", run=run)
        self.calls = 0
        self.may_finish = asyncio.Event()

        @sagas.step(harmless=True)
        async def work() -> None:
            self.calls += 1
            await self.may_finish.wait()

        @sagas.saga
        async def job(is_idle: bool = False) -> None:
            if is_idle:
                await sagas.event("approved")
            await work()

        self.job = job

    @property
    def engine(self):
        return self.sagas._runtime.engine()

    async def kill(self):
        self.sagas._runtime.abort(TransactionError("killed"))
        await self.coordinator.close()


class Cluster(AsyncExitStack):
    def __init__(self, monkeypatch):
        super().__init__()
        self.log = f"memory:{uuid4()}"
        self.monkeypatch = monkeypatch

    async def __aenter__(self):
        self.client = await self.add(run=False)
        self.owner = await self.add()
        return self

    async def add(self, **options):
        worker = Worker(self.log, **options)
        await self.enter_async_context(worker.coordinator)
        return worker

    async def start_job(self, *, is_idle=False):
        """Start the saga `job` in the owner, and let all scans see that its owner is alive."""
        await self.owner.job.with_id("job").start(is_idle)
        await asyncio.sleep(3 * SWEEP_INTERVAL)

    async def send_event(self):
        await self.client.sagas.send("job", "progress")

    async def send_events_until(self, condition, seconds):
        """Extend the journal between any two scans. Return whether the condition became true."""
        for _ in range(round(seconds / 0.2)):
            if condition():
                return True
            await self.send_event()
            await asyncio.sleep(0.2)
        return False

    def prefer_peers(self):
        """Rank every worker fourth, so that it claims a queued saga only after a few seconds."""
        self.monkeypatch.setattr(queue, "rank", lambda *_: 3)
        self.monkeypatch.setattr(claims, "rank", lambda *_: 3)
        self.monkeypatch.setattr(claims, "UNSHARED_SAGAS", 0)

    def run_before(self, worker, operation, action, times=1):
        """Run an action before a worker's next requests of one kind. Return an event for that."""
        log = worker.coordinator._require_engine().log
        original = getattr(log, operation)
        remaining = times
        has_run = asyncio.Event()

        async def perform(*args, **options):
            nonlocal remaining
            if remaining:
                remaining -= 1
                has_run.set()
                await action()
            return await original(*args, **options)

        self.monkeypatch.setattr(log, operation, perform)
        return has_run


@pytest.fixture
async def cluster(monkeypatch):
    async with Cluster(monkeypatch) as cluster:
        yield cluster


async def fail_request():
    raise LogUnavailable("the log is down")


@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize("operation", ["entries", "append"])
async def test_events_during_a_takeover_do_not_defeat_it(cluster, operation, is_idle):
    successor = await cluster.add()
    await cluster.start_job(is_idle=is_idle)
    race = cluster.run_before(successor, operation, cluster.send_event, times=3)
    await cluster.owner.kill()
    await until(race.is_set)
    await until(lambda: successor.engine.drivers, timeout=BEFORE_NEXT_SCAN)
    cluster.monkeypatch.undo()
    successor.may_finish.set()
    if is_idle:
        await cluster.client.sagas.send("job", "approved")
    await cluster.client.sagas.handle("job").result()
    assert successor.calls == 1


@pytest.mark.parametrize("operation", ["entries", "append"])
async def test_cancellation_during_a_takeover_is_applied(cluster, operation):
    successor = await cluster.add()
    successor.may_finish.set()
    await cluster.start_job()
    handle = cluster.client.sagas.handle("job")
    race = cluster.run_before(successor, operation, lambda: handle.cancel("unwanted"))
    await cluster.owner.kill()
    await until(race.is_set)
    with pytest.raises(SagaCompensated, match="unwanted"):
        await asyncio.wait_for(handle.result(), BEFORE_NEXT_SCAN)


@pytest.mark.parametrize("operation", ["entries", "append"])
async def test_takeover_yields_to_an_owner_between_two_events(cluster, operation):
    async def change_owner():
        await cluster.send_event()
        journal = cluster.client.engine.journal
        found = await journal.find_saga("job")
        change = OwnerChanged(MemberId(cluster.client.coordinator._require_engine().member))
        assert await append_events(journal, found.start.run, found.entries, (change,))
        await cluster.send_event()

    successor = await cluster.add()
    await cluster.start_job()
    race = cluster.run_before(successor, operation, change_owner)
    await cluster.owner.kill()
    await until(race.is_set)
    assert not await cluster.send_events_until(lambda: successor.calls, 3 * SWEEP_INTERVAL)


async def test_event_after_a_claim_does_not_defeat_it(cluster):
    await cluster.start_job()
    await cluster.owner.kill()
    journal = cluster.client.engine.journal
    found = await journal.find_saga("job")
    later_ms = cluster.client.engine.clock.now_ms() + 5000
    await journal.set_due_time(found.start.run, found.entries, later_ms)
    successor = await cluster.add()
    race = cluster.run_before(successor, "entries", cluster.send_event)
    await until(race.is_set)
    await until(lambda: successor.calls, timeout=BEFORE_NEXT_SCAN)


async def test_failed_takeover_is_retried_during_a_stream_of_events(cluster):
    successor = await cluster.add()
    await cluster.start_job()
    failure = cluster.run_before(successor, "append", fail_request)
    await cluster.owner.kill()
    await until(failure.is_set)
    assert await cluster.send_events_until(lambda: successor.calls, 2 * SWEEP_INTERVAL)


async def test_missed_death_is_found_during_a_stream_of_events(cluster):
    successor = await cluster.add()
    await cluster.start_job()
    cluster.run_before(successor, "runnable_sagas", cluster.send_event, times=1000)
    failure = cluster.run_before(successor, "entries", fail_request)
    await cluster.owner.kill()
    await until(lambda: successor.calls, timeout=15 * SWEEP_INTERVAL)
    assert failure.is_set()


async def test_saga_that_events_remove_from_the_queue_is_no_longer_shared(cluster):
    successor = await cluster.add(bound=3)
    await cluster.start_job()
    cluster.prefer_peers()
    shared = cluster.run_before(successor, "set_due_time", AsyncMock())
    await cluster.owner.kill()
    await until(shared.is_set)
    assert await cluster.send_events_until(lambda: successor.calls, 2 * SWEEP_INTERVAL)


@pytest.mark.parametrize("has_seemed_dead", [False, True])
async def test_events_restart_the_timeout_of_a_live_owner(cluster, monkeypatch, has_seemed_dead):
    monkeypatch.setattr(takeover_rules, "INITIAL_TAKEOVER_TIMEOUT", 5 * SWEEP_INTERVAL)
    peer = await cluster.add()
    await cluster.start_job()
    if has_seemed_dead:
        failure = cluster.run_before(peer, "append", fail_request)
        with monkeypatch.context() as patch:
            patch.setattr(peer.engine.scanner, "_list_members", AsyncMock(return_value={}))
            await asyncio.wait_for(failure.wait(), 5 * SWEEP_INTERVAL)
    assert not await cluster.send_events_until(lambda: peer.calls, 25 * SWEEP_INTERVAL)
    await until(lambda: peer.calls)


async def test_events_do_not_restart_a_grace_period(cluster, monkeypatch):
    monkeypatch.setattr(scanner, "MAX_STALLED_CALLS", 2)
    monkeypatch.setattr(scanner, "compute_grace_period", lambda *_: 5 * SWEEP_INTERVAL)
    second = await cluster.add()
    await cluster.start_job()
    await cluster.owner.kill()
    await until(lambda: second.calls)
    await second.kill()
    third = await cluster.add()
    assert not await cluster.send_events_until(lambda: third.calls, 4 * SWEEP_INTERVAL)
    assert await cluster.send_events_until(lambda: third.calls, 4 * SWEEP_INTERVAL)


async def test_worker_without_the_function_rarely_reads_a_growing_journal(cluster, monkeypatch):
    coordinator = Coordinator(cluster.log, cluster="shop")

    @Sagas(coordinator, service="shop").saga
    async def unrelated() -> None:
        pass

    await cluster.start_job()
    await cluster.owner.kill()
    read_entries = AsyncMock(wraps=scanner.read_entries)
    monkeypatch.setattr(scanner, "read_entries", read_entries)
    async with coordinator:
        await until(lambda: read_entries.await_count)  # it has learned that the owner is dead
        read_entries.reset_mock()
        assert not await cluster.send_events_until(
            lambda: read_entries.await_count, 4 * SWEEP_INTERVAL
        )


async def test_blocked_saga_is_reported_once_during_a_stream_of_events(cluster, caplog):
    coordinator = Coordinator(cluster.log, cluster="shop")

    @Sagas(coordinator, service="shop").saga
    async def job(is_idle: bool = False) -> None:
        pass

    def count_warnings():
        return caplog.text.count("this process has no step work")

    await cluster.start_job()
    await cluster.owner.kill()
    async with coordinator:
        await until(count_warnings)
        await asyncio.sleep(3 * SWEEP_INTERVAL)
        cluster.run_before(
            SimpleNamespace(coordinator=coordinator), "runnable_sagas", cluster.send_event, 1000
        )
        await asyncio.sleep(25 * SWEEP_INTERVAL)
    assert count_warnings() == 1


async def test_first_scan_reads_an_abandoned_journal_once(cluster, monkeypatch):
    await cluster.start_job()
    await cluster.owner.kill()
    read_entries = AsyncMock(wraps=scanner.read_entries)
    monkeypatch.setattr(scanner, "read_entries", read_entries)
    successor = await cluster.add()
    await until(lambda: successor.calls)
    assert read_entries.await_count == 1


@pytest.mark.parametrize(("bound", "kept"), [(1000, 20), (50, 5)])
async def test_scan_shares_sagas_only_beyond_a_tenth_of_the_bound(cluster, bound, kept):
    successor = await cluster.add(bound=bound)
    for _ in range(19):
        await cluster.owner.job.start()
    await cluster.start_job()
    cluster.prefer_peers()
    await cluster.owner.kill()
    await until(lambda: successor.calls, timeout=1.5 * SWEEP_INTERVAL)
    await asyncio.sleep(BEFORE_NEXT_SCAN)
    assert successor.calls == kept
    await until(lambda: successor.calls == 20)


async def test_saga_is_shared_after_its_successor_has_died_too(cluster):
    second = await cluster.add()
    await cluster.start_job()
    await cluster.owner.kill()
    await until(lambda: second.calls)
    third = await cluster.add()
    await asyncio.sleep(3 * SWEEP_INTERVAL)
    cluster.prefer_peers()
    shared = cluster.run_before(third, "set_due_time", AsyncMock())
    await second.kill()
    await until(lambda: third.calls)
    assert shared.is_set()


@pytest.mark.parametrize(("victim", "backs_off"), [("owner", False), ("client", True)])
async def test_slow_scans_back_off_unless_an_owner_has_just_died(cluster, victim, backs_off):
    clock = asyncio.get_running_loop().time
    successor = await cluster.add()
    await cluster.start_job()
    listing = successor.engine.scanner._listing
    iter_pages = listing.iter_pages
    listed_at = []

    async def iter_slowly(*args):
        await asyncio.sleep(1)
        listed_at.append(clock())
        async for page in iter_pages(*args):
            yield page

    listing.iter_pages = iter_slowly
    await getattr(cluster, victim).kill()
    await until(lambda: len(listed_at) > 5)
    assert (listed_at[3] - listed_at[0] > 7) is backs_off
    assert listed_at[5] - listed_at[4] >= 5
