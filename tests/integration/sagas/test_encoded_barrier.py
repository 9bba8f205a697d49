"""Step results in barrier rows go through the payload codec."""

from __future__ import annotations

import asyncio

import pytest
from psycopg import AsyncConnection

from syncpoint import Coordinator, Sagas, StepFailed
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE


async def test_barrier_result_is_encoded_and_read_back(database):
    accounts = PostgreSQL("accounts", database)
    options = {"participants": [accounts], "payload_codec": aes_codec(OLD_KEY)}
    coordinator = Coordinator("memory:", cluster="clinic", **options)
    sagas = Sagas(coordinator)
    effects = []

    async def work(name):
        async with await AsyncConnection.connect(database) as db, sagas.barrier(db) as row:
            effects.append(name)
            row.result(f"private {name}")
        raise RuntimeError("failure after the commit")

    @sagas.step(barrier=accounts, harmless=True, attempts=2, backoff=0.01)
    async def retried() -> str:
        return await work("retried")

    @sagas.step(barrier=accounts, attempts=1, exhausted="compensate")
    async def closed() -> str:
        return await work("closed")

    @closed.compensation
    async def undo(result: str) -> None:
        async with await AsyncConnection.connect(database) as db, sagas.barrier(db):
            effects.append(f"undo {result}")

    @sagas.saga
    async def treat() -> str:
        with pytest.raises(StepFailed):
            await closed()
        return await retried()

    async with coordinator, asyncio.timeout(PATIENCE):
        await accounts.barriers.create()
        assert await treat() == "private retried"
    assert effects == ["closed", "undo private closed", "retried"]
    rows = query(database, "SELECT result FROM syncpoint_barrier WHERE operation = 'step'")
    assert len(rows) == 2 and "private" not in repr(rows)
