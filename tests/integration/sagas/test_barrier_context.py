"""A step behind a barrier and its compensation see the saga's context variables."""

from __future__ import annotations

from contextvars import ContextVar

import psycopg
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint.postgres import PostgreSQL


async def test_barrier_step_and_compensation_see_declared_variable(database, tmp_path):
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator(
        f"sqlite:///{tmp_path}/log.db", cluster="shop", participants=[accounts]
    )
    sagas, seen = Sagas(coordinator), []
    tenant = sagas.context_variable(ContextVar("tenant", default="public"), str)

    @sagas.step(barrier=accounts)
    async def book() -> None:
        connection = await psycopg.AsyncConnection.connect(database)
        async with connection, sagas.barrier(connection):
            seen.append(tenant.get())

    @book.compensation
    def cancel(result: None) -> None:
        with psycopg.connect(database) as connection, sagas.barrier(connection):
            seen.append(tenant.get())

    @sagas.saga(errors=(ValueError,))
    async def order() -> None:
        await book()
        raise ValueError("declined")

    async with coordinator:
        await accounts.barriers.create()
        tenant.set("acme")
        with pytest.raises(SagaCompensated):
            await order()
    assert seen == ["acme", "acme"]
