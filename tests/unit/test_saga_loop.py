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
from syncpoint.saga.core.commands import FunctionRaised, FunctionReturned
from syncpoint.saga.replay import loop
from syncpoint.saga.replay.runner import FunctionRunner
from tests.support.saga_runs import Played, definitions

sagas = definitions()


@sagas.step(harmless=True)
async def work(what: str) -> str:
    return what


@sagas.step(harmless=True)
def ordinary(what: str) -> str:
    return what


def cause(played: Played) -> str:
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
def test_what_reaches_outside_belongs_in_a_step(
    reach_out: Callable[[], Coroutine[Any, Any, None]],
) -> None:
    @sagas.saga
    async def curious() -> None:
        await reach_out()

    message = cause(Played(sagas, curious))
    assert message.startswith("ConfigurationError: curious() called ")
    assert "this belongs in a step" in message


def test_who_waits_for_nothing_is_told() -> None:
    @sagas.saga
    async def forgetful() -> None:
        await asyncio.Event().wait()

    assert "forgetful() waits for something that can never happen" in cause(
        Played(sagas, forgetful)
    )


def test_who_never_waits_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "MAX_CALLBACKS", 1000)

    @sagas.saga
    async def impatient() -> None:
        while True:
            await asyncio.sleep(0)

    assert "impatient() keeps its event loop busy" in cause(Played(sagas, impatient))


def test_a_callback_that_calls_itself_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "MAX_CALLBACKS", 1000)

    @sagas.saga
    async def restless() -> None:
        def again() -> None:
            asyncio.get_running_loop().call_soon(again)

        again()
        await work("a")

    assert "restless() keeps its event loop busy" in cause(Played(sagas, restless))


def test_a_step_that_is_not_awaited_is_waited_for(caplog: pytest.LogCaptureFixture) -> None:
    @sagas.saga
    async def hasty() -> str:
        hasty_task = asyncio.create_task(work("later"))
        await asyncio.sleep(0)
        return f"not awaited: {not hasty_task.done()}"

    played = Played(sagas, hasty)
    assert played.asked == ["work(later)"]
    assert played.outcome is None
    assert "hasty() returned without awaiting work:" in caplog.text
    played.result("work", "done")
    assert played.outcome == FunctionReturned(b'"not awaited: True"')


def test_a_failure_that_nobody_looked_at_fails_the_saga() -> None:
    @sagas.saga
    async def hasty() -> None:
        tasks = [asyncio.create_task(work(name)) for name in "ab"]
        await tasks[1]

    played = Played(sagas, hasty)
    played.failed("work", "OSError", "burnt down")
    played.result("work", "b")
    assert cause(played) == "OSError: burnt down"


def test_a_failed_callback_fails_the_saga() -> None:
    @sagas.saga
    async def backwards() -> None:
        task = asyncio.create_task(work("a"))
        task.add_done_callback(lambda _: [][0])
        await task

    played = Played(sagas, backwards)
    played.result("work", "a")
    assert cause(played).startswith("IndexError")


def test_leaving_the_program_ends_only_the_saga() -> None:
    @sagas.saga
    async def leaving() -> None:
        raise SystemExit("enough")

    assert cause(Played(sagas, leaving)) == "SystemExit: enough"


def test_a_saga_that_cancels_itself_has_failed() -> None:
    @sagas.saga
    async def giving_up() -> None:
        raise asyncio.CancelledError

    assert cause(Played(sagas, giving_up)) == "CancelledError: "


def test_what_is_returned_fits_the_annotation() -> None:
    @sagas.saga
    async def careless() -> int:
        return "one"  # type: ignore[return-value]

    assert "the result of careless(), a str ('one')" in cause(Played(sagas, careless))


def test_a_dropped_run_leaves_quietly() -> None:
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
            group.create_task(asyncio.sleep(3))
            group.create_task(asyncio.Event().wait())
            await asyncio.gather(patient(), patient())

    played = Played(sagas, busy)
    played.run.drop()
    assert events == ["finally"] * 3
    assert not asyncio.all_tasks(played.run)
    run = weakref.ref(played.run)
    del played
    gc.collect()
    assert run() is None


def test_a_finished_run_is_gone_without_the_collector() -> None:
    @sagas.saga
    async def short() -> None:
        async with asyncio.timeout(5):
            await asyncio.gather(work("a"), work("b"))

    gc.collect()
    gc.disable()
    try:
        played = Played(sagas, short)
        played.result("work", "a")
        played.result("work", "b")
        assert played.outcome == FunctionReturned(b"null")
        run = weakref.ref(played.run)
        del played
        assert run() is None
    finally:
        gc.enable()


async def test_it_runs_on_a_thread_that_runs_another_loop() -> None:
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
    played = Played(sagas, reading)
    assert (asyncio.get_running_loop(), asyncio.current_task()) == (outer, task)
    played.result("work", "first")
    assert played.outcome == FunctionReturned(b'"first"')
    assert closed == ["here"], "the other loop does not end this one's generators"
    await asyncio.sleep(0)


def test_an_ordinary_function_does_one_step_at_a_time() -> None:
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

    played = Played(sagas, plain, "a")
    assert played.asked == ["ordinary(a)"]
    assert played.result("ordinary", "a") == ["sleep(60)"]
    assert played.wake(60) == ["work(b)"]
    played.failed("work")
    assert played.outcome == FunctionReturned(b'"a, OSError: gone, 14:20"')
    threads[0].join(10)
    assert not threads[0].is_alive()


def test_a_dropped_ordinary_function_ends_its_thread() -> None:
    threads: list[threading.Thread] = []

    @sagas.saga
    def plain() -> None:
        threads.append(threading.current_thread())
        try:
            ordinary("a")
        finally:
            ordinary("b")

    played = Played(sagas, plain)
    played.run.drop()
    threads[0].join(10)
    assert not threads[0].is_alive()


def test_an_ordinary_function_reaches_nothing_either() -> None:
    @sagas.saga
    def plain() -> None:
        never = to_thread()
        try:
            asyncio.run(never)
        finally:
            never.close()

    message = cause(Played(sagas, plain))
    assert "cannot be called from a running event loop" in message


def test_thousands_run_at_a_time() -> None:
    @sagas.saga
    async def short(name: str) -> str:
        async with asyncio.timeout(5):
            return await work(name)

    running = [Played(sagas, short, str(number), run=str(number)) for number in range(3000)]
    for number, played in enumerate(running):
        played.result("work", str(number))
    assert [played.outcome for played in running] == [
        FunctionReturned(f'"{number}"'.encode()) for number in range(3000)
    ]


def test_a_step_needs_a_saga() -> None:
    with pytest.raises(TransactionError, match="no saga is running here"):
        work("a")


def test_what_a_function_may_ask_is_not_for_others() -> None:
    with pytest.raises(
        TransactionError, match=r"sagas.now\(\) is only available in a saga function"
    ):
        sagas.now()


def test_the_loop_is_never_current_outside() -> None:
    assert not isinstance(asyncio._get_running_loop(), FunctionRunner)


@pytest.mark.parametrize("face", ["asynchronous", "blocking"])
async def test_a_transaction_belongs_in_a_step(face: str) -> None:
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

        message = cause(Played(sagas, direct if face == "asynchronous" else direct_blocking))
        assert "uses a transaction outside of a step" in message
        assert stock.committed == {}
