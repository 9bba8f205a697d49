"""Tests of two services in one process, which share a log and a secret.

`assert_atomic` checks only the participants of the coordinator that it is given. So it gets a third
coordinator, which has the databases of both services under the same names.
"""

# ruff: noqa: E402 (the services read the environment when they are imported)
from __future__ import annotations

import asyncio
import os
import socket

listener = socket.create_server(("127.0.0.1", 0))  # on a free port
os.environ["PAYMENTS"] = f"http://127.0.0.1:{listener.getsockname()[1]}"
os.environ["SHOP_SECRET"] = "only for these tests"
os.environ["SYNCPOINT_LOG"] = "memory:services"

import httpx
import orders
import payments
import pytest
import uvicorn

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import assert_atomic, crash_at, rolled_back, stand_in

databases = [
    PostgreSQL("orders", os.environ["ACCOUNTS_URL"]),
    PostgreSQL("payments", os.environ["LEDGER_URL"]),
]
everything = Coordinator("memory:services", cluster="shop", participants=databases)


@pytest.fixture
async def services(committed):  # which cleans the tables
    server = uvicorn.Server(uvicorn.Config(payments.app, lifespan="off"))
    async with payments.coordinator, orders.coordinator:
        serving = asyncio.create_task(server.serve(sockets=[listener.dup()]))
        while not server.started:
            await asyncio.sleep(0.01)
        yield
        await assert_atomic(everything)
        server.should_exit = True
        await serving


async def booked():
    async with payments.coordinator.transaction():
        conn = await payments.ledger.connection()
        return await (await conn.execute("SELECT account, amount FROM entry")).fetchall()


async def test_order_is_paid(services):
    await orders.place("alice", 30)
    assert await booked() == [("alice", 30)]


async def test_refused_payment_leaves_nothing(services):
    with pytest.raises(httpx.HTTPStatusError, match="402"):
        await orders.place("alice", 60)
    assert await booked() == []


async def test_crash_of_the_caller(services):
    async with crash_at(orders.coordinator, "decide:after"):
        await orders.place("alice", 30)
    await assert_atomic(everything)
    assert await booked() == [("alice", 30)]


async def test_called_function_alone(services):
    async with rolled_back(payments.coordinator):
        await payments.book("alice", 30)  # it joins, as it joins a caller's transaction


async def test_order_pays_at_commit(committed):
    async with orders.coordinator:
        with stand_in(orders.coordinator) as service:
            service.respond("POST", "/payments", 201, json={"id": 7})
            await orders.place("alice", 30)
    [call] = service.calls
    assert (call.path, call.outcome) == ("/payments", "committed")
