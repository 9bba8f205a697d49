"""A call that returns has stored all work of its sessions. Otherwise it raises a clear error."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial
from operator import methodcaller
from unittest.mock import Mock

import psycopg
import pytest
from sqlalchemy import event, insert
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.orm import late_writes
from syncpoint.participants.orm.sqlalchemy.enlisted_connection import ConnectionGuard
from tests.integration.orm.notes_app import Note, count, on, run_concurrently
from tests.support.servers.postgres import query
from tests.support.waiting import until, until_blocking

pytestmark = on("psycopg", "asyncpg")
each_mode = pytest.mark.parametrize("mode", ["strict", False])


class Declined(Exception):
    pass


def enlist(app, session):
    if app.is_async:
        await_only(app.notes.enlist(session._proxy, flush_on_commit=True))
    else:
        app.notes.blocking.enlist(session, flush_on_commit=True)


def create_session(app):
    if not app.is_async:
        return Session(app.engine)
    proxy = AsyncSession(app.given)
    proxy.sync_session._proxy = proxy
    return proxy.sync_session


async def test_write_that_waited_behind_a_savepoint_aborts_with_its_rollback(make, monkeypatch):
    app = await make(auto_enlist="strict")
    steps = []
    is_writing = asyncio.Event()
    after_execute = ConnectionGuard.after_execute
    lock_statement = ConnectionGuard._lock_statement

    def wait_for(step):
        is_done = lambda: step in steps  # noqa: E731
        await_only(until(is_done)) if app.is_async else until_blocking(is_done)

    def hold_savepoint(guard, statement, rowcount):
        if statement.startswith("SAVEPOINT"):
            steps.append("savepoint")
            # A task holds no lock here, so the write could finish during a poll's pause.
            await_only(is_writing.wait()) if app.is_async else wait_for("write")
        after_execute(guard, statement, rowcount)

    def note_write(guard):
        if "savepoint" in steps:
            steps.append("write")
            is_writing.set()
        lock_statement(guard)

    def roll_back_savepoint():
        with app.sessions.begin() as session, suppress(Declined), session.begin_nested():
            session.connection()
            wait_for("stored")
            raise Declined

    def store():
        wait_for("savepoint")
        app.add(1)
        steps.append("stored")

    monkeypatch.setattr(ConnectionGuard, "after_execute", hold_savepoint)
    monkeypatch.setattr(ConnectionGuard, "_lock_statement", note_write)
    with pytest.raises(TransactionAborted, match="savepoint was rolled back after another task"):
        await app.run(lambda: run_concurrently(app, roll_back_savepoint, store))
    assert app.stored == []


@each_mode
@pytest.mark.parametrize("catches", [False, True])
async def test_retry_without_the_changes_from_before_the_call_aborts(make, mode, catches):
    app = await make(auto_enlist=mode)
    failures = [TransactionAborted("try again", retryable=True)]

    def pay(session):
        with suppress(ConfigurationError if catches else ()):
            if not mode:
                enlist(app, session)
            session.add(Note(id=2))
        if failures:
            raise failures.pop()
        if not mode:
            enlist(app, session)
        session.add(Note(id=3))
        session.commit()

    def request():
        with create_session(app) as session:
            session.add(Note(id=1))
            app.call(partial(pay, session), attempts=2)

    expected = TransactionAborted if catches else ConfigurationError
    with pytest.raises(expected, match="a retry would commit without them"):
        await app.outside(request)
    assert app.stored == []


async def test_retry_that_only_commits_the_changes_from_before_the_call_aborts(make):
    app = await make(auto_enlist="strict")
    failures = [TransactionAborted("try again", retryable=True)]
    commits = []

    def pay(session):
        app.add(2)
        session.commit()
        if failures:
            raise failures.pop()

    def request():
        with app.sessions() as session:
            event.listen(session, "after_commit", commits.append)
            session.add(Note(id=1))
            app.call(partial(pay, session), attempts=2)

    with pytest.raises(ConfigurationError, match="a retry would commit without them"):
        await app.outside(request)
    assert app.stored == [] and commits == []


@pytest.mark.parametrize("use", ["flush", "change"])
async def test_retry_that_only_uses_a_discarded_object_aborts(make, use):
    app = await make(auto_enlist="strict")
    failures = [TransactionAborted("try again", retryable=True)]
    note = Note(id=1)

    def pay(session):
        app.add(2)
        if use == "flush":
            session.flush()
        else:
            note.body = "paid"
        if failures:
            raise failures.pop()

    def request():
        with app.sessions() as session:
            session.add(note)
            app.call(partial(pay, session), attempts=2)

    with pytest.raises(ConfigurationError, match="a retry would commit without them"):
        await app.outside(request)
    assert app.stored == []


async def test_retry_without_the_writes_from_before_the_call_aborts(make):
    app = await make(auto_enlist="strict")
    failures = [TransactionAborted("try again", retryable=True)]

    def pay(session):
        session.add(Note(id=2))
        if failures:
            raise failures.pop()
        session.commit()

    def request():
        with app.sessions() as session:
            session.execute(insert(Note), {"id": 1})
            app.call(partial(pay, session), attempts=2)

    with pytest.raises(ConfigurationError, match="rolled the writes back"):
        await app.outside(request)
    assert app.stored == []


async def test_call_does_not_commit_a_write_from_before_it(make):
    app = await make(auto_enlist="strict")

    def request():
        with app.sessions() as session:
            session.execute(insert(Note), {"id": 1})
            app.call(partial(session.add, Note(id=2)), attempts=1)

    with pytest.raises(ConfigurationError, match=r"transaction that (has|may have) written"):
        await app.outside(request)
    assert app.stored == []


async def test_session_continues_after_a_call_has_used_only_its_connection(make):
    app = await make(auto_enlist="strict")

    def request():
        with app.sessions() as session:
            count(session)
            app.call(partial(count, session.connection()), attempts=1)
            session.add(Note(id=1))
            session.commit()

    await app.outside(request)
    assert app.stored == [1]


@pytest.mark.parametrize(
    ("error", "next_name", "rolls_back"),
    [
        (Declined(), "pay", False),
        (TransactionAborted("try again", retryable=True), "audit", False),
        (TransactionAborted("try again", retryable=True), "pay", True),
    ],
)
async def test_call_that_is_no_retry_continues_without_discarded_changes(
    make, error, next_name, rolls_back
):
    app = await make(auto_enlist="strict")

    def fail(session):
        session.add(Note(id=2))
        raise error

    def record(session):
        session.add(Note(id=3))
        session.commit()

    def request():
        with app.sessions() as session:
            session.add(Note(id=1))
            with pytest.raises(type(error)):
                app.call(partial(fail, session), name="pay")
            if rolls_back:
                session.rollback()
            app.call(partial(record, session), name=next_name)

    await app.outside(request)
    assert app.stored == [3]


@each_mode
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("depth", [1, 2])
async def test_callback_that_changes_a_flushed_session_aborts(make, mode, commits, depth):
    app = await make(auto_enlist=mode)

    def register(session, remaining):
        if remaining:
            current().before_commit(partial(register, session, remaining - 1))
        else:
            session.add(Note(id=2))

    def endpoint(session):
        if not mode:
            enlist(app, session)
        count(session)
        if commits or not mode:
            session.add(Note(id=1))
        if commits:
            session.commit()
        register(session, depth)

    def request():
        with create_session(app) as session:
            app.call(partial(endpoint, session), attempts=1)

    with pytest.raises(TransactionAborted, match="changed a session after its last flush"):
        await app.outside(request)
    assert app.stored == []


@pytest.mark.parametrize("has_block", [False, True])
async def test_task_that_changes_its_session_during_the_commit_fails(app, has_block):
    errors = []

    def store():
        with app.sessions() as session, session.begin() if has_block else nullcontext():
            count(session)
            yield
            session.add(Note(id=1))
            if not has_block:
                session.commit()

    def resume(steps):
        try:
            next(steps, None)
        except TransactionError as error:
            errors.append(str(error))

    def endpoint():
        steps = store()
        next(steps)
        finish = partial(copy_context().run, run_concurrently, app, partial(resume, steps))
        if app.is_async:
            context = copy_context()
            finish = partial(asyncio.create_task, greenlet_spawn(resume, steps), context=context)
        current().after_end(lambda _: finish(), first=True)

    await app.run(endpoint)
    assert errors == ["this session's transaction is committing: finish its work in the body"]
    assert app.stored == []


async def test_change_while_the_commit_releases_a_tasks_savepoint_names_the_cause(make):
    app = await make(auto_enlist=False)

    def endpoint():
        session = create_session(app)
        enlist(app, session)
        savepoint = session.begin_nested().__enter__()  # the task is still in its block

        @event.listens_for(session, "after_transaction_end")
        def continue_task(_, ended):
            if ended is savepoint:
                session.add(Note(id=1))

    with pytest.raises(InvalidRequestError, match="let the function wait for its tasks"):
        await app.run(endpoint)
    assert app.stored == []


async def test_task_that_sets_an_attribute_during_the_commit_fails(app):
    """The commit would expire the object, so the task's own commit() would store nothing."""
    errors = []

    def change(note):
        try:
            note.body = "late"
        except TransactionError as error:
            errors.append(str(error))

    def endpoint():
        session = app.sessions()
        note = Note(id=1)
        session.add(note)
        session.commit()
        finish = partial(copy_context().run, run_concurrently, app, partial(change, note))
        if app.is_async:
            context = copy_context()
            finish = partial(asyncio.create_task, greenlet_spawn(change, note), context=context)
        current().after_end(lambda _: finish(), first=True)

    await app.run(endpoint)
    assert errors == ["this session's transaction is committing: finish its work in the body"]


