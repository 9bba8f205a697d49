"""Limits on steps hold across processes, are fair, and are visible while a call waits."""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from itertools import pairwise
from typing import Any

import pytest

from syncpoint import ConfigurationError, Coordinator, LogUnavailable, Sagas, TransactionError
from syncpoint.coordinator.model import MemberId
from syncpoint.saga.core.model import JournalEntry, LimitAwaited, StepId, TakeoverNoted, WriterToken
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.core.timeline import read_timeline
from syncpoint.saga.core.timeline_details import add_details
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.concurrency import admission, limits
from syncpoint.saga.worker.concurrency.thread_pool import SagaThreadPool
from syncpoint.saga.worker.ownership import find_crashes
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


def now() -> float:
    return asyncio.get_running_loop().time()


class Service:
    """Records the calls of all processes."""

    def __init__(self) -> None:
        self.running = Counter[str]()
        self.peak = 0
        self.calls: list[str] = []
        self.times: list[float] = []

    async def serve(self, name: str, seconds: float, key: str) -> None:
        self.calls.append(name)
        self.times.append(now())
        self.running[key] += 1
        self.peak = max(self.peak, self.running[key])
        try:
            await asyncio.sleep(seconds)
        finally:
            self.running[key] -= 1


class Process:
    """A coordinator whose saga makes one limited call."""

    def __init__(self, url: str, service: Service, options: dict[str, Any], **limit: Any) -> None:
        self.coordinator = Coordinator(url, cluster="shop")
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        options = {"limit_key": lambda name, seconds, key: key, **options}

        @sagas.step(harmless=True, limit=sagas.limit("payments", **limit), **options)
        async def charge(name: str, seconds: float, key: str) -> None:
            await service.serve(name, seconds, key)

        @sagas.saga
        async def order(name: str, seconds: float, key: str) -> None:
            await charge(name, seconds, key)

        self._order = order

    async def start(self, name: str, seconds: float, key: str = "") -> Any:
        return await self._order.with_id(name).start(name, seconds, key)

    async def start_many(self, prefix: str, count: int, seconds: float) -> list[Any]:
        return [await self.start(f"{prefix}{number}", seconds) for number in range(count)]

    async def read_timeline(self, saga: str) -> Any:
        journal = self.sagas._runtime.engine().journal
        entries = await read_entries(journal, (await journal.find_saga(saga)).start.run)
        timeline = read_timeline(entries)
        add_details(timeline, entries, SagaJournalState.from_entries(entries), 0)
        return timeline

    def count_requests(self, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
        log, counts = self.coordinator._require_engine().log, Counter[str]()

        def wrap(name: str) -> None:
            request = getattr(log, name)
            monkeypatch.setattr(log, name, lambda *args: counts.update([name]) or request(*args))

        wrap("read_key")
        wrap("name_attempt")
        return counts


@pytest.fixture
def service() -> Service:
    return Service()


@pytest.fixture
async def open_process(service: Service) -> AsyncIterator[Callable[..., Any]]:
    url = f"memory:{secrets.token_hex(8)}"
    async with AsyncExitStack() as stack:

        async def open_process(options: dict[str, Any] | None = None, **limit: Any) -> Process:
            process = Process(url, service, options or {}, **limit)
            await stack.enter_async_context(process.coordinator)
            return process

        yield open_process


async def finish(handles: list[Any]) -> None:
    for handle in handles:
        await handle.result()


async def test_limit_admits_in_order_and_wait_is_outside_timeout(open_process, service) -> None:
    process = await open_process({"timeout": 2}, concurrency=2)
    await finish(await process.start_many("a", 10, 1.0))
    assert (service.calls, service.peak) == ([f"a{number}" for number in range(10)], 2)
    stats = process.coordinator._require_engine().stats.sagas.limits["payments"]
    assert (stats.running, stats.waiting, sum(stats.waits.counts)) == (0, 0, 10)


async def test_limit_of_one_goes_round_all_processes(open_process, service) -> None:
    processes = {name: await open_process(concurrency=1) for name in "abcde"}
    await finish([h for name, p in processes.items() for h in await p.start_many(name, 4, 1.5)])
    assert service.peak == 1
    for first in range(0, 20, 5):
        assert {name[0] for name in service.calls[first : first + 5]} == set("abcde")


async def test_limit_is_divided_equally_despite_backlog(open_process, service) -> None:
    first, second = await open_process(concurrency=4), await open_process(concurrency=4)
    handles = await first.start_many("a", 40, 1.0)
    await until(lambda: service.calls)
    await finish(await second.start_many("b", 6, 1.0))
    assert len(service.calls) <= 24
    await finish(handles)
    assert service.peak == 4


async def test_large_limit_costs_few_writes_and_none_when_idle(
    open_process, service, monkeypatch
) -> None:
    process = await open_process(concurrency=100_000)
    requests = process.count_requests(monkeypatch)
    starts = (process.start(f"a{number}", 1.0) for number in range(100))
    await finish(await asyncio.gather(*starts))
    await until(lambda: not process.sagas._runtime.engine().executor.limiter.queues)
    assert service.peak == 100 and requests["name_attempt"] < 10
    requests.clear()
    await asyncio.sleep(30)
    assert not requests


async def test_limit_applies_to_each_key_and_forgets_it(open_process, service, monkeypatch) -> None:
    process = await open_process(concurrency=1)
    requests, began = process.count_requests(monkeypatch), now()
    await finish([await process.start(f"a{n}", 2.0, f"tenant {n % 40}") for n in range(80)])
    assert service.peak == 1 and service.times[-1] - began < 3
    await until(lambda: not process.sagas._runtime.engine().executor.limiter.queues)
    assert requests["name_attempt"] <= 4 * 40


@pytest.mark.parametrize("rate", [0.5, 20])
async def test_rate_is_shared_and_reached(open_process, service, rate: float) -> None:
    processes = {name: await open_process(per_second=rate) for name in "abc"}
    await finish([h for name, p in processes.items() for h in await p.start_many(name, 10, 0)])
    assert all(b - a > 1 / rate - 0.005 for a, b in pairwise(service.times))
    assert service.times[-1] - service.times[0] < 30 / rate
    assert {name[0] for name in service.calls[:20]} == set("abc")


async def test_lowest_limit_applies_during_deploy(open_process, service) -> None:
    old, new = await open_process(concurrency=6), await open_process(concurrency=2)
    handles = await old.start_many("a", 30, 1.0)
    await until(lambda: service.peak == 6)
    newer = await new.start_many("b", 4, 1.0)
    await until(lambda: "b0" in service.calls)
    service.peak = 0
    await until(lambda: "b3" in service.calls)
    assert service.peak == 2
    await finish(handles + newer)
    assert service.peak == 6


async def test_dead_process_returns_share_before_lease_ends(
    open_process, service, monkeypatch
) -> None:
    dying, other = await open_process(concurrency=1), await open_process(concurrency=1)
    await dying.start("a", 5.0)
    await until(lambda: service.calls)
    await other.start("b", 0)
    cut_off(dying, monkeypatch)
    dying.sagas._runtime.abort(TransactionError("killed"))
    await dying.coordinator.close()
    await until(lambda: "b" in service.calls, timeout=limits.LEASE_SECONDS / 3)
    assert service.peak == 1


def cut_off(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*args: object) -> None:
        raise LogUnavailable("no response")

    monkeypatch.setattr(process.coordinator._require_engine().log, "name_attempt", fail)


async def test_silent_process_stops_admitting_before_it_loses_share(
    open_process, service, monkeypatch
) -> None:
    silent, other = await open_process(concurrency=1), await open_process(concurrency=1)
    handles = await silent.start_many("a", 15, 3.0)
    await until(lambda: service.calls)
    cut_off(silent, monkeypatch)
    began = now()
    await finish(await other.start_many("b", 3, 3.0))
    assert service.times[service.calls.index("b0")] - began >= limits.LEASE_SECONDS
    monkeypatch.undo()
    await finish(handles)
    assert service.peak == 1


async def test_long_wait_is_visible_and_causes_no_takeover(
    open_process, service, monkeypatch
) -> None:
    monkeypatch.setattr(
        "syncpoint.saga.worker.discovery.takeover_rules.INITIAL_TAKEOVER_TIMEOUT", 10.0
    )
    monkeypatch.setattr(admission, "NOTE_INTERVAL", 4.0)
    process, _ = await open_process(concurrency=1), await open_process(concurrency=1)
    handles = await process.start_many("a", 8, 5.0)
    await asyncio.sleep(30)
    assert await handles[-1].doing() == ["charge waits for limit payments"]
    await until(lambda: "a7" in service.calls)
    await asyncio.sleep(1)
    assert await handles[-1].doing() == ["charge"]
    await finish(handles)
    timeline = await process.read_timeline("a7")
    assert [(wait.kind, wait.name, wait.state) for wait in timeline.waits] == [
        ("limit", "payments", "ended")
    ]


async def test_transactional_step_keeps_its_place_with_new_attempt(open_process, service) -> None:
    process = await open_process({"transactional": True, "timeout": 60}, concurrency=1)
    await finish(await process.start_many("a", 4, 20.0))
    assert (service.calls, service.peak) == (["a0", "a1", "a2", "a3"], 1)
    assert service.times[-1] - service.times[0] < 61
    assert not (await process.read_timeline("a3")).steps[0].failures


async def test_cancelled_call_leaves_queue(open_process, service) -> None:
    process = await open_process(concurrency=1)
    first, cancelled, last = await process.start_many("a", 3, 3.0)
    await asyncio.sleep(2)
    await cancelled.cancel("not needed")
    await finish([first, last])
    assert service.calls == ["a0", "a2"]
    assert (await process.read_timeline("a1")).waits[0].state == "ended"


async def test_closing_process_starts_no_waiting_call(open_process, service) -> None:
    process = await open_process(concurrency=1)
    await process.start_many("a", 3, 2.0)
    await until(lambda: service.calls)
    began = now()
    await process.coordinator.close()
    assert service.calls == ["a0"] and now() - began < 3
    await open_process(concurrency=1)
    await until(lambda: len(service.calls) == 3)


@pytest.mark.parametrize("limit_key", [lambda: "", lambda *args: object()])
async def test_failing_limit_key_parks_saga(open_process, service, limit_key) -> None:
    process = await open_process({"limit_key": limit_key}, concurrency=1)
    await process.start("a", 0)

    async def read_reason() -> str:
        return (await process.read_timeline("a")).parked

    assert "limit_key of" in await until(read_reason)
    assert not service.calls


@pytest.mark.parametrize(("was_admitted", "crashes"), [(False, 0), (True, 1)])
def test_death_during_wait_is_no_crash_of_saga(was_admitted: bool, crashes: int) -> None:
    events = [TakeoverNoted(MemberId("dead"), "started"), LimitAwaited(StepId("s"), "payments")]
    events += [LimitAwaited(StepId("s"), "payments", has_ended=True)] * was_admitted
    entries = [JournalEntry(WriterToken(""), 0, (event,)) for event in events]
    assert find_crashes(entries, ()).total == crashes


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("a/b", {"concurrency": 1}, "give a name"),
        ("a", {}, "limits nothing"),
        ("a", {"concurrency": 0}, "concurrency is 0"),
        ("a", {"concurrency": True}, "concurrency is True"),
        ("a", {"per_second": float("nan")}, "per_second is nan"),
    ],
)
def test_invalid_limit_is_refused(name: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        Sagas(Coordinator("memory:", cluster="shop")).limit(name, **options)


@pytest.mark.parametrize("options", [{"limit": "payments"}, {"limit_key": str}])
def test_invalid_limit_option_is_refused(options: dict[str, Any]) -> None:
    def charge() -> None: ...

    with pytest.raises(ConfigurationError, match=f"{next(iter(options))} is"):
        Sagas(Coordinator("memory:", cluster="shop")).step(**options)(charge)


async def test_rate_admits_no_burst_while_threads_are_busy(monkeypatch) -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    sagas, is_free = Sagas(coordinator), asyncio.Event()
    acquire = SagaThreadPool.acquire_thread

    async def acquire_when_free(pool: SagaThreadPool, function: str, ahead_ms: int) -> Any:
        await is_free.wait()
        return await acquire(pool, function, ahead_ms)

    monkeypatch.setattr(SagaThreadPool, "acquire_thread", acquire_when_free)
    monkeypatch.setattr(SagaThreadPool, "try_acquire_thread", lambda pool, function: None)

    @sagas.step(harmless=True, limit=sagas.limit("payments", per_second=20))
    def charge() -> None: ...

    @sagas.saga
    async def order() -> None:
        await charge()

    async with coordinator:
        handles = [await order.start() for _ in range(5)]
        stats = coordinator._require_engine().stats.sagas.limits["payments"]
        await until(lambda: stats.running)
        await asyncio.sleep(2)
        counts = stats.running, stats.waiting
        is_free.set()
        await finish(handles)
        assert counts == (1, 4)
        assert not any(
            step.heartbeats for step in coordinator._require_engine().stats.sagas.steps.values()
        )
