"""State from `connection()` or `session()` does not stay on a connection of the engine's pool."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from sqlalchemy import event, text
from sqlalchemy.util import await_only

from syncpoint import ConfigurationError
from tests.integration.orm.notes_app import DRIVERS, count, on

PAIRS = [
    (driver, way)
    for driver in DRIVERS
    for way in ("session", "connection")
    if way == "session" or driver not in ("asyncpg", "psycopg2")  # it has another pool
]
each_way = pytest.mark.parametrize(("driver", "way"), PAIRS)
POSTGRES_CHANGES = {
    "SET app.tenant = birch": "current_setting('app.tenant') = 'ash'",
    "SELECT set_config('app.tenant', 'birch', false)": "current_setting('app.tenant') = 'ash'",
    "SELECT select_birch()": "current_setting('app.tenant') = 'ash'",
    "SELECT pg_advisory_lock(7)": "NOT pg_advisory_unlock(7)",
}
MYSQL_CHANGES = {
    "SET @tenant = 'birch'": "@tenant = 'ash'",
    "SELECT GET_LOCK('report', 0)": "NOT IS_USED_LOCK('report') <=> CONNECTION_ID()",
}
CREATE_FUNCTION = (
    "CREATE OR REPLACE FUNCTION select_birch() RETURNS text LANGUAGE sql "
    "AS $$ SELECT set_config('app.tenant', 'birch', false) $$"
)


@pytest.fixture
async def app(make):
    app = await make()

    @event.listens_for(app.engine, "connect")
    def select_tenant(connection, _):
        name = "@tenant" if app.is_mysql else "app.tenant"
        connection.cursor().execute(f"SET {name} = 'ash'")
        connection.commit()

    await app.outside(app.engine.dispose)
    if not app.is_mysql:
        app.query(CREATE_FUNCTION)
    return app


def execute(app, way, statement):
    async def execute_async():
        async with (await app.notes.connection()).cursor() as cursor:
            await cursor.execute(statement)

    if way == "session":
        app.provide_session().execute(text(statement))
    elif app.is_async:
        await_only(execute_async())
    else:
        app.notes.blocking.connection().cursor().execute(statement)


def read(app, expression):
    with app.sessions() as session:
        return session.scalar(text(f"SELECT {expression}"))


@each_way
@pytest.mark.parametrize("is_held", [False, True])
async def test_state_ends_with_the_transaction_and_listeners_state_stays(app, way, is_held):
    def endpoint(session, statement, aborts):
        count(session)
        execute(app, way, statement)
        if aborts:
            raise KeyError

    def request(*arguments):
        with app.sessions() as session, suppress(KeyError):
            if is_held:
                count(session)
            app.call(partial(endpoint, session, *arguments))

    for statement, is_clean in (MYSQL_CHANGES if app.is_mysql else POSTGRES_CHANGES).items():
        for aborts in (False, True):
            await app.outside(partial(request, statement, aborts))
            assert await app.run(partial(read, app, is_clean)), (statement, aborts)


@each_way
async def test_connection_is_reused_without_such_state(app, way):
    def work():
        app.add(1)
        execute(app, way, "SELECT count(*), lower('A') FROM note")
        execute(app, way, "DELETE FROM note")
        if not app.is_mysql:
            execute(app, way, "SET LOCAL work_mem = '9MB'")
        with app.sessions() as own:  # its state stays, as without Syncpoint
            own.execute(text("SET @own = 1" if app.is_mysql else "SET lock_timeout = '9s'"))
        return read(app, "CONNECTION_ID()" if app.is_mysql else "pg_backend_pid()")

    assert len({await app.run(work) for _ in range(3)}) == 1


@on("psycopg", among=["psycopg", "psycopg_async"])
async def test_callers_connection_keeps_its_own_state_until_it_is_closed(app):
    def endpoint(connection):
        count(connection)
        execute(app, "connection", "SET app.region = north")

    def request():
        with app.engine.connect() as connection:
            connection.execute(text("SET app.tenant = birch"))
            connection.commit()
            app.call(partial(endpoint, connection))
            assert connection.scalar(text("SHOW app.tenant")) == "birch"
        assert read(app, "current_setting('app.region', true)") is None

    await app.outside(request)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])
@pytest.mark.parametrize("statement", ["SET app.tenant = birch", "SELECT select_birch()"])
async def test_state_ends_if_the_function_has_the_other_api(app, statement):
    @app.coordinator.transactional
    async def change_async():
        await (await app.notes.connection()).execute(statement)

    @app.coordinator.transactional
    def change_blocking():
        app.notes.blocking.connection().execute(statement)

    await (asyncio.to_thread(change_blocking) if app.is_async else change_async())
    assert await app.run(partial(read, app, "current_setting('app.tenant')")) == "ash"


@on("psycopg", "asyncpg", "pymysql")
async def test_state_from_a_raw_cursor_of_the_session_ends(app):
    changes = MYSQL_CHANGES if app.is_mysql else POSTGRES_CHANGES
    statement, is_clean = next(iter(changes.items()))
    await app.run(lambda: app.provide_session().connection().connection.cursor().execute(statement))
    assert await app.run(partial(read, app, is_clean))


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2", "pymysql"])
async def test_snapshot_does_not_skip_the_listeners_tenant(app):
    if not app.is_mysql:
        app.query("ALTER TABLE note ALTER body SET DEFAULT current_setting('app.tenant', true)")

    def read_blocking():
        with app.coordinator.blocking.snapshot(app.notes):
            app.notes.blocking.connection()

    with pytest.raises(ConfigurationError, match="`connect` listeners"):
        if app.engine.driver == "psycopg2":
            await asyncio.to_thread(read_blocking)
        else:
            async with app.coordinator.snapshot(app.notes):
                await app.notes.connection()


@on("pymysql", "asyncmy", among=["pymysql", "asyncmy", "aiomysql"])
async def test_mysql_function_of_the_other_api_has_the_listeners_tenant(app):
    @app.coordinator.transactional
    async def read_async():
        return await (await app.notes.session()).scalar(text("SELECT @tenant"))

    @app.coordinator.transactional
    def read_blocking():
        return app.notes.blocking.session().scalar(text("SELECT @tenant"))

    assert await (asyncio.to_thread(read_blocking) if app.is_async else read_async()) == "ash"
