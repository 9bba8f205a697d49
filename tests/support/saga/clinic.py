"""A service with private payloads on a SQLite log, and the values that the log stores."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing

import pytest

from syncpoint import (
    Coordinator,
    Sagas,
    Settings,
)
from tests.support.saga.activity import until_doing


class Declined(Exception):
    pass


class Clinic:
    """A service whose payloads all contain the word "private"."""

    def __init__(self, directory, codec=None):
        self.coordinator = coordinator = Coordinator(
            f"sqlite:///{directory}/log.db",
            cluster="clinic",
            settings=Settings(sweep_interval=0.02),
            payload_codec=codec,
        )
        self.sagas = sagas = Sagas(coordinator, service="clinic")
        self.calls = []

        @sagas.step(transactional=True, harmless=True)
        async def examine(patient: str) -> str:
            self.calls.append("examine")
            return f"private diagnosis of {patient}"

        @sagas.step(harmless=True, errors=(Declined,))
        async def bill(patient: str) -> None:
            raise Declined("private reason")

        @sagas.saga
        async def treat(patient: str) -> str:
            diagnosis = await examine(patient)
            with pytest.raises(Declined, match="private reason"):
                await bill(patient)
            sagas.progress("private progress")
            return f"{diagnosis}, {await sagas.event('consent', str)}"

        @coordinator.transactional(idempotency_key=lambda key, **_: key, record_result=True)
        async def admit(key: str, *, patient: str) -> str:
            self.calls.append("admit")
            await treat.with_id(key).start(patient)
            return f"private bed of {patient}"

        self.treat, self.admit = treat, admit

    async def start(self):
        async with self.coordinator:
            handle = await self.treat.with_id("t1").start("private Ann")
            await until_doing(handle, "consent")

    async def finish(self):
        async with self.coordinator, asyncio.timeout(30):
            await self.sagas.send("t1", "consent", "private yes")
            return await self.sagas.handle("t1").result()


RESULT = "private diagnosis of private Ann, private yes"


def stored_values(directory):
    with closing(sqlite3.connect(directory / "log.db")) as db:
        tables = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        rows = [row for (table,) in tables for row in db.execute(f'SELECT * FROM "{table}"')]
    return [value for row in rows for value in row if isinstance(value, bytes | str)]
