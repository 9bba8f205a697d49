"""Child sagas: cancellation before compensation, detaching, takeover, and worker slots."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

import msgspec
import pytest

from syncpoint import (
    CompensationFailed,
    Coordinator,
    SagaCompensated,
    Sagas,
    SagaState,
    StepFailed,
    TransactionError,
)
from syncpoint.saga.core import interventions, marks
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.worker.driver import SagaDriver
from syncpoint.testing import FAST_SETTINGS
from tests.support.saga.child_sagas import ParentChildSagas
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

STARTS = ["await", "start", "sync await", "sync start", "transactional", "sync transactional"]
UNDONE = ["reserve", "pack", "unpack", "unship", "release"]


@pytest.fixture
async def family():
    service = ParentChildSagas()
    async with service.coordinator:
        yield service


async def cancel(parent):
    await parent.cancel("withdrawn")
    with pytest.raises(SagaCompensated):
        await parent.result()


@pytest.mark.parametrize("how", [*STARTS, "transaction"])
async def test_cancelled_parent_stops_child_before_compensating(family, how):
    parent = await family.place(how)
    await cancel(parent)
    # A synchronous step receives SagaCompensated, which it declares: it has nothing to undo.
    assert family.calls == [call for call in UNDONE if call != "unship" or how != "sync await"]
    assert await family.child_state() is SagaState.COMPENSATED


@pytest.mark.parametrize("how", ["start", "sync start", "transactional"])
async def test_completed_parent_leaves_child_running(family, how):
    parent = await family.place(how)
    await family.sagas.send("order", "finish", "return")
    await parent.result()
    await family.sagas.send(family.child_id, "go")
    await family.sagas.handle(family.child_id).result()
    assert family.calls == ["reserve", "pack", "dispatch"]


async def test_failing_parent_stops_child(family):
    parent = await family.place("start")
    await family.sagas.send("order", "finish", "raise")
    with pytest.raises(SagaCompensated):
        await parent.result()
    assert family.calls == UNDONE


@pytest.mark.parametrize("how", ["await", "sync await"])
@pytest.mark.parametrize("limit", ["saga", "block", "step"])
async def test_timeout_stops_child(how, limit):
    family = ParentChildSagas(**{f"{limit}_timeout": 0.2})
    async with family.coordinator:
        parent = await family.order.with_id("order").start(how, "plain")
        with pytest.raises(SagaCompensated):
            await parent.result()
        with suppress(TransactionError):  # under load the timeout can precede the start
            assert await family.child_state() is SagaState.COMPENSATED
        assert family.calls.count("pack") == family.calls.count("unpack")
        assert family.calls[-1:] in (["release"], [])


@pytest.mark.parametrize("error", [KeyError, RuntimeError])
async def test_failed_step_stops_only_its_own_child(family, error):
    sagas = family.sagas

    @sagas.step(harmless=True, errors=(KeyError,), exhausted="compensate")
    async def spawn(name: str) -> None:
        await family.shipping.with_id(name).start("plain")
        if name == "second":
            raise error(name)

    @sagas.saga
    async def tolerant() -> None:
        await spawn("first")
        with suppress(KeyError, StepFailed):
            await spawn("second")

    await tolerant()
    assert await sagas.handle("first").status() is SagaState.RUNNING
    assert await sagas.handle("second").status() is SagaState.COMPENSATED


@pytest.mark.parametrize("kind", ["nested", "forwarding"])
async def test_grandchild_is_stopped_also_below_a_completed_child(family, kind):
    parent = await family.place("start", kind)
    if kind == "forwarding":
        await family.sagas.handle(family.child_id).result()
    await cancel(parent)
    assert family.calls == UNDONE


async def test_completed_child_is_left_to_the_compensation_of_its_step(family):
    parent = await family.place("start")
    await family.sagas.send(family.child_id, "go")
    await family.sagas.handle(family.child_id).result()
    await cancel(parent)
    assert family.calls == ["reserve", "pack", "dispatch", "unship", "release"]
    assert await family.child_state() is SagaState.COMPLETED


async def test_child_past_its_pivot_is_awaited(family):
    parent = await family.place("start", "pivot")
    await until(lambda: "charge" in family.calls)
    await parent.cancel("withdrawn")
    await family.until_state("order", SagaState.COMPENSATING)
    assert await parent.doing() == ["waits for child saga child"]
    await family.sagas.send("child", "go")
    with pytest.raises(SagaCompensated):
        await parent.result()
    assert family.calls == ["reserve", "pack", "charge", "dispatch", "unship", "release"]


@pytest.mark.parametrize("how", ["detached", "transactional detached"])
async def test_detached_child_outlives_compensated_parent(family, how):
    await cancel(await family.place(how))
    await family.sagas.send(family.child_id, "go")
    await family.sagas.handle(family.child_id).result()
    assert family.calls == ["reserve", "pack", "unship", "release", "dispatch"]


async def test_saga_that_already_had_the_id_is_not_cancelled(family):
    await family.shipping.with_id("child").start("plain")
    parent = await family.place("start")
    await until(lambda: family.child_id)
    await cancel(parent)
    assert await family.child_state() is SagaState.RUNNING


@pytest.mark.parametrize("action", ["resume child", "skip in child", "skip in parent"])
async def test_child_that_fails_to_compensate_blocks_parent(family, action):
    family.unpack_fails = True
    parent = await family.place("start")
    await parent.cancel("withdrawn")
    with pytest.raises(CompensationFailed, match="child saga child failed to compensate"):
        await parent.result()
    assert family.calls == ["reserve", "pack"]

    family.unpack_fails = False
    saga, intervention = {
        "resume child": ("child", lambda state: interventions.resume(state, "ada", "fixed")),
        "skip in child": ("child", lambda state: interventions.skip(state, "pack", "ada", "-")),
        "skip in parent": ("order", lambda state: interventions.skip(state, "ship", "ada", "-")),
    }[action]
    assert (await intervene(family.sagas._runtime.engine().journal, saga, intervention)).event
    await until(
        lambda: "release" in family.calls and len(family.sagas._runtime.engine().drivers) < 2
    )
    ended = SagaState.COMPENSATED if action == "resume child" else SagaState.FAILED_TO_COMPENSATE
    await family.until_state("order", ended)


@pytest.mark.parametrize("how", ["await", "start", "transactional"])
async def test_takeover_stops_child_from_the_recorded_link(tmp_path, how):
    log = f"sqlite:///{tmp_path}/log.db"
    first, second = ParentChildSagas(log), ParentChildSagas(log)
    async with first.coordinator:
        parent = await first.place(how)
        await first.until_doing(first.child_id, "waits for event go")
        first.sagas._runtime.engine().abort(TransactionError("crash"))
        await parent.cancel("withdrawn")
    async with second.coordinator:
        with pytest.raises(SagaCompensated):
            await second.sagas.handle("order").result()
    assert second.calls == ["unpack", "unship", "release"]


async def test_child_that_is_linked_but_not_started_can_never_start(family, monkeypatch):
    engine, stalled = family.sagas._runtime.engine(), []
    begin = engine.begin

    async def stall(saga, start, *rest):
        if start.saga == "child":
            stalled.append((saga, start, *rest))
            await asyncio.Event().wait()
        return await begin(saga, start, *rest)

    monkeypatch.setattr(engine, "begin", stall)
    parent = await family.order.with_id("order").start("start", "plain")
    await until(lambda: stalled)
    await cancel(parent)
    await begin(*stalled[0])
    await until(lambda: not engine.drivers)
    assert await family.sagas.handle("child").status() is SagaState.COMPENSATED
    assert family.calls == ["reserve", "unship", "release"]


async def test_abandoned_thread_cannot_start_child_but_compensation_can(family):
    sagas, entered, proceed = family.sagas, threading.Event(), threading.Event()

    @sagas.saga
    def notify() -> None:
        sagas.blocking.event("go")

    @sagas.step
    def slow() -> None:
        entered.set()
        proceed.wait(30)
        notify.with_id("late").start()

    @slow.compensation
    def undo(_: object) -> None:
        notify.with_id("apology").start()

    @sagas.saga
    async def parent() -> None:
        await slow()

    handle = await parent.start()
    await until(entered.is_set)
    await handle.cancel("withdrawn")
    proceed.set()
    with pytest.raises(SagaCompensated):
        await handle.result()
    assert await sagas._runtime.engine().journal.find_saga("late") is None
    assert await sagas.handle("apology").status() is SagaState.RUNNING


async def test_background_task_of_a_completed_step_can_start_a_saga(family):
    proceed, tasks = asyncio.Event(), []

    async def later():
        await proceed.wait()
        return await family.shipping.with_id("late").start("plain")

    @family.sagas.step(harmless=True)
    async def spawn() -> None:
        tasks.append(asyncio.create_task(later()))

    @family.sagas.saga
    async def parent() -> None:
        await spawn()

    await parent()
    proceed.set()
    assert await (await tasks[0]).status() is SagaState.RUNNING


@pytest.mark.parametrize("slots", [1, 3])
@pytest.mark.parametrize("by_handle", [False, True])
async def test_waiting_for_child_frees_worker_slot(monkeypatch, slots, by_handle):
    monkeypatch.setattr(
        "syncpoint.saga.worker.concurrency.thread_pool.INITIAL_STALL_TIMEOUT", 600.0
    )
    settings = msgspec.structs.replace(FAST_SETTINGS, saga_threads=slots, max_concurrency=1)
    coordinator = Coordinator("memory:", cluster="shop", settings=settings)
    sagas, working = Sagas(coordinator), threading.BoundedSemaphore(slots)

    def work():
        assert working.acquire(blocking=False), "more steps work than there are slots"
        threading.Event().wait(0.001)
        working.release()

    @sagas.step(harmless=True)
    def descend(depth: int) -> int:
        work()
        if not depth:
            return 0
        child = level.with_id(sagas.idempotency_key())
        if by_handle:
            below = sagas.blocking.handle(child.start(depth - 1).id).result()
        else:
            below = child(depth - 1)
        work()
        return below + 1

    @sagas.saga
    def level(depth: int) -> int:
        return descend(depth)

    async with coordinator, asyncio.timeout(30):
        handles = [await asyncio.to_thread(level.start, 4) for _ in range(6)]
        assert [await sagas.handle(handle.id).result() for handle in handles] == [4] * 6
        await until(lambda: sagas._runtime.engine().threads._slots_in_use == 0)


@pytest.mark.parametrize("how", ["await", "transactional"])
@pytest.mark.parametrize("writes", range(1, 10))
async def test_crash_after_any_write_leaves_no_child_behind(tmp_path, monkeypatch, how, writes):
    log = f"sqlite:///{tmp_path}/log.db"
    first, second = ParentChildSagas(log), ParentChildSagas(log)
    second.calls = first.calls
    appended, remaining = SagaDriver._on_appended, [writes]

    def crash(driver, *arguments):
        remaining[0] -= 1
        if remaining[0]:
            appended(driver, *arguments)
        else:
            first.sagas._runtime.engine().abort(TransactionError("crash"))

    monkeypatch.setattr(SagaDriver, "_on_appended", crash)
    async with first.coordinator:
        with suppress(TransactionError):
            await first.order.with_id("order").start(how, "plain")
        await until(lambda: remaining[0] <= 0 or "pack" in first.calls)
        await first.sagas.handle("order").cancel("withdrawn")
        await until(lambda: remaining[0] <= 0)
    async with second.coordinator:
        with pytest.raises(SagaCompensated):
            await second.sagas.handle("order").result()
        assert not (await second.sagas._runtime.engine().journal.sagas(None, 10)).runs
    assert first.calls[-1] == "release"
    assert "pack" not in first.calls or first.calls.index("unpack") < first.calls.index("unship")


async def test_step_can_start_child_while_the_coordinator_closes(tmp_path):
    log = f"sqlite:///{tmp_path}/log.db"
    family, entered = ParentChildSagas(log), asyncio.Event()

    @family.sagas.step(harmless=True)
    async def spawn() -> None:
        driver = next(iter(family.sagas._runtime.engine().drivers.values()))
        entered.set()
        await until(driver.is_leaving)
        family.child_id = (await family.shipping.with_id("child").start("plain")).id

    @family.sagas.saga
    async def parent() -> None:
        await spawn()

    async with family.coordinator:
        await parent.with_id("order").start()
        await entered.wait()
    assert family.child_id == "child"
    successor = ParentChildSagas(log)
    async with successor.coordinator:
        assert await successor.sagas.handle("order").status() is SagaState.COMPLETED


async def terminate(family, saga):
    journal = family.sagas._runtime.engine().journal
    await intervene(journal, saga, lambda state: marks.terminate(state, "ann", "stuck"))


async def purge(family):
    journal = family.sagas._runtime.engine().journal
    assert await journal.forget_sagas(9, ended_before_ms=2**60, keep=build_tombstone)


@pytest.mark.parametrize("position", ["before", "pivot", "after"])
async def test_parent_cannot_complete_over_a_skip_in_its_child(family, position):
    sagas, calls = family.sagas, family.calls
    family.unpack_fails = True

    class Refused(Exception): ...

    @sagas.step(errors=(Refused,), **{"pivot" if position == "pivot" else "harmless": True})
    async def try_first() -> None:
        await family.shipping.with_id("child").start("plain")
        await family.until_doing("child", "waits for event go")
        raise Refused

    @sagas.step(pivot=True)
    async def pay() -> None:
        calls.append("pay")

    @sagas.step(pivot=position != "after", harmless=position == "after")
    async def try_second() -> None:
        calls.append("second")

    @sagas.saga
    async def restock() -> None:
        if position == "after":
            await pay()
        with suppress(Refused):
            await try_first()
        await try_second()

    parent = await restock.start()
    await until(lambda: "pack" in calls)
    await family.until_state("child", SagaState.FAILED_TO_COMPENSATE)
    await intervene(
        sagas._runtime.engine().journal,
        "child",
        lambda state: interventions.skip(state, "pack", "ann", "x"),
    )
    with pytest.raises(CompensationFailed, match="of child saga child was skipped by ann"):
        await parent.result()
    assert calls == (["pay", "pack", "second"] if position == "after" else ["pack"])


@pytest.mark.parametrize("how", ["start", "transactional", "transaction"])
async def test_purged_child_that_failed_to_compensate_fails_its_parent(family, how):
    parent = await family.place(how)
    await terminate(family, family.child_id)
    await purge(family)
    await parent.cancel("withdrawn")
    with pytest.raises(CompensationFailed, match=f"child saga {family.child_id}"):
        await parent.result()
    assert family.calls == ["reserve", "pack", "unship", "release"]


@pytest.mark.parametrize("how", ["start", "transactional"])
async def test_purged_child_that_completed_lets_its_parent_compensate(family, how):
    parent = await family.place(how)
    await family.sagas.send(family.child_id, "go")
    await family.until_state(family.child_id, SagaState.COMPLETED)
    await purge(family)
    await cancel(parent)


async def test_purged_saga_that_already_had_the_id_does_not_fail_the_parent(family):
    await family.shipping.with_id("child").start("plain")
    parent = await family.place("start")
    await terminate(family, "child")
    await purge(family)
    await cancel(parent)


async def test_purged_child_of_a_second_attempt_is_recognized(family):
    sagas = family.sagas

    @sagas.step(harmless=True, attempts=2)
    async def start_twice() -> None:
        family.calls.append("attempt")
        async with family.coordinator.transaction():
            await family.shipping.with_id("child").start("plain")
            if family.calls == ["attempt"]:
                raise OSError("the first start is rolled back")

    @sagas.saga
    async def restock() -> None:
        await start_twice()
        await sagas.event("approved")

    parent = await restock.start()
    await until(lambda: "pack" in family.calls)
    await terminate(family, "child")
    await purge(family)
    await parent.cancel("withdrawn")
    with pytest.raises(CompensationFailed, match="child saga child"):
        await parent.result()


@pytest.mark.parametrize("is_declared", [True, False])
async def test_parent_sees_the_cause_of_its_childs_failure(family, is_declared):
    sagas, causes = family.sagas, []

    class OutOfStock(Exception): ...

    @sagas.step(harmless=True, errors=(OutOfStock,) if is_declared else (), exhausted="compensate")
    async def pick() -> None:
        raise OutOfStock("chair")

    @sagas.step(harmless=True, errors=(SagaCompensated,))
    async def descend(depth: int) -> None:
        await level.with_id(sagas.idempotency_key())(depth - 1)

    @sagas.saga
    async def level(depth: int) -> None:
        try:
            await (descend(depth) if depth else pick())
        except SagaCompensated as error:
            causes.append(error.__cause__)
            raise

    with pytest.raises(SagaCompensated) as raised:
        await level(2)
    expected = OutOfStock("chair") if is_declared else StepFailed("OutOfStock", "chair")
    seen = [causes[0], causes[1].__cause__, raised.value.__cause__.__cause__.__cause__]
    assert list(map(repr, seen)) == [repr(expected)] * 3
