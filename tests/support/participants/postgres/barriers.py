"""A saga step that withdraws from an account behind a barrier."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from syncpoint.coordinator.barrier import BarrierRow, OperationAlreadyFinished
from syncpoint.coordinator.model import RunId
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.sql.barrier_table import TABLE
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import query

SECONDS = 30.0
EARLIER, LATER, LATEST = (RunId(f"0199f3c2-7a1{n}-7cc2-98a4-6c1c2f5d8a11") for n in range(3))
ROW = BarrierRow(EARLIER, "book 'now' (é) 1", "step")
UNDO = BarrierRow(EARLIER, ROW.step, "compensation")


@pytest.fixture
async def accounts(database: str) -> AsyncIterator[PostgreSQL]:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    participant = PostgreSQL("accounts", database, pool_size=3)
    await participant.open(binding())
    assert await participant.barriers.create()
    yield participant
    await participant.close()


BarrierBlock = Callable[[Any], Any]


@asynccontextmanager
async def connected(url: str, **options: Any) -> AsyncIterator[psycopg.AsyncConnection[Any]]:
    async with await psycopg.AsyncConnection.connect(url, **options) as connection:
        yield connection


async def take(accounts: PostgreSQL, url: str, row: BarrierRow = ROW, amount: int = 1) -> bytes:
    """Run a step that withdraws from alice once, and return its stored result."""
    barrier = await accounts.barriers.barrier(row, timeout=SECONDS)
    async with connected(url) as connection:
        try:
            async with barrier(connection) as effect:
                await connection.execute(TAKE, (amount,))
                effect.result(b"took %d" % amount)
        except OperationAlreadyFinished as finished:
            return finished.result or b"closed"
    return b"took %d" % amount


TAKE = "UPDATE account SET balance = balance - %s WHERE id = 'alice'"


def balance(url: str) -> object:
    return query(url, "SELECT balance FROM account WHERE id = 'alice'")[0][0]


ORM_TAKE = text("UPDATE account SET balance = balance - 1 WHERE id = 'alice'")
