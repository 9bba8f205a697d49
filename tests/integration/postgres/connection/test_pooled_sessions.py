"""Session state from one transaction is not visible to the next transaction on that connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row
from psycopg.types.string import StrDumper
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.participants.postgres.session_state import (
    FUNCTIONS,
    PROCESS,
    STATE,
    WRITE,
    SingleSessionShop,
)
from tests.support.servers.postgres import query

TENANT = "SELECT current_setting('app.tenant', true)"

STATEFUL_STATEMENTS = (
    "CREATE TEMP TABLE scratch AS SELECT 1",
    "CREATE LOCAL TEMPORARY TABLE account (id text)",
    "CREATE TABLE pg_temp.account (id text)",
    "CREATE TEMP VIEW entry AS SELECT 1 AS id",
    "CREATE TEMPORARY SEQUENCE numbers",
    "CREATE FUNCTION pg_temp.f() RETURNS int LANGUAGE sql AS 'SELECT 1'",
    "DECLARE all_of_it CURSOR WITH HOLD FOR SELECT 1",
    "LISTEN news",
    "PREPARE mine AS SELECT 1",
    "SELECT pg_advisory_lock(7)",
    "SELECT pg_try_advisory_lock_shared(7, 8)",
    "SET app.tenant = 'acme'",
    "SELECT set_config('app.tenant', 'acme', false)",
    "RESET app.tenant",
    "SET statement_timeout = '1min'",
    "SET default_transaction_read_only = on",
    "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    "SET client_encoding = 'latin1'",
    "SET search_path = pg_temp, public",
    "SET ROLE pg_monitor",
    "SET SESSION AUTHORIZATION pg_monitor",
)


async def configure(connection: psycopg.AsyncConnection[Any]) -> None:
    """Apply settings in every supported way, and create objects that every transaction must see."""
    await connection.execute("SET search_path = public, pg_catalog")
    await connection.execute("SELECT set_config(%s, %s, false)", ("app.shop", "it's \\ here"))
    await connection.execute("SELECT public.set_up()")
    await connection.execute(
        "SELECT set_config(name, '1min', false) FROM pg_settings WHERE name = 'transaction_timeout'"
    )
    await connection.execute("CREATE TEMP TABLE own (id int); SELECT pg_advisory_lock_shared(99)")
    connection.prepare_threshold = None


@pytest.fixture
def urls(database: str, second_database: str) -> tuple[str, str]:
    query(database, "DROP FUNCTION IF EXISTS run, set_up")
    query(database, FUNCTIONS)
    return database, second_database


@pytest.fixture
async def shop(urls: tuple[str, str]) -> AsyncIterator[SingleSessionShop]:
    shop = SingleSessionShop(urls)
    async with shop.coordinator:
        yield shop


@pytest.mark.parametrize(
    ("set_up", "endings"),
    [
        (None, ("committed", "prepared", "rolled back", "committed by text")),
        (configure, ("committed",)),
    ],
)
async def test_session_state_is_reset_between_transactions(
    urls: tuple[str, str], set_up: Any, endings: tuple[str, ...]
) -> None:
    """Directly or within a function, however the transaction ends."""
    shop = SingleSessionShop(urls, configure=set_up)
    async with shop.coordinator:
        initial = await shop.run(STATE)
        for statement in STATEFUL_STATEMENTS:
            await shop.leave("committed", statement)
            assert await shop.run(STATE) == initial, statement
            for ending in endings:
                await shop.leave(ending, "SELECT public.run(%s)", statement)
                assert await shop.run(STATE) == initial, (ending, "within a function", statement)
        if set_up is not None:
            assert await shop.run("SELECT current_setting('app.shop')") == ("it's \\ here",)


async def by_a_connection(shop: SingleSessionShop) -> None:
    connection = await shop.accounts.connection()
    await connection.execute("SELECT * INTO TEMP account FROM account")
    held = connection.cursor("held", withhold=True)
    await held.execute("SELECT 1")
    held._closed = True  # psycopg would warn that it is forgotten


async def by_a_session(shop: SingleSessionShop) -> None:
    session = await shop.accounts.session()
    await session.execute(text("SELECT * INTO TEMP account FROM account"))
    await session.execute(text("SET app.tenant = 'acme'"))


async def by_a_copy(shop: SingleSessionShop) -> None:
    connection = await shop.accounts.connection()
    leaving = "SELECT public.run('CREATE TEMP TABLE account (id text, balance int)')"
    async with connection.cursor().copy(f"COPY ({leaving}) TO STDOUT".encode()) as copy:
        async for _ in copy:
            pass


async def in_a_pipeline(shop: SingleSessionShop) -> None:
    connection = await shop.accounts.connection()
    async with connection.pipeline():
        await connection.execute("CREATE TEMP TABLE account (id text, balance int)")
        await connection.execute("SET app.tenant = 'acme'")


async def by_a_blocking_connection(shop: SingleSessionShop) -> None:
    def leave() -> None:
        with shop.coordinator.blocking.transaction():
            connection = shop.accounts.blocking.connection()
            connection.execute("SELECT * INTO TEMP account FROM account")
            held = connection.cursor("held", withhold=True)
            held.execute("SELECT 1")
            held._closed = True  # psycopg would warn that it is forgotten

    await asyncio.to_thread(leave)


async def by_a_blocking_session(shop: SingleSessionShop) -> None:
    def leave() -> None:
        with shop.coordinator.blocking.transaction():
            session = shop.accounts.blocking.session()
            session.execute(text("SELECT * INTO TEMP account FROM account"))
            session.execute(text("SET app.tenant = 'acme'"))

    await asyncio.to_thread(leave)


async def test_temporary_table_does_not_capture_next_insert(
    shop: SingleSessionShop, urls: tuple[str, str]
) -> None:
    initial = await shop.run(STATE)
    ways: tuple[Callable[[SingleSessionShop], Awaitable[None]], ...] = (
        by_a_connection,
        by_a_session,
        by_a_copy,
        in_a_pipeline,
    )
    for way in ways:
        async with shop.coordinator.transaction():
            await way(shop)
        await _assert_insert_reaches_table(shop, urls[0], way.__name__)
        assert await shop.run(STATE) == initial, way.__name__
    for way in (by_a_blocking_connection, by_a_blocking_session):
        await way(shop)
        await _assert_insert_reaches_table(shop, urls[0], way.__name__)
        assert await shop.run(STATE) == initial, way.__name__


async def _assert_insert_reaches_table(shop: SingleSessionShop, url: str, name: str) -> None:
    await shop.run(f"INSERT INTO account VALUES ('{name}', 1)")
    assert query(url, f"SELECT 1 FROM account WHERE id = '{name}'"), name


async def test_connection_attributes_are_reset_between_transactions(
    shop: SingleSessionShop,
) -> None:
    def state(connection: Any) -> tuple[Any, ...]:
        return (
            connection.prepare_threshold,
            connection.prepared_max,
            connection.row_factory,
            connection.cursor_factory,
            connection.server_cursor_factory,
            connection.isolation_level,
            connection.adapters.get_dumper(int, psycopg.adapt.PyFormat.TEXT),
            connection.adapters.types.get("mood"),
            *connection._notice_handlers,
            *connection._notify_handlers,
        )

    def change(connection: Any, cursor: Any) -> None:
        connection.prepare_threshold, connection.prepared_max = 0, 0
        connection.row_factory, connection.cursor_factory = dict_row, cursor
        connection.adapters.register_dumper(int, StrDumper)
        psycopg.types.TypeInfo("mood", 99_999, 99_998).register(connection)
        connection.add_notice_handler(print)
        connection.add_notify_handler(print)

    def blocking() -> tuple[Any, ...]:
        with shop.coordinator.blocking.transaction():
            connection = shop.accounts.blocking.connection()
            result = state(connection)
            change(connection, psycopg.ClientCursor)
        return result

    initial = blocking_initial = None
    for _ in range(2):
        async with shop.coordinator.transaction():
            connection = await shop.accounts.connection()
            initial = initial or state(connection)
            assert state(connection) == initial
            change(connection, psycopg.AsyncClientCursor)
            session = await shop.accounts.session()
            for info in (session.info, (await session.connection()).info):
                assert info == {}
                info["tenant"] = "acme"
        result = await asyncio.to_thread(blocking)
        blocking_initial = blocking_initial or result
        assert result == blocking_initial


async def test_sequence_state_is_reset(shop: SingleSessionShop, urls: tuple[str, str]) -> None:
    """Otherwise `lastval()` could link a row to another transaction's insert."""
    await shop.run("INSERT INTO entry DEFAULT VALUES")
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        await shop.run("SELECT lastval()")


