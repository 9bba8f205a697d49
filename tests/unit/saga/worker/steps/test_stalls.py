"""A step that blocks the event loop is named and not repeated indefinitely, and harms no other."""

from __future__ import annotations

import asyncio
import secrets

import pytest

from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.core import interventions
from syncpoint.saga.core.model import AttemptFailed
from syncpoint.saga.journal.store import intervene, read_entries
from syncpoint.saga.worker.discovery.scanner import GRACE_PROBLEM
from syncpoint.saga.worker.steps import stalls
from tests.support.virtual_time import advance_clock, virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture(autouse=True)
def virtual_counter(monkeypatch):
    monkeypatch.setattr(stalls, "perf_counter", lambda: asyncio.get_running_loop().time())


@pytest.fixture(autouse=True)
def failure_timeout(monkeypatch):
    monkeypatch.setattr(MemoryMembership, "has_failure_timeout", True, raising=False)


async def block():
    advance_clock(15)
    await asyncio.sleep(1)


async def block_in_task():
    await asyncio.create_task(block())


class Worker:
    def __init__(self, body=block, *, log="", in_compensation=False, **options):
        self.log = log or f"memory:stalls-{secrets.token_hex(8)}"
        self.coordinator = Coordinator(self.log, cluster="shop")
        self.sagas = sagas = Sagas(self.coordinator, service="reports")
        self.body = body
        self.calls = 0

        @sagas.step(**options)
        async def send() -> None:
            if not in_compensation:
                await self.call()

        if in_compensation:

            @send.compensation
            async def recall(result: Unknown | None) -> None:
                await self.call()

        @sagas.saga(errors=(ValueError,))
        async def report(delay: float = 0) -> None:
            if delay:
                await asyncio.sleep(delay)
            await send()
            if in_compensation:
                raise ValueError("rejected")

        self.report = report

    async def call(self):
        self.calls += 1
        await self.body()


def list_blame(caplog):
    return [message for message in caplog.messages if "asyncio.to_thread" in message]


@pytest.mark.parametrize(
    ("body", "options"),
    [
        (block, {"pivot": True}),
        (block, {"harmless": True, "retriable": True}),
        (block, {"harmless": True, "retriable": True, "transactional": True}),
        (block_in_task, {"harmless": True, "retriable": True, "transactional": True}),
        (block, {"in_compensation": True}),
    ],
)
async def test_step_that_blocks_past_its_timeout_is_parked_until_resumed(body, options, caplog):
    worker = Worker(body, timeout=5, **options)
    other = Worker(lambda: asyncio.sleep(0), log=worker.log, timeout=5, **options)
    async with worker.coordinator:
        await worker.report.with_id("r").start()
        await asyncio.sleep(75)
        assert worker.calls == 3
        assert "send" in list_blame(caplog)[0]
    async with other.coordinator:
        await asyncio.sleep(10)
        assert other.calls == 0
        journal = other.sagas._runtime.engine().journal
        await intervene(journal, "r", lambda state: interventions.resume(state, "ada", "fixed"))
        await until(lambda: other.calls)


async def test_blocking_step_keeps_its_retries_for_its_own_errors():
    async def fail_four_times():
        await block()
        if worker.calls <= 4:
            raise TimeoutError

    worker = Worker(fail_four_times, pivot=True)
    async with worker.coordinator:
        await worker.report()
    assert worker.calls == 5


@pytest.mark.parametrize(("transactional", "expected_calls"), [(False, 1), (True, 2)])
async def test_innocent_step_is_neither_failed_nor_blamed(transactional, expected_calls, caplog):
    worker = Worker(pivot=True)
    calls = []

    @worker.sagas.step(harmless=True, timeout=5, attempts=1, transactional=transactional)
    async def look_up() -> None:
        calls.append(None)
        for _ in range(3):
            await asyncio.sleep(1)

    @worker.sagas.saga
    async def innocent() -> None:
        await look_up()

    async with worker.coordinator:
        handle = await innocent.start()
        await until(lambda: calls)
        await worker.report()
        await handle.result()
    assert len(calls) == expected_calls
    [message] = list_blame(caplog)
    assert "send() blocked the event loop for 15 s" in message


