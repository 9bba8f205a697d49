"""A savepoint's rollback warns once if it keeps a saga, or undoes another task's write."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context

import pytest
from psycopg.transaction import OutOfOrderTransactionNesting
from sqlalchemy.exc import IntegrityError

from syncpoint import Sagas, TransactionAborted
from tests.integration.differential.engine_run import entered, wait
from tests.integration.orm.notes_app import App, Note, count, on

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


@pytest.fixture
def count_warnings(caplog):
    return lambda what: sum(getattr(each, "what", "") == what for each in caplog.records)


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


async def check_saga_warns_once(app, savepoint, count_warnings):
    def work(name):
        with savepoint(app):
            app.enqueue(name)

    for name in ("first", "second"):
        await app.run(lambda name=name: work(name))
        assert count_warnings("saga-not-rolled-back") == 1
    assert len(await app.sagas.list()) == 2


@on("asyncpg")
@pytest.mark.parametrize(
    "savepoint",
    [undone_before_joining, undone_after_statement, undone_by_flush, undone_on_connection],
)
async def test_saga_of_sqlalchemy_savepoint_starts_with_one_warning(app, savepoint, count_warnings):
    await check_saga_warns_once(app, savepoint, count_warnings)


@on_psycopg
async def test_saga_of_psycopg_savepoint_starts_with_one_warning(app, count_warnings):
    await check_saga_warns_once(app, undone_on_psycopg, count_warnings)


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_later_event_of_savepoint_warns(app, count_warnings):
    def work():
        app.enqueue("order")
        wait(app.client.send("order", "paid", 1))
        with undone_on_psycopg(app):
            wait(app.client.send("order", "shipped", 1))

    await app.run(work)
    assert count_warnings("saga-not-rolled-back") == 1


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_saga_does_not_warn_if_it_shares_the_fate_of_its_block(app, count_warnings):
    def work():
        app.enqueue("before")
        with app.sessions.begin() as session:
            with session.begin_nested():
                app.enqueue("released")
                with undone(session.begin_nested()):
                    count(session)
            app.enqueue("after")

    def fail():
        with entered(app.connect().transaction()):
            app.enqueue("aborted")
            raise ZeroDivisionError

    await app.run(work)
    with pytest.raises(ZeroDivisionError):
        await app.run(fail)
    assert count_warnings("saga-not-rolled-back") == 0


@on_psycopg
async def test_write_of_another_task_is_undone_with_one_warning(app, count_warnings):
    def work():
        outside = copy_context()
        with undone_on_psycopg(app):
            app.execute_elsewhere(outside, INSERT, 2)

    for _ in range(2):
        await app.run(work)
        assert count_warnings("write-rolled-back") == 1
    assert app.stored == [1]


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_write_that_waited_for_the_connection_warns(app, count_warnings):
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

    await app.coordinator.transactional(work)()
    assert (app.stored, count_warnings("write-rolled-back")) == ([1], 1)


@on_psycopg
async def test_rollback_does_not_warn_of_its_own_writes_or_of_reads(app, count_warnings):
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
    assert (app.stored, count_warnings("write-rolled-back")) == ([1, 2, 6], 0)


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
