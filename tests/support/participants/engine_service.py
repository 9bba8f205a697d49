"""A service with one SQLAlchemy engine, for tests that run the same code on every driver."""

from __future__ import annotations

import asyncio

from sqlalchemy import text
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import Coordinator


class EngineService:
    """Runs synchronous bodies in a transaction; for an asynchronous engine, in a greenlet.

    `given` is the application's engine, `engine` its synchronous form, and `stock` the participant.
    """

    def __init__(self, engine, stock):
        self.given = engine
        self.is_async = engine.dialect.is_async
        self.engine = engine.sync_engine if self.is_async else engine
        self.stock = stock
        self.coordinator = Coordinator("memory:", cluster="shop", participants=[stock])

    async def run(self, body, **options):
        async def spawn():
            return await greenlet_spawn(body)

        transactional = self.coordinator.transactional(**options)
        if self.is_async:
            return await transactional(spawn)()
        return await asyncio.to_thread(transactional(body))

    def session(self):
        if self.is_async:
            return await_only(self.stock.session()).sync_session
        return self.stock.blocking.session()

    async def execute(self, statement):
        """Run a statement in a transaction of its own, and return its first value."""

        def body():
            result = self.session().execute(text(statement))
            return result.scalar() if result.returns_rows else None

        return await self.run(body)
