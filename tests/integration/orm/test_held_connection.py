"""A request whose session has read before the transaction needs no second connection.

Each engine has one connection, so a second checkout times out.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import pytest
from sqlalchemy import event, exc, insert, text
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.orm.sqlalchemy import auto_enlist
from syncpoint.participants.orm.sqlalchemy.scope import get_scope
from tests.integration.orm.notes_app import Note, count, on
from tests.support.deadlines import expire
from tests.support.waiting import until, until_blocking

each_kind = on("psycopg", "psycopg_async", "pymysql", "asyncmy")
POSTGRES_DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
on_postgres = on("psycopg", "psycopg_async", among=POSTGRES_DRIVERS)
with_psycopg = on("psycopg", "psycopg_async", among=["psycopg", "psycopg_async"])
FIX = "all connections of the engine of notes are in use.*use that session first"
INSERT = "INSERT INTO note VALUES ({}, '')"


def resolve(app, result):
    return await_only(result) if app.is_async else result


def write_with_helper(app, key):
    app.add(key)


def write_with_session(app, key):
    session = resolve(app, (app.notes if app.is_async else app.notes.blocking).session())
    resolve(app, session.execute(insert(Note), {"id": key}))


def write_with_connection(app, key):
    connection = resolve(app, (app.notes if app.is_async else app.notes.blocking).connection())
    cursor = connection.cursor()
    if app.is_async and app.is_mysql:
        cursor = await_only(cursor.__aenter__())
    resolve(app, cursor.execute(INSERT.format(key)))


def write_with_participant(app, key):
    """Write with a method of the participant that takes a connection from the engine's pool."""
    if app.engine.driver in ("psycopg2", "asyncpg"):  # `connection()` has its own pool of psycopg
        write_with_session(app, key)
    else:
        write_with_connection(app, key)


def write_like_outbox(app, key):
    drivers = app.notes._outbox_drivers
    executor = await_only(drivers.executor()) if app.is_async else drivers.blocking_executor()
    resolve(app, executor.execute(INSERT.format("%s"), [key]))


def list_writers(app):
    writers = [write_with_helper, write_with_session]
    if app.engine.driver == "psycopg":  # the others cannot mix with psycopg
        writers.append(write_with_connection)
    return [*writers, write_like_outbox]


async def serve(app, endpoint, dependency=count, **options):
    """Run a transactional endpoint with a session on which a dependency has read."""

    def request():
        with app.sessions() as session:
            dependency(session)
            return app.call(partial(endpoint, session), **options)

    return await app.outside(request)


@on("psycopg", "psycopg_async", "asyncpg", among=POSTGRES_DRIVERS)
async def test_other_work_uses_the_connection_of_a_joined_session(app):
    def endpoint(write, key, session, *, fails=False):
        session.add(Note(id=key))
        write(app, key + 1)
        session.commit()
        if fails:
            raise KeyError

    for index, write in enumerate(list_writers(app)):
        with pytest.raises(KeyError):
            await serve(app, partial(endpoint, write, 2 * index, fails=True))
        await serve(app, partial(endpoint, write, 2 * index))
        assert app.stored == list(range(2 * index + 2))


@on_postgres
async def test_helper_uses_the_connection_to_which_a_joined_session_is_bound(app):
    def endpoint(session):
        session.add(Note(id=1))
        app.add(2)
        session.commit()

    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            app.call(partial(endpoint, session))

    await app.outside(request)
    assert app.stored == [1, 2]


@on_postgres
async def test_strict_session_discards_its_unsent_changes_after_a_helper_wrote(make):
    app = await make(auto_enlist="strict")

    def endpoint(session):
        session.add(Note(id=1))
        app.add(2)
        session.rollback()

    await serve(app, endpoint)
    assert app.stored == [2]


