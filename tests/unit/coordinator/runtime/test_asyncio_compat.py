"""Contract of asyncio's private names, on asyncio's event loop and on uvloop."""

from __future__ import annotations

import asyncio
import gc
import platform
import re

import pytest
import uvloop

from syncpoint import ConfigurationError, Coordinator, Sagas
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.saga.replay.loop import DeterministicLoop, verify_asyncio


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


def test_running_loop_is_none_outside_a_loop(run):
    running_loop = asyncio_compat.running_loop

    async def check():
        assert running_loop() is asyncio.get_running_loop()
        assert await asyncio.to_thread(running_loop) is None

    assert running_loop() is None
    run(check())


def test_nested_loop_runs_its_tasks_and_restores_the_outer_task(run):
    async def describe():
        return asyncio.get_running_loop(), asyncio.current_task()

    async def check():
        before = await describe()
        inner = DeterministicLoop("inner", 0)
        task = inner.create_task(describe())
        inner.run_until_blocked()
        assert task.result() == (inner, task)
        assert await describe() == before
        verify_asyncio.__wrapped__()
        await asyncio.sleep(0)
        assert await describe() == before

    run(check())


def test_cancelled_timer_is_reported_to_the_loop():
    loop = DeterministicLoop("timers", 0)
    timer = loop.call_later(60, print)
    assert loop.has_timers
    timer.cancel()
    assert not loop.has_timers


def test_unretrieved_exception_is_detected_and_can_be_suppressed(run):
    async def fail():
        raise ValueError

    async def check():
        logged = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        retrieved, suppressed = asyncio.create_task(fail()), asyncio.create_task(fail())
        await asyncio.wait([retrieved, suppressed])
        retrieved.exception()
        assert not asyncio_compat.has_unretrieved_exception(retrieved)
        assert asyncio_compat.has_unretrieved_exception(suppressed)
        asyncio_compat.suppress_unretrieved_exception(suppressed)
        del suppressed
        gc.collect(0)
        assert logged == []

    run(check())


CHANGES = {
    "_set_running_loop": lambda patch: patch.delattr(asyncio, "_set_running_loop"),
    "_enter_task": lambda patch: patch.delattr(asyncio.tasks, "_enter_task"),
    "_leave_task": lambda patch: patch.delattr(asyncio.tasks, "_leave_task"),
    "_set_result_unless_cancelled": lambda patch: patch.setattr(asyncio, "futures", object),
    "_run": lambda patch: patch.setattr(asyncio, "Handle", object),
    "_log_traceback": lambda patch: patch.setattr(asyncio, "Task", object),
    "_timer_handle_cancelled": lambda patch: patch.delattr(
        asyncio.AbstractEventLoop, "_timer_handle_cancelled"
    ),
    "as_completed": lambda patch: patch.setattr(asyncio_compat, "_ARGUMENT", "renamed"),
    "creates tasks": lambda patch: patch.setattr(asyncio_compat, "_AS_COMPLETED", None),
}


@pytest.mark.parametrize("name", CHANGES)
def test_missing_name_is_reported_when_sagas_open(run, name):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="shop")

    @sagas.saga
    async def order() -> None:
        pass

    async def check():
        message = rf"Python {re.escape(platform.python_version())} .*{name}.* Fix: "
        with pytest.MonkeyPatch.context() as patch:
            CHANGES[name](patch)
            with pytest.raises(ConfigurationError, match=message):
                async with coordinator:
                    pass

    verify_asyncio.cache_clear()
    run(check())