async def test_listener_that_changes_another_flushed_session_aborts(make):
    app = await make(auto_enlist="strict")

    def endpoint():
        first, second = create_session(app), create_session(app)
        enlist(app, first)
        enlist(app, second)
        first.add(Note(id=1))
        second.add(Note(id=2))
        event.listen(second, "before_commit", lambda _: first.add(Note(id=3)))

    with pytest.raises(TransactionAborted, match="changed a session after its last flush"):
        await app.run(endpoint)
    assert app.stored == []


@pytest.mark.parametrize(
    "use",
    [
        count,
        methodcaller("begin_nested"),
        methodcaller("flush"),
        lambda session: session.connection({"bind": session.bind}),
    ],
    ids=["query", "nested", "flush", "connection"],
)
async def test_callback_that_uses_a_flushed_session_names_the_cause(make, use):
    app = await make(auto_enlist="strict")

    def callback(session):
        session.add(Note(id=2))
        use(session)

    def endpoint():
        session = app.sessions()
        session.add(Note(id=1))
        current().before_commit(partial(callback, session))

    with pytest.raises(TransactionError, match="finish its work in the body"):
        await app.run(endpoint)


@pytest.mark.parametrize("rolls_back", [False, True])
async def test_savepoint_that_another_rollback_destroyed_can_only_be_released(make, rolls_back):
    app = await make(auto_enlist="strict")

    def endpoint():
        with app.sessions.begin() as first, app.sessions.begin() as second:
            outer = first.begin_nested()
            with suppress(Declined), second.begin_nested():
                count(second)
                count(first)  # only now is its savepoint sent
                raise Declined
            first.add(Note(id=1))
            outer.rollback() if rolls_back else outer.commit()

    with (
        pytest.raises(TransactionAborted, match="has destroyed it") if rolls_back else nullcontext()
    ):
        await app.run(endpoint)
    assert app.stored == ([] if rolls_back else [1])