@on_postgres
async def test_session_that_read_and_added_before_the_call_flushes_in_it(app):
    def endpoint(session):
        session.add(Note(id=2))
        session.commit()

    def request():
        with app.sessions() as session:
            count(session)
            session.add(Note(id=1))
            app.call(partial(endpoint, session))

    await app.outside(request)
    assert app.stored == [1, 2]


@on_postgres
async def test_helper_chooses_the_isolation_level_of_a_held_connection(app):
    def endpoint(session):
        session.add(Note(id=1))
        with app.engine.execution_options(isolation_level="SERIALIZABLE").connect() as connection:
            level = connection.scalar(text("SHOW transaction_isolation"))
        session.commit()
        return level

    assert await serve(app, endpoint) == "serializable"


@on("pymysql", "asyncmy", among=["pymysql", "aiomysql", "asyncmy"])
async def test_helper_chooses_the_isolation_level_on_mysql(make):
    app = await make(auto_enlist="strict", pool_size=2)

    def endpoint(session):
        session.add(Note(id=1))
        with app.engine.execution_options(isolation_level="SERIALIZABLE").connect() as connection:
            level = connection.get_isolation_level()
        session.commit()
        return level

    assert await serve(app, endpoint) == "SERIALIZABLE" and app.stored == [1]


@on_postgres
@pytest.mark.parametrize(
    ("module", "expected"), [("shop", "b"), ("opentelemetry.instrumentation.sqlalchemy", "a")]
)
async def test_helper_runs_checkout_listeners_unless_they_are_for_metrics(make, module, expected):
    app = await make(auto_enlist="strict", pool_size=2)
    tenants = ["b", "a"]

    def select_tenant(_, entry, __):
        entry.info["tenant"] = tenants.pop()

    def endpoint(session):
        session.add(Note(id=1))
        with app.engine.connect() as connection:
            tenant = connection.info["tenant"]
        session.commit()
        return tenant

    select_tenant.__module__ = module
    event.listen(app.engine, "checkout", select_tenant)
    assert await serve(app, endpoint) == expected


@on_postgres
async def test_local_settings_of_a_held_connection_wait_for_its_session(app):
    paths = []

    def endpoint(session):
        session.add(Note(id=1))
        with app.sessions() as helper:
            paths.append(helper.scalar(text("SHOW search_path")))
        paths.append(session.scalar(text("SHOW search_path")))
        session.commit()

    set_tenant = text("SET LOCAL search_path = a, public")
    await serve(app, endpoint, lambda session: session.execute(set_tenant))
    assert paths == ['"$user", public', "a, public"] and app.stored == [1]


@with_psycopg
@pytest.mark.parametrize("pause", ["hand_over_connection", "begin_guarded"])
async def test_session_waits_while_a_concurrent_helper_enlists_its_connection(
    make, monkeypatch, pause
):
    app = await make(auto_enlist="strict")
    original = getattr(auto_enlist, pause)
    steps = []

    def wait_for(step):
        resolve(app, (until if app.is_async else until_blocking)(lambda: step in steps))

    def let_session_run(*args, **options):
        steps.append("helper")
        wait_for("session")
        return original(*args, **options)

    def read_tenant(session):
        wait_for("helper")
        steps.append("session")
        return session.scalar(text("SHOW app.tenant"))

    def helper():
        with app.sessions.begin() as other:
            other.execute(text("SET LOCAL app.tenant TO DEFAULT"))  # the session may run first
            other.add(Note(id=2))

    def endpoint(session):
        session.add(Note(id=1))
        calls = helper, partial(read_tenant, session)
        if app.is_async:
            _, tenant = await_only(asyncio.gather(*map(greenlet_spawn, calls)))
        else:
            with ThreadPoolExecutor(2) as threads:
                futures = [threads.submit(copy_context().run, call) for call in calls]
            _, tenant = (future.result() for future in futures)
        session.commit()
        return tenant

    monkeypatch.setattr(auto_enlist, pause, let_session_run)
    set_tenant = text("SET LOCAL app.tenant = 'a'")
    assert await serve(app, endpoint, lambda session: session.execute(set_tenant)) == "a"
    assert app.stored == [1, 2] and steps.count("helper") == 1


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
async def test_abort_during_a_helpers_handover_leaves_the_connection_idle(make, monkeypatch):
    app = await make(auto_enlist="strict")
    hand_over = auto_enlist.hand_over_connection
    is_handing_over = asyncio.Event()
    helpers = []

    def wait_for_abort(*args, **options):
        scope = get_scope(current())
        is_handing_over.set()
        await_only(until(lambda: scope.has_ended))
        monkeypatch.undo()
        return hand_over(*args, **options)

    def endpoint(session):
        session.add(Note(id=1))
        helpers.append(asyncio.create_task(greenlet_spawn(app.add, 2)))
        await_only(is_handing_over.wait())
        raise ZeroDivisionError

    monkeypatch.setattr(auto_enlist, "hand_over_connection", wait_for_abort)
    set_tenant = text("SET LOCAL app.tenant = 'a'")
    with pytest.raises(ZeroDivisionError):
        await serve(app, endpoint, lambda session: session.execute(set_tenant))
    with pytest.raises(TransactionError, match="nothing can enlist"):
        await helpers[0]
    async with app.given.connect() as connection:
        assert await connection.scalar(text("SHOW app.tenant")) == ""