async def test_reset_keeps_connection(shop: SingleSessionShop) -> None:
    before = await shop.run(PROCESS)
    for statement in (
        WRITE,
        "SET app.tenant = 'acme'",
        "SELECT pg_advisory_lock(7)",
        "LISTEN news",
        "CREATE TEMP TABLE scratch AS SELECT 1",
        "CREATE TEMP TABLE scratch (id int) ON COMMIT DROP",
        "SET ROLE pg_monitor",
        "SELECT 1/0",
    ):
        with suppress(psycopg.errors.DivisionByZero):
            await shop.run(statement)
        assert await shop.run(PROCESS) == before, statement


async def test_failed_reset_keeps_commit_and_discards_session(urls: tuple[str, str]) -> None:
    """The reset fails because it restores a setting that names an object which no longer exists."""
    query(urls[0], "DROP TEXT SEARCH CONFIGURATION IF EXISTS public.mine")
    query(urls[0], "CREATE TEXT SEARCH CONFIGURATION public.mine (COPY = simple)")

    async def configure(connection: psycopg.AsyncConnection[Any]) -> None:
        with suppress(psycopg.errors.InvalidParameterValue):  # sessions opened after the drop
            await connection.execute("SET default_text_search_config = 'public.mine'")

    shop = SingleSessionShop(urls, configure=configure)
    async with shop.coordinator:
        before = await shop.run(
            "INSERT INTO account VALUES ('kept', 1)",
            "DROP TEXT SEARCH CONFIGURATION public.mine",
            PROCESS,
        )
        assert query(urls[0], "SELECT 1 FROM account WHERE id = 'kept'")
        assert await shop.run(PROCESS) != before


