"""A suspended saga function is closed in the context in which it ran."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar

import msgspec
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint.testing import QUICK
from tests.support.saga.ordering import until

span = ContextVar("span")


class Approvals:
    """Sagas that wait inside a block which resets a variable, as an OpenTelemetry span does."""

    def __init__(self):
        settings = msgspec.structs.replace(QUICK, saga_threads=1)
        self.coordinator = Coordinator("memory:", cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator)
        self.entered, self.reset = [], []

        @contextmanager
        def block(name):
            token = span.set(name)
            self.entered.append(name)
            try:
                yield
            finally:
                span.reset(token)  # raises ValueError in any other context
                self.reset.append(name)

        @asynccontextmanager
        async def async_block(name):
            with block(name):
                yield

        async def pages():
            with block("generator"):
                yield 1

        async def branch():
            async with async_block("task"):
                async for _ in pages():
                    await asyncio.sleep(3600)

        @sagas.saga
        async def approve() -> None:
            with block("function"):
                await asyncio.gather(branch(), sagas.event("approved"))

        @sagas.saga
        def approve_in_thread(name: str) -> None:
            with block(name):
                sagas.blocking.event("approved")

        self.approve, self.approve_in_thread = approve, approve_in_thread


BLOCKS = ["function", "generator", "task"]


async def test_saga_function_is_closed_in_its_context_at_shutdown():
    service = Approvals()
    async with service.coordinator:
        await service.approve.start()
        assert service.reset == []
    assert sorted(service.reset) == BLOCKS


async def test_saga_function_is_closed_in_its_context_when_cancelled():
    service = Approvals()
    async with service.coordinator:
        handle = await service.approve.start()
        await handle.cancel("not needed")
        with pytest.raises(SagaCompensated):
            await handle.result()
        await until(lambda: len(service.reset) == len(BLOCKS))
    assert sorted(service.reset) == BLOCKS


def test_sync_saga_function_is_closed_in_its_context_when_evicted():
    service = Approvals()
    with service.coordinator.blocking:
        service.approve_in_thread.start("first")
        service.approve_in_thread.start("second")
        assert service.reset == ["first"]
    assert service.reset == ["first", "second"]


def abandon_saga():
    """Leave a saga waiting in a coordinator that is never closed, and collect garbage."""
    service = Approvals()

    async def start():
        await service.coordinator.__aenter__()
        await service.approve.start()

    asyncio.run(start())
    reset = service.reset
    service = None
    gc.collect()
    return reset


@pytest.mark.parametrize(
    "ending",
    [
        "reset = abandon_saga()",
        "reset = abandon_saga(); service = Approvals(); service.coordinator.blocking.__enter__()\n"
        "assert len(reset) == 3",
    ],
    ids=["exit", "next coordinator"],
)
def test_abandoned_saga_function_is_closed_in_its_context(ending):
    program = (
        "import atexit\n"
        "atexit.register(lambda: print(*sorted(reset)))\n"
        f"from tests.unit.saga.replay.test_closing_context import Approvals, abandon_saga\n{ending}"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.split() == BLOCKS