async def test_step_that_awaits_is_not_reported(caplog):
    worker = Worker(lambda: asyncio.sleep(15), pivot=True)
    async with worker.coordinator:
        await worker.report()
    assert not list_blame(caplog)


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("body", [block, block_in_task])
async def test_blocking_step_uses_up_explicit_attempts(body, transactional):
    worker = Worker(body, harmless=True, timeout=5, attempts=5, transactional=transactional)
    async with worker.coordinator:
        with pytest.raises(TransactionError, match="ran out of attempts"):
            await worker.report()
    assert worker.calls == 5


async def test_stall_gives_a_plain_step_no_call_beyond_its_attempts():
    worker = Worker(lambda: asyncio.wait_for(asyncio.sleep(60), 5), harmless=True, attempts=1)

    @worker.sagas.step(harmless=True)
    async def render() -> None:
        await block()

    @worker.sagas.saga
    async def blocking() -> None:
        await render()

    async with worker.coordinator:
        handle = await worker.report.start()
        await until(lambda: worker.calls)
        await blocking()
        with pytest.raises(TransactionError, match="ran out of attempts"):
            await handle.result()
    assert worker.calls == 1


@pytest.mark.parametrize("cause", ["short calls", "occasional pauses", "no failure timeout"])
async def test_pivot_outlasts_a_slow_dependency(cause, monkeypatch):
    async def respond_to_seventh_call():
        if worker.calls == 7:
            return
        if cause == "short calls":
            advance_clock(3)
        elif cause == "no failure timeout":
            await block()
        elif worker.calls % 2:
            await block_in_task()
        await asyncio.sleep(60)

    monkeypatch.setattr(MemoryMembership, "has_failure_timeout", cause != "no failure timeout")
    worker = Worker(respond_to_seventh_call, pivot=True, timeout=2)
    async with worker.coordinator:
        await worker.report()
    assert worker.calls == 7


async def test_recorded_traceback_begins_in_the_step():
    async def fail():
        raise ValueError

    worker = Worker(fail, harmless=True, attempts=1)
    async with worker.coordinator:
        with pytest.raises(TransactionError, match="ran out of attempts"):
            await worker.report.with_id("r")()
        journal = worker.sagas._runtime.engine().journal
        entries = await read_entries(journal, (await journal.find_saga("r")).start.run)
    [failed] = [each for entry in entries for each in entry.events if type(each) is AttemptFailed]
    assert __file__ in failed.traceback.text.splitlines()[1]


@pytest.mark.parametrize(
    ("ends", "delay", "is_held"),
    [
        ("silent silent silent", 0, True),
        ("crash crash silent", 0, False),
        ("silent silent crash", 0, False),
        ("deploy deploy silent", 0, False),
        ("deploy deploy silent", 8, False),
        ("silent silent silent", 8, False),
    ],
)
async def test_only_silent_callers_delay_a_takeover(ends, delay, is_held, monkeypatch):
    silent = {}

    async def find_holder(_, member):
        return silent.get(member)

    monkeypatch.setattr(MemoryMembership, "find_holder", find_holder)
    log = ""
    for end in ends.split():
        worker = Worker(asyncio.Event().wait, log=log, pivot=True)
        async with worker.coordinator:
            if not log:
                await worker.report.start(delay)
            log = worker.log
            await asyncio.sleep(2)
            if end == "silent":
                silent[worker.coordinator._require_engine().member] = Heartbeat(0, 0)
            if end != "deploy":
                worker.sagas._runtime.abort(TransactionError("killed"))
    await asyncio.sleep(delay)
    last = Worker(lambda: asyncio.sleep(0), log=log, pivot=True)
    async with last.coordinator:
        await asyncio.sleep(10)
        [heartbeat] = (await last.coordinator._require_engine().cluster.read_members()).values()
    assert last.calls == (not is_held)
    assert (GRACE_PROBLEM in heartbeat.problems) == is_held
