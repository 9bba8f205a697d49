"""Listeners of futures, which run without an event loop iteration where the producer allows it."""

from __future__ import annotations

import asyncio
from contextvars import Context, ContextVar

from syncpoint.coordinator.runtime.scheduling import NotifyingFuture, add_listener
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

caller: ContextVar[str] = ContextVar("caller", default="")


async def test_listener_runs_once_at_notification_in_its_own_context() -> None:
    future, seen = NotifyingFuture(), []
    caller.set("transfer")
    add_listener(future, lambda done: seen.append((done.result(), caller.get())))
    future.set_result(7)
    Context().run(future.notify_listeners)
    future.notify_listeners()
    assert seen == [(7, "transfer")]


async def test_listener_added_after_notification_still_runs() -> None:
    future, called = NotifyingFuture(), asyncio.Event()
    future.set_result(None)
    future.notify_listeners()
    add_listener(future, lambda _: called.set())
    await asyncio.wait_for(called.wait(), 60)


async def test_listener_that_raises_is_reported_and_the_next_one_runs() -> None:
    future, error, seen = NotifyingFuture(), ValueError("failed"), list[object]()
    add_listener(future, lambda done: done.result())
    add_listener(future, seen.append)
    future.set_exception(error)
    loop = asyncio.get_running_loop()
    handler = loop.get_exception_handler()
    loop.set_exception_handler(lambda _, report: seen.append(report["exception"]))
    future.notify_listeners()
    loop.set_exception_handler(handler)
    assert seen == [error, future]