@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_use_after_a_call_in_the_callers_block_names_the_cause(make, kind):
    app = await make(auto_enlist="strict")

    def request():
        with app.sessions() if kind == "session" else app.engine.connect() as target:
            with target.begin():
                app.call(lambda: target.execute(insert(Note), {"id": 1}) and None, attempts=1)
                with pytest.raises(InvalidRequestError, match="move the block into the function"):
                    count(target)
            return count(target)

    assert await app.outside(request) == 1


@pytest.mark.parametrize("is_raw", [False, True])
async def test_connection_that_is_first_used_during_the_commit_stores_its_work(make, is_raw):
    app = await make(auto_enlist="strict", pool_size=2)
    tasks = []

    def write(connection):
        with closing(connection):
            if is_raw:
                connection.cursor().execute("INSERT INTO note (id) VALUES (2)")
            else:
                connection.execute(insert(Note).values(id=2))
            connection.commit()

    def endpoint():
        app.add(1)
        late = partial(write, app.engine.raw_connection() if is_raw else app.engine.connect())
        context = copy_context()

        def start(_):
            if app.is_async:
                task = asyncio.create_task(greenlet_spawn(late), context=context, eager_start=True)
                tasks.append(task)
            else:
                context.run(run_concurrently, app, late)

        current().after_end(start, first=True)

    await app.run(endpoint)
    await asyncio.gather(*tasks)
    assert app.stored == [1, 2]


