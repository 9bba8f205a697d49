"""A step that blocks the event loop is named and not repeated indefinitely, and harms no other."""

from __future__ import annotations

import asyncio
import secrets

import pytest

from syncpoint import Coordinator, Sagas, Unknown
from syncpoint.saga.core import interventions
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.worker import stalls
from tests.support.virtual_time import advance_clock, virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture(autouse=True)
def virtual_counter(monkeypatch):
    monkeypatch.setattr(stalls, "perf_counter", lambda: asyncio.get_running_loop().time())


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

        @sagas.saga
        async def report() -> None:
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
        journal = other.sagas.engine().journal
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
