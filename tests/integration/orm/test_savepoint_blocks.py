"""A savepoint's rollback undoes exactly the work of its block, or the transaction aborts."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import copy_context
from functools import partial

import psycopg2
import pytest
from psycopg.transaction import OutOfOrderTransactionNesting
from sqlalchemy import func, select
from sqlalchemy.exc import IntegrityError

from syncpoint import Sagas, TransactionAborted
from tests.integration.differential.engine_run import entered, wait
from tests.integration.orm.notes_app import App, Note, count, on, run_concurrently

INSERT = "INSERT INTO note VALUES (%s, '')"
on_psycopg = pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])


class SagaApp(App):
    """The application with note 1, which enqueues sagas for other processes."""

    def __init__(self, server, driver, second_database):
        super().__init__(server, driver, second_database, auto_enlist="strict")
        self.query("INSERT INTO note VALUES (1, '')")
        self.sagas = Sagas(self.coordinator, service="shop", run=False)
        self.client = self.sagas if self.is_async else self.sagas.blocking

    def connect(self):
        return wait((self.notes if self.is_async else self.notes.blocking).connection())

    def enqueue(self, name):
        wait(self.client.enqueue("remind", id=name))

    def execute_elsewhere(self, context, statement, *parameters):
        """Run a statement in another task or thread, and wait for it."""
        connection = self.connect()
        if self.is_async:
            wait(asyncio.create_task(connection.execute(statement, parameters), context=context))
        else:
            with ThreadPoolExecutor() as pool:
                pool.submit(context.run, connection.execute, statement, parameters).result()


@pytest.fixture
async def app(server, driver, second_database):
    app = SagaApp(server, driver, second_database)
    async with app.coordinator:
        yield app
    await app.outside(app.engine.dispose)


@contextmanager
def undone(savepoint):
    with suppress(ZeroDivisionError), entered(savepoint):
        yield
        raise ZeroDivisionError


@contextmanager
def undone_before_joining(app):
    with app.sessions.begin() as session, undone(session.begin_nested()):
        yield


@contextmanager
def undone_after_statement(app):
    with app.sessions.begin() as session, undone(session.begin_nested()):
        count(session)
        yield


@contextmanager
def undone_by_flush(app):
    with app.sessions.begin() as session, suppress(IntegrityError), session.begin_nested():
        yield
        session.add(Note(id=1))


@contextmanager
def undone_on_connection(app):
    with app.engine.begin() as connection, undone(connection.begin_nested()):
        yield


def undone_on_psycopg(app):
    return undone(app.connect().transaction())


async def check_saga_aborts(app, savepoint):
    def work():
        with savepoint(app):
            app.enqueue("payout")
        app.add(2)

    with pytest.raises(TransactionAborted, match="cannot undo the start of a saga") as raised:
        await app.run(work)
    assert not raised.value.retryable
    assert (app.stored, list(await app.sagas.list())) == ([1], [])


@on("asyncpg", "pymysql")
@pytest.mark.parametrize(
    "savepoint",
    [undone_before_joining, undone_after_statement, undone_by_flush, undone_on_connection],
)
async def test_saga_of_sqlalchemy_savepoint_aborts(app, savepoint):
    await check_saga_aborts(app, savepoint)


@on_psycopg
async def test_saga_of_psycopg_savepoint_aborts(app):
    await check_saga_aborts(app, undone_on_psycopg)


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_later_event_of_savepoint_aborts(app):
    def work():
        app.enqueue("order")
        wait(app.client.send("order", "paid", 1))
        with undone_on_psycopg(app):
            wait(app.client.send("order", "shipped", 1))

    with pytest.raises(TransactionAborted, match=r"savepoint on notes .* the event shipped"):
        await app.run(work)


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_saga_may_share_the_fate_of_its_block(app):
    def work():
        app.enqueue("before")
        with app.sessions.begin() as session:
            with session.begin_nested():
                app.enqueue("released")
                with undone(session.begin_nested()):
                    count(session)
            app.enqueue("after")
        with undone_on_psycopg(app):
            app.enqueue("before")  # it starts anyway

    def fail():
        with entered(app.connect().transaction()):
            app.enqueue("aborted")
            raise ZeroDivisionError

    await app.run(work)
    with pytest.raises(ZeroDivisionError):
        await app.run(fail)
    assert len(await app.sagas.list()) == 3


@on_psycopg
async def test_write_of_another_task_aborts_if_it_is_undone(app):
    def work():
        outside = copy_context()
        with undone_on_psycopg(app):
            app.execute_elsewhere(outside, INSERT, 2)

    with pytest.raises(TransactionAborted, match="also undid a write to notes"):
        await app.run(work)
    assert app.stored == [1]


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_write_that_waited_for_the_connection_aborts(app):
    async def work():
        connection = await app.notes.connection()
        is_queued = asyncio.Event()

        async def write():
            await is_queued.wait()
            await connection.execute(INSERT, (2,))

        writing = asyncio.create_task(write())
        async with connection.transaction(force_rollback=True):
            is_queued.set()
            await connection.execute("SELECT 1")  # the write follows it, before the rollback
        await writing

    with pytest.raises(TransactionAborted, match="also undid a write to notes"):
        await app.coordinator.transactional(work)()


@on_psycopg
async def test_rollback_may_undo_its_own_tasks_beside_a_reader(app):
    def work():
        outside = copy_context()
        with entered(app.connect().transaction()):
            app.execute_elsewhere(outside, INSERT, 2)
        with undone_on_psycopg(app):
            wait(app.connect().execute(INSERT, (3,)))
            app.execute_elsewhere(copy_context(), INSERT, 4)
            app.execute_elsewhere(outside, "SELECT %s", 5)
        app.execute_elsewhere(outside, INSERT, 6)

    await app.run(work)
    assert app.stored == [1, 2, 6]


@on_psycopg
async def test_block_that_cannot_roll_back_because_of_another_aborts(app):
    def work():
        failing = entered(app.connect().transaction(force_rollback=True))
        with suppress(OutOfOrderTransactionNesting), ExitStack() as other_task, failing:
            wait(app.connect().execute(INSERT, (2,)))
            other_task.enter_context(entered(app.connect().transaction()))

    with pytest.raises(TransactionAborted, match="blocks on notes overlapped"):
        await app.run(work)
    assert app.stored == [1]


@on_psycopg
async def test_write_of_a_task_that_outlives_its_rolled_back_block_aborts(app):
    def work():
        with undone_on_psycopg(app):
            inside = copy_context()
        app.execute_elsewhere(inside, INSERT, 2)

    with pytest.raises(TransactionAborted, match="finish the block's tasks"):
        await app.run(work)
    assert app.stored == [1]


@on("asyncpg", "psycopg")
async def test_savepoint_that_a_task_sends_belongs_to_the_sessions_block(app):
    def work():
        with app.sessions.begin() as session:
            with undone(session.begin_nested()):
                run_concurrently(app, lambda: count(session))
                session.add(Note(id=2))
                session.flush()
            session.add(Note(id=3))

    await app.run(work)
    assert app.stored == [1, 3]


def undone_on_other(app):
    other = app.other if app.is_async else app.other.blocking
    return undone(wait(other.connection()).transaction())


def change_twice(app, session, note):
    with undone_on_other(app):
        note.body += "a"
    note.body += "b"


def add_unflushed(app, session, note):
    with undone_on_other(app):
        session.add(Note(id=2))
    session.add(Note(id=3))


def delete_unflushed(app, session, note):
    with undone_on_other(app):
        session.delete(note)


def lose_earlier_change(app, session, note):
    note.body = "earlier"
    with undone(session.connection().begin_nested()):
        count(session)


@on("asyncpg", "pymysql")
@pytest.mark.parametrize(
    "change", [change_twice, add_unflushed, delete_unflushed, lose_earlier_change]
)
async def test_unflushed_change_aborts_unless_it_shares_the_fate_of_its_block(app, change):
    def work():
        with app.sessions.begin() as session:
            change(app, session, session.get(Note, 1))

    with pytest.raises(TransactionAborted, match="a write to notes"):
        await app.run(work)
    assert [tuple(row) for row in app.query("SELECT body FROM note")] == [("",)]


@on("asyncpg", "pymysql")
async def test_block_may_flush_earlier_changes_and_discard_its_own(app):
    def work():
        with app.sessions.begin() as session:
            note = session.get(Note, 1)
            for key in (2, 3):
                session.add(Note(id=key))
                with undone_on_other(app):
                    count(session)
            with undone(session.begin_nested()):
                note.body = "discarded"
                with undone_on_other(app):
                    session.add(Note(id=4))
            note.body = "stored"

    await app.run(work)
    assert app.stored == [1, 2, 3]


@on("asyncpg", "pymysql")
@pytest.mark.parametrize("has_written", [False, True])
async def test_query_in_a_rolled_back_block_aborts_only_if_its_function_wrote(app, has_written):
    body = "BEGIN IF n > 0 THEN DELETE FROM note; END IF; RETURN n; END"
    body = f"DETERMINISTIC {body}" if app.is_mysql else f"LANGUAGE plpgsql AS '{body}'"
    app.query(f"CREATE FUNCTION erase(n int) RETURNS int {body}")

    def work(argument):
        with app.sessions.begin() as session:
            if has_written:
                session.add(Note(id=2 + argument))
                session.flush()
            with undone(session.begin_nested()):
                session.execute(select(func.erase(1)))
            with undone_on_other(app):
                session.execute(select(func.erase(argument)))

    try:
        await app.run(partial(work, 0))
        with pytest.raises(TransactionAborted, match="cannot undo a write to notes"):
            await app.run(partial(work, 1))
    finally:
        app.query("DROP FUNCTION erase")
    assert app.stored == ([1, 2] if has_written else [1])


@pytest.mark.parametrize("driver", ["psycopg2"])
async def test_callproc_in_a_rolled_back_block_aborts(app, server):
    def work():
        app.notes.blocking.enlist(connection)
        with undone_on_other(app):
            connection.cursor().callproc("pg_notify", ["orders", ""])

    with (
        closing(psycopg2.connect(server)) as connection,
        pytest.raises(TransactionAborted, match="cannot undo a write to notes"),
    ):
        await app.run(work)


@on_psycopg
@pytest.mark.parametrize("rolls_back", [False, True])
async def test_delayed_savepoint_may_be_sent_in_a_block_of_the_connection(app, rolls_back):
    def request():
        with app.sessions.begin() as first, app.sessions.begin() as second:
            outer = first.begin_nested()
            with second.begin_nested():
                count(second)
                with entered(app.connect().transaction()):
                    count(first)  # sends the outer savepoint, which this block's end destroys
                    wait(app.connect().execute(INSERT, (2,)))
            (outer.rollback if rolls_back else outer.commit)()

    if rolls_back:
        with pytest.raises(TransactionAborted, match="has destroyed it"):
            await app.run(request)
    else:
        await app.run(request)
    assert app.query("SELECT count(*) FROM note") == [(1 if rolls_back else 2,)]