@pytest.mark.parametrize("driver", ["psycopg_async"])
async def test_session_can_use_a_connection_that_an_earlier_call_opened(make):
    app = await make(auto_enlist="strict")

    def store(connection):
        with Session(connection) as session, session.begin():
            session.add(Note(id=1))

    def request():
        with app.call(app.engine.connect) as connection:
            app.call(partial(store, connection))

    await app.outside(request)
    assert app.stored == [1]


@on_postgres
async def test_held_connection_is_returned_when_the_shared_one_is_lost(make):
    app = await make(auto_enlist="strict", pool_size=2)

    def endpoint(session):
        app.add(1)
        session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    with pytest.raises(exc.DBAPIError):
        await serve(app, endpoint, count)
    assert app.engine.pool.checkedout() == 0


@with_psycopg
async def test_lost_held_connection_aborts_as_retryable(make):
    app = await make(auto_enlist="strict")

    def lose_connection(session):
        pid = session.scalar(text("SELECT pg_backend_pid()"))
        app.query(f"SELECT pg_terminate_backend({pid}, 10000)")

    def endpoint(session):
        session.add(Note(id=1))
        write_with_connection(app, 2)
        session.commit()

    await serve(app, endpoint, lose_connection, attempts=2)
    assert app.stored == [1, 2]


@each_kind
async def test_held_connection_that_has_written_is_not_shared(make):
    app = await make(auto_enlist="strict", pool_size=2)

    def endpoint(session):
        session.add(Note(id=2))
        with app.sessions() as helper:
            assert count(helper) == 0
        session.commit()

    with pytest.raises(ConfigurationError, match="transaction"):
        await serve(app, endpoint, lambda session: session.execute(insert(Note), {"id": 1}))
    assert app.stored == []


@each_kind
async def test_pool_timeout_names_the_session_that_has_not_joined(make):
    app = await make(pool_timeout=0.01)  # timing: no connection is returned
    with pytest.raises(exc.TimeoutError, match=f"QueuePool limit.*{FIX}"):
        await serve(app, lambda _: write_with_helper(app, 1))
    with pytest.raises(TransactionAborted, match=FIX) as raised:
        await serve(app, lambda _: write_with_participant(app, 1))
    assert raised.value.retryable

    def endpoint(session):
        session.connection()
        write_with_participant(app, 1)

    await serve(app, endpoint)
    assert app.stored == [1]