async def test_prepared_statement_of_dropped_table_is_not_reused(shop: SingleSessionShop) -> None:
    """psycopg prepares frequent statements, and the server rejects a changed result type."""
    for columns in ("1 AS a", "1 AS a, 2 AS b"):
        making = f"CREATE TEMP TABLE scratch ON COMMIT DROP AS SELECT {columns}"
        for _ in range(7):
            result = await shop.run(making, "SELECT * FROM scratch")
        assert len(result) == columns.count("AS")
    for table in ("few.orders (id int)", "many.orders (id int, note text)"):
        schema = table.partition(".")[0]
        await shop.run(f"CREATE SCHEMA {schema}", f"CREATE TABLE {table}")
        for _ in range(7):
            await shop.run(f"SET search_path = {schema}", "SELECT * FROM orders")
        await shop.run(f"DROP SCHEMA {schema} CASCADE")


async def test_comment_does_not_make_a_search_path_local(shop: SingleSessionShop) -> None:
    await shop.run("CREATE SCHEMA narrow", "CREATE TABLE narrow.orders AS SELECT 1 AS a")
    await shop.run("CREATE SCHEMA wide", "CREATE TABLE wide.orders AS SELECT 1 AS a, 2 AS b")
    for width, schema in enumerate(("narrow", "wide"), 1):
        for _ in range(7):
            row = await shop.run(f"SET search_path = {schema} -- local", "SELECT * FROM orders")
            assert len(row) == width
    await shop.run("DROP SCHEMA narrow, wide CASCADE")


@pytest.mark.parametrize("create", [create_engine, create_async_engine])
async def test_engine_connection_is_reset_to_the_settings_of_its_listeners(
    urls: tuple[str, str], create: Callable[..., Any]
) -> None:
    engine = create(sqlalchemy_url(urls[0]))

    @event.listens_for(getattr(engine, "sync_engine", engine), "connect")
    def set_up(connection: Any, record: object) -> None:
        cursor = connection.cursor()
        cursor.execute("SELECT set_config(%s, %s, false)", ("app.tenant", "nobody"))
        cursor.execute("SET statement_timeout = '1min'")
        cursor.close()

    shop = SingleSessionShop(urls, engine)
    async with shop.coordinator:
        assert "nobody" in await shop.run(STATE)
        await shop.leave("prepared", "SELECT public.run(%s)", "SET app.tenant = 'acme'")
        state = await shop.run(STATE)
        assert "nobody" in state and "acme" not in state
    await engine.dispose() if engine.dialect.is_async else engine.dispose()


@pytest.mark.parametrize(("encoding", "name"), [("LATIN1", "Björk's"), ("SJIS", "表")])
async def test_configured_setting_survives_any_client_encoding(urls, encoding, name):
    async def set_up(connection):
        await connection.execute(f'SET search_path = "{name}"; SET client_encoding = {encoding}')

    read = f"{PROCESS}, convert_to(current_setting('search_path'), 'UTF8')"
    shop = SingleSessionShop(urls, configure=set_up)
    async with shop.coordinator:
        process, _ = await shop.run(read)
        assert await shop.run(read) == (process, f'"{name}"'.encode())
