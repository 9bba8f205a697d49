"""Handlers that change the search path or the role before their position is written."""

from __future__ import annotations

import secrets
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from syncpoint.coordinator.stores.postgresql.quoting import quote_identifier
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long_except
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService

ASYNC_DRIVERS = ["psycopg_async", "asyncpg"]
DRIVERS = ["psycopg", "psycopg2", *ASYNC_DRIVERS]
ODD_SCHEMA = quote_identifier('Birch\'s "50%s" {0} $1 \\ é, 100%')
BAD_NUMBER = 2
AUDIT_ROLES = """
CREATE TABLE audit (role text);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO audit VALUES (current_user); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON handled
    INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit()"""

pytestmark = pytest.mark.parametrize("driver", long_except(DRIVERS, "psycopg_async"))


@pytest.fixture
def name():
    return f"tenant_{secrets.token_hex(6)}"


@pytest.fixture
def orders(broker, stock_server, name):
    """A database of its own, because these tests change its schemas and settings."""
    return ConsumedTopic(broker, stock_server.start().create_database(name))


@asynccontextmanager
async def consuming(orders, driver, setting):
    """Run a handler that begins with `setting`, on an engine with one connection."""
    is_async = driver in ASYNC_DRIVERS
    url = orders.url.replace("postgresql", f"postgresql+{driver}")
    given = (create_async_engine if is_async else create_engine)(url, pool_size=1, max_overflow=0)
    engine = given.sync_engine if is_async else given

    def handle(record):
        number = int(record.value)
        with Session(engine) as session, session.begin():
            session.execute(text(setting))
            session.execute(text(f"INSERT INTO public.handled (number) VALUES ({number})"))
        if number == BAD_NUMBER:
            raise ValueError

    async def handle_async(record):
        await greenlet_spawn(handle, record)

    service = ConsumingService(orders, PostgreSQL("shop", given, auto_enlist="strict"))
    handler = handle_async if is_async else handle
    try:
        async with service, service.running(handler, blocking=not is_async, attempts=1):
            yield
    finally:
        await greenlet_spawn(engine.dispose)


async def check_consumer(orders, driver, setting, schema="public"):
    """Check a position, a dead letter, and a claim after the handler has used the connection."""
    await orders.produce([1, BAD_NUMBER, 3])
    async with consuming(orders, driver, setting):
        await orders.expect([1, 3])
        orders.query(f"UPDATE {schema}.syncpoint_position SET claim = 0")
        await orders.produce([4])
        await orders.expect([1, 3, 4])
    assert orders.query(f"SELECT next_offset FROM {schema}.syncpoint_position") == [(4,)]
    assert orders.query(f"SELECT record_offset FROM {schema}.syncpoint_dead_letter") == [(1,)]


@pytest.mark.parametrize("scope", long_except(["LOCAL", "SESSION"], "SESSION"))
async def test_search_path_does_not_redirect_the_position(orders, driver, scope):
    orders.query(
        "CREATE SCHEMA tenant; "
        "CREATE TABLE tenant.syncpoint_position (LIKE syncpoint_position INCLUDING ALL)"
    )
    await check_consumer(orders, driver, f"SET {scope} search_path = tenant")
    assert orders.query("TABLE tenant.syncpoint_position") == []


async def test_schema_name_may_contain_placeholders(orders, name, driver):
    orders.query(f"CREATE SCHEMA {ODD_SCHEMA}")
    for table in ("syncpoint_outbox", "syncpoint_position", "syncpoint_dead_letter"):
        orders.query(f"ALTER TABLE {table} SET SCHEMA {ODD_SCHEMA}")
    orders.query(f"ALTER DATABASE {name} SET search_path = {ODD_SCHEMA}, public")
    await check_consumer(orders, driver, "SET LOCAL search_path = public", ODD_SCHEMA)


@pytest.mark.parametrize("scope", long_except(["LOCAL", "SESSION"], "LOCAL"))
async def test_handler_role_needs_no_grant_and_runs_deferred_triggers(orders, name, driver, scope):
    orders.query(AUDIT_ROLES)
    orders.query(f"CREATE ROLE {name}; GRANT ALL ON handled, handled_id_seq, audit TO {name}")
    await check_consumer(orders, driver, f"SET {scope} ROLE {name}")
    assert orders.query("TABLE audit") == [(name,)] * 3
