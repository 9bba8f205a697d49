"""A saga that waits for long leaves memory, and continues in any process when it has work."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import msgspec
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError, Unknown
from syncpoint._operations.admin.sagas import SagaReader, describe_saga
from syncpoint.coordinator.members.duties import TURN_ROUNDS, TURN_SECONDS
from syncpoint.saga.core import interventions
from syncpoint.saga.core.timeline import read_timeline
from syncpoint.saga.journal.store import (
    DUE_AT_DEPLOY,
    DUE_AT_INTERVENTION,
    create_event,
    intervene,
    read_entries,
    send_event,
)
from syncpoint.saga.worker.ownership import find_crashes, find_owner
from syncpoint.testing import FAST_SETTINGS, saga_clock
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

NAP = 90


class Process:
    """One process of a service, whose steps are appended to `calls`."""

    def __init__(self, log, calls, *, is_fixed=False):
        settings = msgspec.structs.replace(FAST_SETTINGS, sweep_interval=1.0)
        self.coordinator = Coordinator(log, cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.replays = 0

        @sagas.step
        async def note(text: str) -> None:
            calls.append(text)

        @note.compensation
        async def erase(result: Unknown | None, text: str) -> None:
            calls.append(f"undo {text}")

        @sagas.step(compensation_attempts=1)
        async def book() -> None:
            pass

        @book.compensation
        async def refund(result: Unknown | None) -> None:
            if "mended" not in calls:
                raise ValueError("no refunds")

        @sagas.saga
        async def nap(seconds: float) -> float:
            self.replays += 1
            began = asyncio.get_running_loop().time()
            await note("before")
            try:
                await asyncio.sleep(seconds)
            finally:
                await note("finally")
            return asyncio.get_running_loop().time() - began

        @sagas.saga
        async def approval() -> None:
            await note("asked")
            await sagas.event("approved")
            await note("approved")

        @sagas.saga(timeout=NAP)
        async def offer() -> None:
            await note("offered")
            await sagas.event("accepted")

        @sagas.saga
        async def buggy() -> None:
            if not is_fixed:
                raise ValueError("a bug")
            await note("fixed")

        @sagas.saga(errors=(ValueError,))
        async def trip() -> None:
            await book()
            raise ValueError("no seats")

        self.nap, self.approval, self.offer, self.buggy, self.trip = (
            nap,
            approval,
            offer,
            buggy,
            trip,
        )

    @property
    def journal(self):
        return self.sagas._runtime.engine().journal

    async def wait_until_unloaded(self, handle):
        await advance_until(lambda: self.find(handle), lambda run: run.due_ms)
        assert not self.sagas._runtime.engine().drivers
        return await self.find(handle)

    async def wait_until_ended(self, handle):
        await advance_until(lambda: self.find(handle), lambda run: run.ended_ms)

    def find(self, handle):
        return self.journal.find_saga(handle.id)


async def advance_until(read, holds):
    async with asyncio.timeout(10 * NAP):
        while not holds(await read()):
            await asyncio.sleep(0.5)


@pytest.fixture
def calls():
    return []


@pytest.fixture
async def launch(request, calls):
    async with AsyncExitStack() as stack:

        async def launch(**options):
            process = Process(f"memory:{request.node.name}", calls, **options)
            await stack.enter_async_context(process.coordinator)
            return process

        yield launch


async def test_successor_replays_a_sleeping_saga_only_when_it_is_due(launch, calls):
    first = await launch()
    handle = await first.nap.start(NAP)
    await first.wait_until_unloaded(handle)
    await first.coordinator.close()
    second = await launch()
    await asyncio.sleep(NAP / 2)
    assert (second.replays, calls) == (0, ["before"])
    assert await second.sagas.handle(handle.id).result() == pytest.approx(NAP, abs=0.1)
    assert (second.replays, calls) == (1, ["before", "finally"])
    entries = await read_entries(second.journal, (await second.find(handle)).start.run)
    assert read_timeline(entries).owners == find_owner(entries).takeovers == 1
    assert not find_crashes(entries, ()).total


async def test_event_from_a_client_loads_the_saga_within_a_scan(launch, calls):
    process = await launch()
    handle = await process.approval.start()
    await process.wait_until_unloaded(handle)
    await send_event(process.journal, handle.id, create_event("approved", None, None, "eve"), 1)
    await asyncio.sleep(1.01)
    assert calls == ["asked", "approved"]


async def test_local_event_and_cancellation_need_no_scan(launch, calls):
    process = await launch()
    approved, cancelled = await process.approval.start(), await process.approval.start()
    await asyncio.sleep(10)
    await process.wait_until_unloaded(cancelled)
    await process.sagas.send(approved.id, "approved")
    await asyncio.sleep(0.01)
    await cancelled.cancel("too dear")
    await asyncio.sleep(0.01)
    assert calls == ["asked", "asked", "approved", "undo asked"]


async def test_deadline_cancels_an_unloaded_saga(launch, calls):
    process = await launch()
    handle = await process.offer.start()
    await process.wait_until_unloaded(handle)
    with pytest.raises(SagaCompensated, match="longer than 90 s"):
        await handle.result()
    assert calls == ["offered", "undo offered"]


async def test_awaited_saga_and_short_sleep_stay_in_memory(launch):
    process = await launch()
    await process.nap.start(50)
    await (await process.nap.start(NAP)).result()
    assert process.replays == 2


async def test_fake_clock_skips_to_a_saga_that_was_unloaded_before(launch):
    process = await launch()
    handle = await process.nap.start(1e6)
    await process.wait_until_unloaded(handle)
    with saga_clock(process.coordinator):
        assert await asyncio.wait_for(handle.result(), NAP) == pytest.approx(1e6)


async def test_parked_saga_is_unlisted_and_continues_with_a_deploy(launch, calls):
    old = await launch()
    handle = await old.buggy.start()
    assert (await old.wait_until_unloaded(handle)).due_ms == DUE_AT_DEPLOY
    await asyncio.sleep(2)
    assert not old.sagas._runtime.engine().watched.items()
    with pytest.raises(TransactionError, match="it is parked"):
        await asyncio.wait_for(handle.result(), NAP)
    await (await launch(is_fixed=True)).wait_until_ended(handle)
    assert calls == ["fixed"]


async def test_operator_resumes_an_unloaded_compensation(launch, calls):
    process = await launch()
    handle = await process.trip.start()
    assert (await process.wait_until_unloaded(handle)).due_ms == DUE_AT_INTERVENTION
    calls.append("mended")
    await intervene(process.journal, handle.id, lambda s: interventions.resume(s, "ada", "mended"))
    await process.wait_until_ended(handle)
    assert await handle.status() == "COMPENSATED"


async def test_unloaded_sagas_are_counted_and_are_not_reported_as_abandoned(launch):
    process = await launch()
    stats = process.coordinator._require_engine().stats.sagas
    stats.is_exported = True
    napping, stuck = await process.nap.start(1e6), await process.trip.start()
    await asyncio.sleep(10)
    await process.wait_until_unloaded(stuck)
    ((monitor, census),) = stats.censuses.items()
    assert not monitor.statuses
    assert census.functions["nap"].counts == {"waiting": 1}
    assert census.functions["trip"].counts == {"parked": 1}
    detail = await describe_saga(SagaReader(process.journal, {}), napping.id)
    assert (detail.line.unloaded, detail.waits_for) == (True, "")
    assert "No process" not in detail.summarize().next
    assert "takeover" not in [wait.kind for wait in detail.line.waits]


async def test_parked_saga_continues_when_its_function_is_defined_late(launch):
    def define(process, error):
        @process.sagas.saga(name="plugin", undeclared_errors="park")
        async def plugin() -> None:
            if error:
                raise error

        return plugin

    old = await launch()
    handle = await define(old, ValueError("a bug")).start()
    await old.wait_until_unloaded(handle)
    new = await launch()
    await asyncio.sleep(10)
    define(new, None)
    await new.wait_until_ended(handle)


async def test_only_an_elected_process_reads_the_due_times_of_all_sagas(launch, monkeypatch):
    process, pages = await launch(), []
    engine = process.sagas._runtime.engine()

    async def read_endlessly(after, limit):
        pages.append(after)
        await asyncio.sleep(1)
        return "more"

    monkeypatch.setattr(process.journal, "reconcile_due_times", read_endlessly)
    await asyncio.sleep(10)
    assert pages
    monkeypatch.setattr(engine.transactions.duties, "holds", lambda name: False)
    pages.clear()
    await asyncio.sleep(TURN_SECONDS)
    assert 0 < len(pages) <= TURN_ROUNDS and set(pages) == {"more"}
