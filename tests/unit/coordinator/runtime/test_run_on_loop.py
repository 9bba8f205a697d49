"""What a thread receives from a coroutine that it runs on an event loop, and when."""

from __future__ import annotations

import asyncio
import gc
import inspect
import socket
import threading
import weakref
from concurrent.futures import CancelledError
from contextlib import suppress
from contextvars import ContextVar

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.runtime.loop_thread import LoopThread
from syncpoint.participants.memory import Memory
from tests.support.waiting import PATIENCE

TASK_FACTORIES = dict.fromkeys([None, getattr(asyncio, "eager_task_factory", None)])
variable = ContextVar("variable", default="unset")


class Failure(Exception):
    pass


@pytest.fixture(params=TASK_FACTORIES)
def there(request):
    loop_thread = LoopThread("there")
    loop_thread.loop.set_task_factory(request.param)
    yield loop_thread
    loop_thread.stop()


def test_coroutine_runs_in_copy_of_context(there):
    async def replace():
        return variable.set("loop").old_value

    token = variable.set("caller")
    assert there.run(replace()) == "caller"
    assert variable.get() == "caller"
    variable.reset(token)


def test_caller_resumes_without_another_iteration(there):
    resumed = threading.Event()
    seen = []

    async def block_next_iteration():
        there.loop.call_soon(lambda: seen.append(resumed.wait(PATIENCE)))

    there.run(block_next_iteration())
    resumed.set()
    there.run(asyncio.sleep(0))
    assert seen == [True]


def test_error_is_freed_without_cycle_collector(there):
    async def fail():
        raise Failure

    gc.disable()
    try:
        try:
            there.run(fail())
        except Failure as error:
            reference = weakref.ref(error)
        there.run(asyncio.sleep(0))
        assert reference() is None
    finally:
        gc.enable()


def test_cancellation_before_first_step_reaches_caller(there):
    def create_cancelled(loop, coroutine, **options):
        task = asyncio.Task(coroutine, loop=loop)
        task.cancel()
        return task

    there.loop.set_task_factory(create_cancelled)
    work = asyncio.sleep(0)
    with pytest.raises(CancelledError):
        there.run(work)
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED


def test_error_of_task_factory_reaches_caller(there):
    def reject(loop, coroutine, **options):
        coroutine.close()
        raise Failure

    there.loop.set_task_factory(reject)
    with pytest.raises(Failure):
        there.run(asyncio.sleep(0))


@pytest.mark.parametrize("fails", [False, True])
async def test_transaction_is_counted_before_caller_resumes(fails):
    stock = Memory("stock")
    async with Coordinator("memory:", cluster="shop", participants=[stock]) as shop:
        with suppress(Failure):
            async with shop.transaction():
                await stock.put("a", 1)
                if fails:
                    raise Failure
        assert sum(shop._require_engine().stats.ended.values()) == 1
        assert not shop._require_engine().drivers


def test_stop_lets_cancelled_task_release_its_socket(monkeypatch):
    monkeypatch.setattr("syncpoint.coordinator.runtime.loop_thread.CLEANUP_SECONDS", PATIENCE)
    own, peer = socket.socketpair()
    connected = asyncio.Event()

    async def connect():
        _, writer = await asyncio.open_connection(sock=own)
        try:
            connected.set()
            await asyncio.Event().wait()
        finally:
            for _ in range(1000):  # as when a cancellation passes through other tasks
                await asyncio.sleep(0)
            writer.transport.abort()

    async def start():
        task = asyncio.create_task(connect())
        await connected.wait()
        return task

    with own, peer:
        loop_thread = LoopThread("there")
        loop_thread.loop.call_soon_threadsafe(loop_thread.run(start()).cancel)
        loop_thread.stop()
        assert own.fileno() == -1
