"""A savepoint beside a second database, through each driver and each way to reach it."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from functools import partial

import aiomysql
import asyncmy
import asyncpg
import psycopg
import psycopg2
import pymysql
import pytest
from sqlalchemy import make_url

from syncpoint import TransactionAborted
from tests.integration.differential.engine_run import entered, execute, wait
from tests.integration.orm.notes_app import DRIVERS
from tests.support.marks import long_except
from tests.support.servers.postgres import query

ENTRY = "INSERT INTO entry (note) VALUES ('{}')"
NOTE = "INSERT INTO note VALUES ({}, '')"
WAYS = [(driver, way) for driver in DRIVERS for way in ("enlisted", "session")]
WAYS += [(driver, "raw") for driver in ("asyncpg", "psycopg2", "pymysql")]
WAYS += [("psycopg", "connection"), ("aiomysql", "connection")]
SAMPLE = [(driver, "enlisted") for driver in ("psycopg", "psycopg2", "asyncpg", "pymysql")]
SAMPLE += [("asyncpg", "session"), ("asyncpg", "raw"), ("aiomysql", "connection")]

pytestmark = pytest.mark.parametrize("route", long_except(WAYS, *SAMPLE), ids="-".join)


@pytest.fixture
def driver(route):
    return route[0]


def connect(app, server, driver):
    if not app.is_mysql:
        module = {"psycopg_async": psycopg.AsyncConnection, "psycopg": psycopg}
        return (module | {"psycopg2": psycopg2, "asyncpg": asyncpg})[driver].connect(server)
    url = make_url(server.url)
    options = {"host": url.host, "port": url.port, "user": url.username, "password": url.password}
    module = {"pymysql": pymysql, "aiomysql": aiomysql, "asyncmy": asyncmy}[driver]
    return module.connect(**options, **{"db" if driver == "aiomysql" else "database": url.database})


@pytest.fixture
async def run(make, server, route):
    """Run `work(notes, other)` in a transaction, and return what both databases then have."""
    driver, way = route
    app = await make(auto_enlist=False)
    notes, other = (each if app.is_async else each.blocking for each in (app.notes, app.other))
    own = await app.outside(lambda: wait(connect(app, server, driver)))

    def open_notes():
        if way == "enlisted":
            wait(notes.enlist(own))
            return own
        if way == "connection":
            return wait(notes.connection())
        session = wait(notes.session())
        session = getattr(session, "sync_session", session)
        return session.connection().connection.driver_connection if way == "raw" else session

    async def run(work):
        await app.run(lambda: work(open_notes(), wait(other.connection())))
        return app.stored

    yield run
    await app.outside(lambda: wait(own.close()))


@contextmanager
def savepoint(target):
    """Set a savepoint in the way that is usual for the target."""
    if begin := getattr(target, "begin_nested", None) or getattr(target, "transaction", None):
        with entered(begin()):
            yield
        return
    execute(target, "SAVEPOINT item")
    try:
        yield
    except ZeroDivisionError:
        execute(target, "ROLLBACK TO SAVEPOINT item")
        raise
    execute(target, "RELEASE SAVEPOINT item")


@contextmanager
def undone(target):
    with suppress(ZeroDivisionError), savepoint(target):
        yield
        raise ZeroDivisionError


def list_entries(database):
    return [note for (note,) in query(database, "SELECT note FROM entry ORDER BY note")]


async def test_write_that_a_savepoint_cannot_undo_aborts(run, second_database):
    def write_other(notes, other):
        with undone(notes):
            execute(other, ENTRY.format("kept"))

    def write_notes(notes, other):
        with undone(other):
            execute(notes, NOTE.format(1))

    with pytest.raises(TransactionAborted, match=r"on notes .* cannot undo a write to other"):
        await run(write_other)
    with pytest.raises(TransactionAborted, match=r"on other .* cannot undo a write to notes"):
        await run(write_notes)
    assert await run(lambda *_: None) == []
    assert list_entries(second_database) == []


async def test_blocks_whose_work_is_all_undone_commit(run, second_database):
    def work(notes, other):
        for key in (1, 2, 3):
            with suppress(ZeroDivisionError), savepoint(notes):
                execute(notes, NOTE.format(key))
                execute(other, "SELECT count(*) FROM entry")
                if key == 2:
                    raise ZeroDivisionError
                execute(other, ENTRY.format(key))
        for outer, inner in ((notes, other), (other, notes)):
            with suppress(ZeroDivisionError), savepoint(outer), savepoint(inner):
                execute(notes, NOTE.format(4))
                execute(other, ENTRY.format(4))
                raise ZeroDivisionError
        with undone(other):
            execute(notes, "SELECT count(*) FROM note")

    assert await run(work) == [1, 3]
    assert list_entries(second_database) == ["1", "3"]


async def test_exception_that_leaves_the_function_reaches_the_caller(run):
    def work(notes, other):
        with savepoint(notes):
            execute(other, ENTRY.format("kept"))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await run(work)


async def test_savepoint_statements_can_roll_back_repeatedly(run):
    def work(notes, other):
        execute(notes, "savepoint Attempt")
        execute(notes, NOTE.format(1))
        execute(notes, "ROLLBACK TO attempt")
        execute(other, ENTRY.format("kept"))
        execute(notes, "ROLLBACK TO attempt")

    with pytest.raises(TransactionAborted, match="cannot undo a write to other"):
        await run(work)


POSTGRES_FUNCTIONS = (
    "put(k int) RETURNS int LANGUAGE sql AS 'INSERT INTO note VALUES (k, NULL) RETURNING 1'",
    "put_too(k int) RETURNS int LANGUAGE sql RETURN put(k)",
    "build(k int) RETURNS int LANGUAGE plpgsql AS "
    "$$BEGIN EXECUTE 'INSERT INTO note VALUES (' || k || ')'; RETURN 1; END$$",
    "peek(k int) RETURNS int LANGUAGE sql AS "
    "$$SELECT id FROM note WHERE replace(body, 'a', 'b') <> 'delete' FOR UPDATE -- no insert\n$$",
)
MYSQL_FUNCTIONS = (
    "put(k int) RETURNS int DETERMINISTIC BEGIN INSERT INTO note VALUES (k, NULL); RETURN 1; END",
    "put_too(k int) RETURNS int DETERMINISTIC RETURN put(k)",
    "hidden(k int) RETURNS int DETERMINISTIC MODIFIES SQL DATA RETURN put(k)",
    "peek(k int) RETURNS int DETERMINISTIC "
    "RETURN (SELECT max(id) FROM note WHERE replace(body, 'a', 'b') <> 'delete')",
)


@pytest.fixture
def writers(run, server, driver):
    """Create the functions, and return the names of those that write."""
    is_mysql = "my" in driver
    send = server.query if is_mysql else partial(query, server)
    functions = MYSQL_FUNCTIONS if is_mysql else POSTGRES_FUNCTIONS
    names = [function.partition("(")[0] for function in functions]
    for function in functions:
        # MySQL shows a function's source only to its definer.
        definer = "DEFINER = app" if is_mysql and not function.startswith("hidden") else ""
        send(f"CREATE {definer} FUNCTION {function}")
    yield [name for name in names if name != "peek"]
    for name in reversed(names):
        send(f"DROP FUNCTION {name}")


async def test_function_counts_as_a_write_only_if_it_writes(run, writers):
    def call(function, notes, other):
        execute(notes, NOTE.format(1))
        with undone(notes):
            execute(notes, "SELECT put(2)")
        with savepoint(other):
            execute(notes, "SELECT put(3)")
        with undone(other):
            execute(notes, f"SELECT abs({function}(4))")

    for function in writers:
        with pytest.raises(TransactionAborted, match=rf"undo a write to notes by {function}\(\)"):
            await run(partial(call, function))
    assert await run(partial(call, "peek")) == [1, 3]
