"""A saga function's event loop allows no I/O and leaks nothing."""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.memory import Memory
from syncpoint.saga.core.events import FunctionRaised, FunctionReturned
from syncpoint.saga.replay import loop
from syncpoint.saga.replay.runner import FunctionRunner
from tests.support.saga.manual_run import ManualRun, new_sagas
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

sagas = new_sagas()


@sagas.step(harmless=True)
async def work(what: str) -> str:
    return what


@sagas.step(harmless=True)
def ordinary(what: str) -> str:
    return what


def failure_text(played: ManualRun) -> str:
    assert isinstance(played.outcome, FunctionRaised)
    return f"{played.outcome.cause.error}: {played.outcome.cause.message}"


async def to_thread() -> None:
    await asyncio.to_thread(print)


async def connect() -> None:
    await asyncio.open_connection("db", 5432)


async def execute() -> None:
    await asyncio.create_subprocess_exec("true")


async def listen() -> None:
    asyncio.get_running_loop().add_reader(0, print)


async def from_elsewhere() -> None:
    asyncio.get_running_loop().call_soon_threadsafe(print)


@pytest.mark.parametrize("reach_out", [to_thread, connect, execute, listen, from_elsewhere])
def test_loop_io_outside_step_is_rejected(
    reach_out: Callable[[], Coroutine[Any, Any, None]],
) -> None:
    @sagas.saga
    async def curious() -> None:
        await reach_out()

    message = failure_text(ManualRun(sagas, curious))
    assert message.startswith("ConfigurationError: curious() called ")
    assert "this belongs in a step" in message


def test_wait_that_can_never_finish_is_reported() -> None:
    @sagas.saga
    async def forgetful() -> None:
        await asyncio.Event().wait()

    assert "forgetful() waits for something that can never happen" in failure_text(
        ManualRun(sagas, forgetful)
    )


def test_busy_loop_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "MAX_CALLBACKS", 1000)

    @sagas.saga
    async def impatient() -> None:
        while True:
            await asyncio.sleep(0)

    assert "impatient() keeps its event loop busy" in failure_text(ManualRun(sagas, impatient))


def test_self_scheduling_callback_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "MAX_CALLBACKS", 1000)

    @sagas.saga
    async def restless() -> None:
        def again() -> None:
            asyncio.get_running_loop().call_soon(again)

        again()
        await work("a")

    assert "restless() keeps its event loop busy" in failure_text(ManualRun(sagas, restless))


def test_unawaited_step_task_delays_completion(caplog: pytest.LogCaptureFixture) -> None:
    @sagas.saga
    async def hasty() -> str:
        hasty_task = asyncio.create_task(work("later"))
        await asyncio.sleep(0)
        return f"not awaited: {not hasty_task.done()}"

    played = ManualRun(sagas, hasty)
    assert played.asked == ["work(later)"]
    assert played.outcome is None
    assert "hasty() returned without awaiting work:" in caplog.text
    played.result("work", "done")
    assert played.outcome == FunctionReturned(b'"not awaited: True"')


def test_unretrieved_step_failure_fails_saga() -> None:
    @sagas.saga
    async def hasty() -> None:
        tasks = [asyncio.create_task(work(name)) for name in "ab"]
        await tasks[1]

    played = ManualRun(sagas, hasty)
    played.failed("work", "OSError", "burnt down")
    played.result("work", "b")
    assert failure_text(played) == "OSError: burnt down"


def test_failed_callback_fails_saga() -> None:
    @sagas.saga
    async def backwards() -> None:
        task = asyncio.create_task(work("a"))
        task.add_done_callback(lambda _: [][0])
        await task

    played = ManualRun(sagas, backwards)
    played.result("work", "a")
    assert failure_text(played).startswith("IndexError")


def test_system_exit_ends_only_the_saga() -> None:
    @sagas.saga
    async def leaving() -> None:
        raise SystemExit("enough")

    assert failure_text(ManualRun(sagas, leaving)) == "SystemExit: enough"


def test_cancelled_error_fails_saga() -> None:
    @sagas.saga
    async def giving_up() -> None:
        raise asyncio.CancelledError

    assert failure_text(ManualRun(sagas, giving_up)) == "CancelledError: "


def test_result_must_match_annotation() -> None:
    @sagas.saga
    async def careless() -> int:
        return "one"  # type: ignore[return-value]

    assert "the result of careless(), a str ('one')" in failure_text(ManualRun(sagas, careless))