@each_kind
@pytest.mark.parametrize("write", [write_with_helper, write_with_participant])
async def test_deadline_names_the_session_that_has_not_joined(make, write):
    app = await make(auto_enlist="strict", pool_timeout=None)
    held = await app.outside(app.engine.connect)
    transactions = []

    def endpoint():
        transactions.append(current())
        write(app, 1)

    request = asyncio.create_task(app.run(endpoint, timeout=60))
    try:
        [transaction] = await until(lambda: transactions)
        await until(lambda: list(auto_enlist._report_pool_waits(transaction)))
        expire(transaction)
        await until(lambda: transaction.is_over)
    finally:
        await app.outside(held.close)  # a thread cannot be cancelled
    with pytest.raises(TransactionAborted, match=f"deadline.*{FIX}"):
        await request


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_return_waits_while_a_task_takes_over_the_held_connection(app, monkeypatch):
    """A failed flush would otherwise roll that connection back in the middle of the hand-over."""
    is_handing_over = asyncio.Event()
    is_committing = asyncio.Event()
    hand_over = auto_enlist.hand_over_connection
    steps = []

    def hand_over_late(*args, **options):
        is_handing_over.set()
        await_only(is_committing.wait())
        steps.append("hand-over")
        return hand_over(*args, **options)

    def check_out():
        app.engine.connect().close()

    def function(session, tasks):
        current().before_commit(is_committing.set)
        session.add(Note(id=1))
        tasks.append(asyncio.create_task(greenlet_spawn(check_out)))
        await_only(is_handing_over.wait())

    def request():
        tasks = []
        with app.sessions.begin() as session:
            count(session)
            event.listen(session, "before_commit", lambda _: steps.append("commit"))
            app.call(partial(function, session, tasks))
        await_only(asyncio.wait(tasks))
        tasks[0].exception()  # the end of the transaction may have refused its connection

    monkeypatch.setattr(auto_enlist, "hand_over_connection", hand_over_late)
    await app.outside(request)
    assert steps[:2] == ["hand-over", "commit"]
    assert app.stored == [1]


def close(session):
    session.close()


def fail_flush(session):
    def reject(*_):
        raise ZeroDivisionError

    event.listen(Note, "before_insert", reject)
    try:
        session.add(Note(id=9))
        with pytest.raises(ZeroDivisionError):
            session.flush()
    finally:
        event.remove(Note, "before_insert", reject)
    session.rollback()


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
@pytest.mark.parametrize("end", [Session.rollback, close, fail_flush])
@pytest.mark.parametrize("pause", ["hand_over_connection", "begin_guarded"])
async def test_session_ends_while_a_task_takes_over_its_connection(app, monkeypatch, end, pause):
    is_paused = asyncio.Event()
    may_resume = asyncio.Event()
    step = getattr(auto_enlist, pause)

    def run_late(*args, **options):
        is_paused.set()
        await_only(may_resume.wait())
        return step(*args, **options)

    def write():
        with app.engine.begin() as connection:
            connection.execute(text(INSERT.format(1)))

    def function(session):
        session.add(Note(id=8))
        task = asyncio.create_task(greenlet_spawn(write))
        await_only(is_paused.wait())
        may_resume.set()  # it takes effect when the session first waits
        end(session)
        assert app.engine.pool.checkedin() == 0
        await_only(task)

    def request():
        with app.sessions() as session:
            count(session)
            app.call(partial(function, session))

    monkeypatch.setattr(auto_enlist, pause, run_late)
    await app.outside(request)
    assert app.stored == [1]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
@pytest.mark.parametrize("end", [Session.rollback, close, fail_flush])
async def test_task_does_not_take_over_a_connection_that_is_rolling_back(app, end):
    def write():
        with app.engine.begin() as connection:
            connection.execute(text(INSERT.format(1)))

    def function(session):
        session.add(Note(id=8))
        task = asyncio.create_task(greenlet_spawn(write))  # it starts during the ROLLBACK
        end(session)
        await_only(task)
        assert app.engine.pool.checkedin() == 0

    def request():
        with app.sessions() as session:
            count(session)
            app.call(partial(function, session))

    await app.outside(request)
    assert app.stored == [1]
