"""Writes through objects that are passed to `enlist`, on engines without `auto_enlist`."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import psycopg
from sqlalchemy import NullPool, create_engine, insert
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.integration.tasks.shop import INSERT, Note

KINDS = ("enlisted session", "enlisted object", "enlisted connection")


class EnlistedWrites:
    """Each method enlists a new object, and returns a map from its kind to its write function."""

    def __init__(self, participant, url, driver, stack):
        self._participant = participant
        self._url = url
        self._stack = stack
        self._engine = create_async_engine(url.replace("://", f"+{driver}://"), poolclass=NullPool)
        self._sync_engine = create_engine(url.replace("://", "+psycopg://"), poolclass=NullPool)

    async def enlist(self, kind):
        if kind == "driver":
            target = await psycopg.AsyncConnection.connect(self._url, autocommit=True)
        elif kind == "enlisted connection":
            target = await self._engine.connect()
        else:
            target = AsyncSession(self._engine)
        self._stack.push_async_callback(target.close)
        await self._participant.enlist(target, flush_on_commit=kind != "driver")
        return {kind: partial(_write_async, target, kind)}

    def enlist_blocking(self, kind):
        engine = self._sync_engine
        target = engine.connect() if kind == "enlisted connection" else Session(engine)
        self._stack.callback(target.close)
        self._participant.blocking.enlist(target, flush_on_commit=True)
        return {kind: partial(_write, target, kind)}


async def _write_async(target, kind, text):
    if kind == "driver":
        await target.execute(INSERT, (text,))
    elif kind == "enlisted object":
        async with target.begin():
            target.add(Note(text=text))
    else:
        await target.run_sync(_write, kind, text)


def _write(target, kind, text):
    if kind == "enlisted object":
        target.add(Note(text=text))
    else:
        target.execute(insert(Note).values(text=text))
    target.commit()


@asynccontextmanager
async def open_enlisted(participant, url, driver):
    """Yield `EnlistedWrites`, and close its objects afterwards."""
    async with AsyncExitStack() as stack:
        yield EnlistedWrites(participant, url, driver, stack)
