"""Fixtures for docs/guides/testing.md. Run `pytest` in this directory.

The tests need two databases of their own, in ACCOUNTS_URL and LEDGER_URL: they drop and recreate
the tables `account` and `entry`. Set SYNCPOINT_LOG to the same URL as ACCOUNTS_URL.
"""

from __future__ import annotations

import os

import psycopg
import pytest
import shop

from syncpoint.testing import assert_atomic, rolled_back, rolled_back_blocking

pytest_plugins = ["syncpoint.testing.fixtures"]


@pytest.fixture
def syncpoint_app():
    return shop.coordinator


@pytest.fixture(scope="session", autouse=True)
def tables():
    with psycopg.connect(os.environ["ACCOUNTS_URL"]) as conn:
        conn.execute("DROP TABLE IF EXISTS account")
        conn.execute("CREATE TABLE account (id text PRIMARY KEY, balance integer)")
        conn.execute("INSERT INTO account VALUES ('alice', 100)")
    with psycopg.connect(os.environ["LEDGER_URL"]) as conn:
        conn.execute("DROP TABLE IF EXISTS entry")
        conn.execute("CREATE TABLE entry (account text, amount integer)")


@pytest.fixture
async def opened():
    async with shop.coordinator:
        yield shop.coordinator


@pytest.fixture
async def rollback(opened):
    async with rolled_back(opened) as transaction:
        yield transaction


@pytest.fixture
def rollback_blocking():
    with shop.coordinator.blocking, rolled_back_blocking(shop.coordinator) as transaction:
        yield transaction


@pytest.fixture
async def committed(opened):
    yield opened
    await assert_atomic(opened)
    async with opened.transaction():
        conn = await shop.accounts.connection()
        await conn.execute("UPDATE account SET balance = 100")
        conn = await shop.ledger.connection()
        await conn.execute("TRUNCATE entry")