async def test_rejected_flush_of_earlier_work_aborts_also_with_create_savepoint(make):
    app = await make(auto_enlist="strict", pool_size=2)

    def request():
        with Session(app.engine, join_transaction_mode="create_savepoint") as session:
            session.begin()
            session.execute(insert(Note).values(id=1))
            session.add(Note(id=2))

            def endpoint():
                with pytest.raises(ConfigurationError, match="written"):
                    session.flush()
                app.add(3)

            app.call(endpoint)

    with pytest.raises(TransactionAborted):
        await app.outside(request)
    assert app.stored == []


@pytest.mark.parametrize("use", ["cursor", "info first", "empty context", "driver"])
async def test_raw_connection_waits_for_the_outcome_of_the_commit(
    make, second_database, monkeypatch, use
):
    app = await make(auto_enlist="strict", pool_size=2)
    waiting = Mock(wraps=late_writes._wait_for_commit)
    monkeypatch.setattr(late_writes, "_wait_for_commit", waiting)
    threads = ThreadPoolExecutor(1)
    writes = []

    def write(connection):
        with closing(connection):
            if use == "info first":
                connection.info["is_late"] = True
            target = connection.driver_connection if use == "driver" else connection
            target.cursor().execute("INSERT INTO note (id) VALUES (2)")
            connection.commit()

    async def write_on_driver(connection):
        try:
            await connection.driver_connection.execute("INSERT INTO note (id) VALUES (2)")
        finally:
            await greenlet_spawn(connection.close)

    def endpoint():
        app.add(1)
        if app.is_async:
            await_only(await_only(app.other.connection()).execute("INSERT INTO held VALUES (1)"))
        else:
            app.other.blocking.connection().execute("INSERT INTO held VALUES (1)")
        return app.engine.raw_connection(), Context() if use == "empty context" else copy_context()

    with threads, psycopg.connect(second_database) as holder:
        holder.execute("DROP TABLE IF EXISTS held")
        holder.execute("CREATE TABLE held (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        holder.commit()
        holder.execute("INSERT INTO held VALUES (1)")  # the vote waits for it, and then fails
        call = asyncio.create_task(app.run(lambda: writes.append(endpoint())))
        await until(lambda: writes)
        await until(lambda: query(second_database, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        ((raw, context),) = writes
        if app.is_async:
            late = write_on_driver(raw) if use == "driver" else greenlet_spawn(write, raw)
            writing = asyncio.create_task(late, context=context)
        else:
            writing = asyncio.wrap_future(threads.submit(context.run, write, raw))
        await until(lambda: waiting.called or writing.done())
        holder.commit()
        with pytest.raises(TransactionAborted):
            await call
        with pytest.raises(TransactionError, match="has aborted"):
            await writing
        holder.execute("DROP TABLE held")
    assert app.stored == []


async def test_cursor_of_an_open_raw_connection_fails_after_the_end(make):
    app = await make(auto_enlist="strict")

    def request():
        cursor = app.call(lambda: app.engine.raw_connection().cursor())
        errors = app.engine.dialect.loaded_dbapi.Error
        with pytest.raises(errors):
            cursor.execute("INSERT INTO note (id) VALUES (1)")
        app.add(2)

    await app.outside(request)
    assert app.stored == [2]
