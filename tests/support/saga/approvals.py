"""Sagas that wait inside blocks which reset a context variable."""

from __future__ import annotations

import asyncio
import gc
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar

import msgspec

from syncpoint import Coordinator, Sagas
from syncpoint.testing import FAST_SETTINGS

span = ContextVar("span")


class Approvals:
    """Sagas that wait inside a block which resets a variable, as an OpenTelemetry span does."""

    def __init__(self):
        settings = msgspec.structs.replace(FAST_SETTINGS, saga_threads=1)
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