def test_dropped_runner_unwinds_tasks_silently() -> None:
    events: list[str] = []

    @sagas.saga
    async def busy() -> None:
        async def patient() -> None:
            try:
                await work("a")
            except Exception:
                events.append("an exception")
            finally:
                events.append("finally")
                await work("b")

        async with asyncio.timeout(5), asyncio.TaskGroup() as group:
            group.create_task(patient())
            group.create_task(asyncio.sleep(3))  # timing: a saga timer, which never fires
            group.create_task(asyncio.Event().wait())
            await asyncio.gather(patient(), patient())

    played = ManualRun(sagas, busy)
    played.run.drop()
    assert events == ["finally"] * 3
    assert not asyncio.all_tasks(played.run)
    run = weakref.ref(played.run)
    del played
    gc.collect()
    assert run() is None


def test_finished_runner_is_freed_without_gc() -> None:
    @sagas.saga
    async def short() -> None:
        async with asyncio.timeout(5):
            await asyncio.gather(work("a"), work("b"))

    gc.collect()
    gc.disable()
    try:
        played = ManualRun(sagas, short)
        played.result("work", "a")
        played.result("work", "b")
        assert played.outcome == FunctionReturned(b"null")
        run = weakref.ref(played.run)
        del played
        assert run() is None
    finally:
        gc.enable()


async def test_runner_works_inside_another_event_loop() -> None:
    closed: list[str] = []

    async def pages() -> AsyncIterator[str]:
        try:
            for name in "abc":
                yield await work(name)
        finally:
            closed.append("here")

    @sagas.saga
    async def reading() -> str:
        async for page in pages():
            return page
        return "nothing"

    outer, task = asyncio.get_running_loop(), asyncio.current_task()
    played = ManualRun(sagas, reading)
    assert (asyncio.get_running_loop(), asyncio.current_task()) == (outer, task)
    played.result("work", "first")
    assert played.outcome == FunctionReturned(b'"first"')
    assert closed == ["here"], "the other loop does not end this one's generators"
    await asyncio.sleep(0)


def test_sync_function_runs_steps_sequentially() -> None:
    threads: list[threading.Thread] = []

    @sagas.saga
    def plain(name: str) -> str:
        threads.append(threading.current_thread())
        first = ordinary(name)
        sagas.sleep(60)
        try:
            work("b")
        except TransactionError as failed:
            return f"{first}, {failed}, {sagas.now():%M:%S}"
        return first

    played = ManualRun(sagas, plain, "a")
    assert played.asked == ["ordinary(a)"]
    assert played.result("ordinary", "a") == ["sleep(60)"]
    assert played.wake(60) == ["work(b)"]
    played.failed("work")
    assert played.outcome == FunctionReturned(b'"a, OSError: gone, 14:20"')
    threads[0].join(10)
    assert not threads[0].is_alive()


def test_dropped_sync_function_ends_its_thread() -> None:
    threads: list[threading.Thread] = []

    @sagas.saga
    def plain() -> None:
        threads.append(threading.current_thread())
        try:
            ordinary("a")
        finally:
            ordinary("b")

    played = ManualRun(sagas, plain)
    played.run.drop()
    threads[0].join(10)
    assert not threads[0].is_alive()


def test_sync_function_cannot_run_event_loop() -> None:
    @sagas.saga
    def plain() -> None:
        never = to_thread()
        try:
            asyncio.run(never)
        finally:
            never.close()

    message = failure_text(ManualRun(sagas, plain))
    assert "cannot be called from a running event loop" in message


def test_thousands_of_runners_coexist() -> None:
    @sagas.saga
    async def short(name: str) -> str:
        async with asyncio.timeout(5):
            return await work(name)

    running = [ManualRun(sagas, short, str(number), run=str(number)) for number in range(3000)]
    for number, played in enumerate(running):
        played.result("work", str(number))
    assert [played.outcome for played in running] == [
        FunctionReturned(f'"{number}"'.encode()) for number in range(3000)
    ]


def test_step_call_requires_saga() -> None:
    with pytest.raises(TransactionError, match="no saga is running here"):
        work("a")


def test_now_requires_saga_function() -> None:
    with pytest.raises(
        TransactionError, match=r"sagas.now\(\) is only available in a saga function"
    ):
        sagas.now()


def test_saga_loop_is_not_current_outside_runner() -> None:
    assert not isinstance(asyncio._get_running_loop(), FunctionRunner)


@pytest.mark.parametrize("face", ["asynchronous", "blocking"])
async def test_transaction_outside_step_is_rejected(face: str) -> None:
    stock = Memory("stock")
    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:

        @coordinator.transactional
        async def sell() -> None:
            await stock.put("sold", 1)

        @coordinator.transactional
        def sell_blocking() -> None:
            stock.blocking.put("sold", 1)

        @sagas.saga
        async def direct() -> None:
            await sell()

        @sagas.saga
        def direct_blocking() -> None:
            sell_blocking()

        message = failure_text(
            ManualRun(sagas, direct if face == "asynchronous" else direct_blocking)
        )
        assert "uses a transaction outside of a step" in message
        assert stock.committed == {}
