"""Outbox records and writes through `connection()`, beside a session's savepoints and updates."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial

import pytest
from sqlalchemy import event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from syncpoint import Coordinator, TransactionAborted
from syncpoint.kafka import Kafka
from syncpoint.participants.postgres.connection.asyncpg_driver import AsyncpgDriver
from tests.integration.differential.engine_run import entered, execute, wait
from tests.integration.orm.notes_app import App, Note, count, on
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.marks import long_except
from tests.support.participants.kafka.outbox import create_outbox_table

POSTGRES = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
WITH_CONNECTION = ["psycopg", "psycopg_async", "pymysql", "aiomysql", "asyncmy"]
AUTO_ENLIST = {"session": False, "enlist": False, "strict": "strict"}
each_way_to_join = pytest.mark.parametrize("way", long_except(AUTO_ENLIST, "session", "strict"))


class OutboxApp(App):
    """The application with note 1, and with an outbox if it is on PostgreSQL."""

    def __init__(self, server, driver, second_database, way):
        super().__init__(server, driver, second_database, auto_enlist=AUTO_ENLIST[way])
        self.way = way
        self.database = self.notes if self.is_async else self.notes.blocking
        self.query("INSERT INTO note VALUES (1, '')")
        if not self.is_mysql:
            create_outbox_table(server)
            self.kafka = Kafka("events", CLOSED_ADDRESS, mode="outbox", outbox=self.notes)
            self.events = self.kafka if self.is_async else self.kafka.blocking
            participants = [self.notes, self.other, self.kafka]
            self.coordinator = Coordinator("memory:", cluster="shop", participants=participants)

    @property
    def records(self):
        return [int(row[0]) for row in self.query("SELECT value FROM syncpoint_outbox ORDER BY id")]

    def send(self, number, key=None):
        wait(self.events.send("notes", b"%d" % number, key))

    def send_elsewhere(self, number, context):
        self.call_elsewhere(partial(self.send, number), context)

    def call_elsewhere(self, function, context):
        """Call a function in another task or thread, and wait for it."""
        if self.is_async:
            wait(asyncio.create_task(greenlet_spawn(function), context=context))
        else:
            with ThreadPoolExecutor() as pool:
                pool.submit(context.run, function).result()

    async def run_in_session(self, work):
        def body():
            if AUTO_ENLIST[self.way]:
                with self.sessions.begin() as session:
                    return work(session)
            if self.way == "enlist":
                wait(self.database.enlist((AsyncSession if self.is_async else Session)(self.given)))
            session = wait(self.database.session())
            return work(getattr(session, "sync_session", session))

        await self.run(body)


@pytest.fixture
def way():
    return "strict"


@pytest.fixture
async def app(server, driver, second_database, way):
    app = OutboxApp(server, driver, second_database, way)
    async with app.coordinator:
        yield app
    checked_out = app.engine.pool.checkedout()
    await app.outside(app.engine.dispose)
    assert checked_out == 0


@contextmanager
def undone(savepoint):
    with suppress(ZeroDivisionError), entered(savepoint):
        yield
        raise ZeroDivisionError


def list_warnings(caplog, text):
    return [each.getMessage() for each in caplog.records if text in each.getMessage()]


@on("psycopg", "asyncpg", among=POSTGRES)
@each_way_to_join
@pytest.mark.parametrize("in_listener", [False, True])
async def test_import_announces_only_the_stored_rows(app, in_listener, caplog):
    def work(session):
        if in_listener:
            event.listen(session, "before_flush", lambda *_: app.send(key))
        for key in (1, 2, 1, 3):
            with suppress(IntegrityError), session.begin_nested():
                session.add(Note(id=key))
                if not in_listener:
                    app.send(key)

    await app.run_in_session(work)
    assert (app.stored, app.records) == ([1, 2, 3], [2, 3])
    assert not list_warnings(caplog, "discarded")


@on("psycopg", "asyncpg", among=POSTGRES)
async def test_savepoint_discards_a_record_if_it_is_the_sessions_first_use(app):
    def work(session):
        with undone(session.begin_nested()):
            app.send(1)
        app.send(2)

    def request():
        with app.sessions.begin() as session:
            app.call(partial(work, session))

    await app.outside(request)
    assert app.records == [2]


@on("psycopg2", among=POSTGRES)
@each_way_to_join
async def test_each_level_discards_its_own_records(app):
    def work(session):
        with undone(session.begin_nested()), session.begin_nested():
            app.send(1)
        with session.begin_nested():
            with undone(session.begin_nested()):
                app.send(2)
            app.send(3)
        app.send(4)

    await app.run_in_session(work)
    assert app.records == [3, 4]


@on("psycopg_async", "pymysql", among=WITH_CONNECTION)
@each_way_to_join
@pytest.mark.parametrize("is_earlier", [False, True])
async def test_savepoint_covers_writes_through_connection(app, is_earlier):
    def work(session):
        earlier = wait(app.database.connection()) if is_earlier else None
        for key, ending in ((2, undone), (3, entered), (4, undone)):
            with ending(session.begin_nested()):
                connection = wait(app.database.connection())
                execute(earlier or connection, f"INSERT INTO note VALUES ({key}, '')")

    await app.run_in_session(work)
    assert app.stored == [1, 3]


@on("psycopg", among=["psycopg", "psycopg_async"])
async def test_record_in_a_savepoint_of_another_database_aborts(app):
    other = app.other if app.is_async else app.other.blocking

    def work():
        session = wait(other.session())
        with undone(session.begin_nested()):
            connection = wait(other.connection())
            execute(connection, "INSERT INTO entry (note) VALUES ('undone')")
            app.send(1)
        assert execute(connection, "SELECT note FROM entry") == []

    with pytest.raises(TransactionAborted, match=r"savepoint on other .* a write to notes"):
        await app.run(work)
    assert app.records == []


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_cancelled_send_in_a_savepoint_of_another_database_aborts(app, monkeypatch):
    run = AsyncpgDriver.run
    has_inserted = asyncio.Event()

    async def hold_reply(driver, *arguments):
        await run(driver, *arguments)
        has_inserted.set()
        await asyncio.Future()

    def work():
        session = wait(app.other.session())
        with undone(session.begin_nested()):
            wait(session.connection())
            sending = asyncio.create_task(app.events.send("notes", b"1"))
            wait(has_inserted.wait())
            sending.cancel()
            wait(asyncio.wait([sending]))

    monkeypatch.setattr(AsyncpgDriver, "run", hold_reply)
    with pytest.raises(TransactionAborted, match=r"savepoint on other .* a write to notes"):
        await app.run(work)
    assert app.records == []


@on("psycopg", among=POSTGRES)
@pytest.mark.parametrize("kind", ["binds", "router", "connection", "savepoint", "has read"])
async def test_savepoint_covers_records_however_the_session_is_bound(app, kind):
    class Router(Session):
        def get_bind(self, mapper=None, **_):
            return {Note: app.engine}[mapper.class_]

    def work(session):
        with session:
            with undone(session.begin_nested()):
                session.add(Note(id=2))
                app.send(2)
            app.send(3)
            session.commit()

    def work_on_connection():
        with app.engine.begin() as connection:
            count(connection)
            work(Session(connection, join_transaction_mode="create_savepoint"))

    sessions = {
        "binds": Session(binds={Note: app.engine}),
        "router": Router(),
        "savepoint": app.sessions(join_transaction_mode="create_savepoint"),
        "has read": app.sessions(),
    }
    if kind == "has read":
        await app.outside(partial(count, sessions[kind]))
    await app.run(work_on_connection if kind == "connection" else partial(work, sessions[kind]))
    assert (app.stored, app.records) == ([1], [3])


@on("asyncpg", among=["asyncpg", "psycopg_async"])
@each_way_to_join
@pytest.mark.parametrize("flushes_first", [False, True])
async def test_tasks_of_a_block_send_beside_its_flush(app, flushes_first):
    def work(session):
        is_sending = asyncio.Event()
        event.listen(session.connection(), "savepoint", lambda *_: is_sending.set())

        async def call(function, *args, waits):
            if waits:
                await is_sending.wait()
            await greenlet_spawn(function, *args)

        for keys, ending in (((2, 3, 4), undone), ((5, 6, 7), entered)):
            is_sending.clear()
            with ending(session.begin_nested()):
                session.add(Note(id=keys[0]))
                sends = [call(app.send, key, waits=flushes_first) for key in keys]
                wait(asyncio.gather(*sends, call(session.flush, waits=not flushes_first)))

    await app.run_in_session(work)
    assert (app.stored, app.records) == ([1, 5], [5, 6, 7])


@on("psycopg", "asyncpg", among=POSTGRES)
@pytest.mark.parametrize("way", ["session", "strict"])
async def test_record_of_another_task_aborts_if_it_is_discarded(app):
    def work(session):
        outside = copy_context()
        with undone(session.begin_nested()):  # the server never gets this savepoint
            app.send_elsewhere(1, outside)
        with session.begin_nested():
            count(session)
            app.send_elsewhere(2, outside)
        with undone(session.begin_nested()):
            app.send(3)

    def discard(session):
        outside = copy_context()
        with undone(session.begin_nested()):
            count(session)
            app.send_elsewhere(4, outside)

    await app.run_in_session(work)
    with pytest.raises(TransactionAborted, match="also undid a write to notes"):
        await app.run_in_session(discard)
    assert app.records == [1, 2]


@on("asyncpg", among=POSTGRES)
async def test_block_whose_task_sent_the_savepoint_aborts_for_another_tasks_record(app):
    def work(session):
        count(session)
        outside = copy_context()
        with undone(session.begin_nested()):
            app.send_elsewhere(1, copy_context())
            app.send_elsewhere(2, outside)

    with pytest.raises(TransactionAborted, match="also undid a write to notes"):
        await app.run_in_session(work)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])
async def test_psycopg_savepoint_aborts_for_another_tasks_record(app):
    def work():
        outside = copy_context()
        with undone(wait(app.database.connection()).transaction()):
            app.send_elsewhere(1, outside)

    with pytest.raises(TransactionAborted, match="also undid a write to notes"):
        await app.run(work)


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
async def test_overlapping_blocks_of_two_tasks_commit(app):
    second_has_sent = asyncio.Event()
    first_is_done = asyncio.Event()

    def first():
        with app.sessions.begin() as session, session.begin_nested():
            session.add(Note(id=2))
            app.send(2)
            wait(second_has_sent.wait())
        first_is_done.set()

    def second():
        with app.sessions.begin() as session, session.begin_nested():
            session.add(Note(id=3))
            app.send(3)
            second_has_sent.set()
            wait(first_is_done.wait())

    await app.run(lambda: wait(asyncio.gather(greenlet_spawn(first), greenlet_spawn(second))))
    assert (app.stored, sorted(app.records)) == ([1, 2, 3], [2, 3])


@on("psycopg", among=POSTGRES)
async def test_unsent_savepoint_aborts_for_the_work_of_another_session(app):
    def work(session):
        app.send(1)
        with undone(session.begin_nested()):
            app.add(2)

    with pytest.raises(TransactionAborted, match="did not cover a write to notes"):
        await app.run_in_session(work)
    assert (app.stored, app.records) == ([1], [])


@on("psycopg_async", among=WITH_CONNECTION)
async def test_earlier_connection_does_not_make_a_block_undo_the_work_of_others(app):
    def work(session):
        connection = wait(app.database.connection())
        execute(connection, "SELECT 1")
        outside = copy_context()
        with undone(session.begin_nested()):
            session.add(Note(id=3))
            insert = partial(execute, connection, "INSERT INTO note VALUES (2, '')")
            app.call_elsewhere(insert, outside)

    await app.run_in_session(work)
    assert app.stored == [1, 2]


@on("psycopg", among=["psycopg", "psycopg_async"])
async def test_earlier_connection_does_not_make_a_block_discard_another_tasks_record(app):
    def work(session):
        wait(app.database.connection())
        outside = copy_context()
        with undone(session.begin_nested()):
            app.send_elsewhere(1, outside)

    await app.run_in_session(work)
    assert app.records == [1]


@on("psycopg", among=POSTGRES)
@pytest.mark.parametrize("is_undone", [False, True])
async def test_rollback_aborts_if_a_record_precedes_the_savepoint(app, is_undone):
    def work(session):
        ending = undone if is_undone else entered
        with ending(session.begin_nested()), app.engine.begin() as other, other.begin_nested():
            app.send(1)

    with pytest.raises(TransactionAborted, match="did not cover") if is_undone else nullcontext():
        await app.run_in_session(work)
    assert app.records == ([] if is_undone else [1])
