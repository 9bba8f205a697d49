"""A session's tenant is in effect before each of its statements, or the statement raises.

A row's `body` defaults to the tenant, so each test compares the tenants with which rows are stored.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.participants.orm.sqlalchemy.local_settings import SettingsSwitch
from tests.integration.orm.notes_app import Note, count, on, run_concurrently
from tests.integration.orm.tenant_requests import (
    failing_once,
    join_without_statement,
    on_postgres,
    read_tenants,
    select_tenant,
    serve,
    write,
)
from tests.support.waiting import until

with_psycopg = on("psycopg", "psycopg_async", among=["psycopg", "psycopg_async"])
SWITCH_TENANT = """
CREATE OR REPLACE FUNCTION switch_tenant(name text) RETURNS text LANGUAGE sql
    AS $$ SELECT set_config('app.tenant', name, true) $$"""


class Declined(Exception):
    pass


@pytest.fixture
async def app(make):
    app = await make(auto_enlist="strict", pool_size=4)
    app.query("ALTER TABLE note ALTER body SET DEFAULT current_setting('app.tenant', true)")
    return app


def resolve(app, result):
    return await_only(result) if app.is_async else result


FIRST_ATTEMPTS = {
    "no-statement": join_without_statement,
    "statement": count,
    "empty-commit": lambda session: session.commit(),
    "rollback": lambda session: (join_without_statement(session), session.rollback()),
    "close": lambda session: (join_without_statement(session), session.close()),
}


def retry_with_attempts(app, endpoint):
    app.call(endpoint, attempts=2)


def retry_in_own_loop(app, endpoint):
    with pytest.raises(TransactionAborted):
        app.call(endpoint, attempts=1)
    app.call(endpoint, attempts=1)


def retry_around_requires_new(app, endpoint):
    app.call(lambda: app.call(endpoint, propagation="requires_new"), attempts=2)


def retry_inside_requires_new(app, endpoint):
    app.call(lambda: app.call(endpoint, propagation="requires_new", attempts=2), attempts=1)


RETRIES = [
    retry_with_attempts,
    retry_in_own_loop,
    retry_around_requires_new,
    retry_inside_requires_new,
]


@on_postgres
async def test_tenant_is_kept_in_each_kind_of_retry(app):
    def request(retry, first_attempt, session):
        def store():
            session.commit()
            app.call(lambda: write(app.provide_session(), 1), attempts=1)
            session.rollback()
            write(session, 2)
            session.commit()

        retry(app, failing_once(app, partial(first_attempt, session), store))

    for retry in RETRIES:
        for name, first_attempt in FIRST_ATTEMPTS.items():
            app.query("DELETE FROM note")
            await serve(app, partial(request, retry, first_attempt), "ash")
            assert read_tenants(app) == ["ash", "ash"], (retry.__name__, name)


@on_postgres
async def test_tenant_outlasts_a_call_that_has_not_ended_the_sessions_transaction(app):
    def join_and_withdraw(session):
        join_without_statement(session)
        session.expunge_all()

    def request(session):
        app.call(lambda: count(session), attempts=1)
        app.call(lambda: join_and_withdraw(session), attempts=1)
        session.rollback()
        select_tenant(session, "birch")
        app.call(lambda: count(session), attempts=1)
        app.call(lambda: count(session), attempts=1)
        with session.begin_nested():
            write(session, 1)
        session.commit()
        write(session, 2)
        session.commit()

    await serve(app, request, "ash")
    assert read_tenants(app) == ["birch", ""]


@on_postgres
async def test_tenant_outlasts_a_commit_under_requires_new_until_its_caller_commits(app):
    def request(session):
        keys = iter([1, 2])

        def store():
            write(session, next(keys))
            session.commit()

        store_alone = partial(app.call, store, propagation="requires_new")
        app.call(failing_once(app, store_alone, store_alone), attempts=2)
        write(session, 3)
        session.commit()

    await serve(app, request, "ash")
    assert read_tenants(app) == ["ash", "ash", ""]


@on_postgres
async def test_tenant_lasts_for_each_call_in_the_callers_block(app):
    def request():
        with app.sessions() as session:
            with session.begin():
                select_tenant(session, "ash")
                app.call(partial(write, session, 1), attempts=1)
                app.call(
                    failing_once(app, session.connection, partial(write, session, 2)), attempts=2
                )
                with pytest.raises(TransactionAborted):
                    app.call(failing_once(app, session.connection, None), attempts=1)
                with pytest.raises(InvalidRequestError, match="move the block into the function"):
                    session.add(Note(id=3))
            with session.begin():
                write(session, 4)

    await app.outside(request)
    assert read_tenants(app) == ["ash", "ash", ""]


@on_postgres
async def test_tenant_ends_with_a_call_that_has_committed_the_session(app):
    def request(session):
        app.call(session.commit, attempts=1)
        with session.begin():
            write(session, 1)

    await serve(app, request, "ash")
    assert read_tenants(app) == [""]


@on_postgres
async def test_lost_tenant_rejects_every_statement_until_a_rollback(app):
    def fail(session):
        join_without_statement(session)
        raise TransactionAborted("try again", retryable=True)

    def request(session):
        session.execute(text("SELECT pg_advisory_xact_lock(1)"))  # it can no longer join
        with pytest.raises(TransactionAborted):
            app.call(lambda: fail(session), attempts=1)
        for _ in range(2):
            with pytest.raises(ConfigurationError, match="settings could not be read"):
                app.call(lambda: write(session, 1), attempts=1)
            with pytest.raises(ConfigurationError, match="settings could not be read"):
                write(session, 1)
        session.rollback()
        write(session, 2)
        session.commit()

    await serve(app, request, "ash")
    assert app.stored == [2]


@on_postgres
@pytest.mark.parametrize("is_selected_in_call", [False, True])
async def test_sessions_of_two_tenants_alternate(app, is_selected_in_call):
    def endpoint(first, second):
        if is_selected_in_call:
            first.execute(text("SET LOCAL app.tenant = 'cedar'"))
            select_tenant(second, "elm")
        for key, session in enumerate([first, second, first, second]):
            write(session, key)
        first.commit()
        second.commit()

    await serve(app, lambda *both: app.call(partial(endpoint, *both)), "ash", "birch")
    assert read_tenants(app) == (["cedar", "elm"] if is_selected_in_call else ["ash", "birch"]) * 2


@on_postgres
async def test_tenants_of_listeners_stay_apart_in_concurrent_sessions(app):
    def store(tenant, keys):
        with app.sessions.begin() as session:
            event.listen(session, "after_begin", lambda _, __, each: select_tenant(each, tenant))
            for key in keys:
                write(session, key)

    calls = partial(store, "ash", range(10)), partial(store, "birch", range(10, 20))
    await app.run(lambda: run_concurrently(app, *calls))
    assert read_tenants(app) == ["ash"] * 10 + ["birch"] * 10


@on_postgres
async def test_tenant_that_a_function_has_changed_is_restored_after_another_session(app):
    app.query(SWITCH_TENANT)

    def endpoint(first, second):
        first.execute(text("SELECT switch_tenant('cedar')"))
        write(second, 1)
        write(first, 2)
        first.commit()
        second.commit()

    await serve(app, lambda *both: app.call(partial(endpoint, *both)), "ash", "birch")
    assert read_tenants(app) == ["birch", "cedar"]


@contextmanager
def savepoint_of_other_session(app):
    with app.sessions() as other, suppress(Declined), other.begin_nested():
        count(other)
        yield
        raise Declined


@contextmanager
def savepoint_in_sql(app):
    with app.sessions() as other:
        other.execute(text("SAVEPOINT own"))
        yield
        other.execute(text("ROLLBACK TO own"))


@contextmanager
def savepoint_on_raw_cursor(app):
    with closing(app.engine.raw_connection()) as raw:
        raw.cursor().execute("SAVEPOINT own")
        yield
        raw.cursor().execute("ROLLBACK TO own")


@contextmanager
def savepoint_of_connection(app):
    connection = resolve(app, (app.notes if app.is_async else app.notes.blocking).connection())
    block = connection.transaction(force_rollback=True)
    resolve(app, block.__aenter__() if app.is_async else block.__enter__())
    yield
    resolve(app, (block.__aexit__ if app.is_async else block.__exit__)(None, None, None))


@with_psycopg
@pytest.mark.parametrize(
    "savepoint",
    [
        savepoint_of_other_session,
        savepoint_in_sql,
        savepoint_on_raw_cursor,
        savepoint_of_connection,
    ],
)
async def test_tenant_survives_a_savepoint_around_the_sessions_first_statement(app, savepoint):
    def endpoint(session):
        with savepoint(app):
            count(session)
        write(session, 1)
        session.commit()

    await serve(app, lambda session: app.call(partial(endpoint, session)), "ash")
    assert read_tenants(app) == ["ash"]


@on_postgres
async def test_tenant_of_the_call_follows_only_the_sessions_own_savepoints(app):
    def endpoint(session):
        with savepoint_of_other_session(app):
            select_tenant(session, "birch")
        write(session, 1)
        with suppress(Declined), session.begin_nested():
            select_tenant(session, "cedar")
            with app.sessions() as other:
                select_tenant(other, "elm")
            raise Declined
        write(session, 2)
        session.commit()

    await serve(app, lambda session: app.call(partial(endpoint, session)), "ash")
    assert read_tenants(app) == ["birch", "birch"]


@with_psycopg
async def test_rollback_between_the_check_and_a_write_aborts(app, monkeypatch):
    activate = SettingsSwitch.activate

    def endpoint(session):
        block = savepoint_of_connection(app)
        block.__enter__()
        count(session)

        def roll_back_afterwards(switch, guard):
            activate(switch, guard)
            monkeypatch.undo()
            block.__exit__(None, None, None)

        monkeypatch.setattr(SettingsSwitch, "activate", roll_back_afterwards)
        write(session, 1)
        session.commit()

    with pytest.raises(TransactionAborted, match="undid the session's settings"):
        await serve(app, lambda session: app.call(partial(endpoint, session)), "ash")
    assert app.stored == []


@on_postgres
async def test_one_sessions_tenant_costs_no_statement_after_the_first(app, monkeypatch):
    def endpoint(session):
        count(session)
        monkeypatch.delattr(SettingsSwitch, "_read")
        select_tenant(session, "birch")
        with session.begin_nested():
            write(session, 1)
        session.commit()
        write(session, 2)
        session.commit()

    await serve(app, lambda session: app.call(partial(endpoint, session)), "ash")
    assert read_tenants(app) == ["birch", "birch"]


@on_postgres
async def test_tenant_that_a_session_selected_in_the_call_outlasts_its_commit(app):
    def endpoint():
        with app.sessions() as first, app.sessions() as second:
            for session, tenant in (first, "ash"), (second, "birch"):
                select_tenant(session, tenant)
                session.commit()
            write(first, 1)
            first.commit()

    await app.run(endpoint)
    assert read_tenants(app) == ["ash"]


@on_postgres
async def test_listener_replaces_the_tenant_that_outlasted_a_call(app):
    tenants = ["ash"]
    event.listen(app.sessions, "after_begin", lambda _, __, each: select_tenant(each, tenants[-1]))

    def request():
        with app.sessions() as session:
            count(session)
            app.call(lambda: count(session), attempts=1)
            tenants.append("birch")
            write(session, 1)
            session.commit()

    await app.outside(request)
    assert read_tenants(app) == ["birch"]


@on_postgres
@pytest.mark.parametrize("is_in_block", [False, True])
async def test_tenant_that_outlasts_a_call_is_the_one_that_the_call_left(app, is_in_block):
    def request():
        with app.sessions() as session, session.begin() if is_in_block else nullcontext():
            select_tenant(session, "ash")
            app.call(partial(select_tenant, session, "birch"), attempts=1)
            app.call(lambda: (write(session, 1), session.commit()), attempts=1)

    await app.outside(request)
    assert read_tenants(app) == ["birch"]


@on_postgres
async def test_setting_from_the_pool_does_not_count_as_the_sessions_own(app):
    app.query("CREATE POLICY own ON note USING (body = current_setting('app.tenant', true))")

    def endpoint(session):
        count(session)
        with app.engine.begin() as helper:
            select_tenant(helper, "birch")
        write(session, 1)
        session.commit()

    def request(session):
        session.commit()  # the connection keeps an empty value
        count(session)
        app.call(lambda: count(session), attempts=1)
        assert not session.in_transaction()
        count(session)
        app.call(partial(endpoint, session), attempts=1)

    with pytest.raises(TransactionError, match=r"has set app\.tenant"):
        await serve(app, request, "ash")
    assert read_tenants(app) == []


@on_postgres
async def test_streamed_result_keeps_its_tenant_while_another_session_writes(app):
    query = text("SELECT current_setting('app.tenant') FROM generate_series(1, 5)")
    stream = query.execution_options(yield_per=1)
    seen = []

    def endpoint(first, second):
        for key, tenant in enumerate(first.scalars(stream)):
            seen.append(tenant)
            write(second, key)
        with first.execute(stream), pytest.raises(TransactionError, match="cannot stream"):
            second.execute(stream)
        raise Declined

    with pytest.raises(Declined):
        await serve(app, lambda *both: app.call(partial(endpoint, *both)), "ash", "birch")
    assert seen == ["ash"] * 5


@on_postgres
async def test_closed_session_leaves_the_tenant_of_the_callers_connection(app):
    def request():
        with app.engine.connect() as connection:
            select_tenant(connection, "ash")
            session = Session(connection)
            count(session)
            app.call(partial(FIRST_ATTEMPTS["close"], session), attempts=1)
            write(connection, 1)
            connection.commit()

    await app.outside(request)
    assert read_tenants(app) == ["ash"]


@on_postgres
async def test_callers_connection_has_its_sessions_tenant_in_a_retry(app):
    def store(session, connection):
        join_without_statement(session)
        write(connection, 1)
        connection.commit()
        session.expunge_all()

    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            select_tenant(session, "ash")
            endpoint = failing_once(app, session.connection, partial(store, session, connection))
            app.call(endpoint, attempts=2)

    await app.outside(request)
    assert read_tenants(app)[0] == "ash"


@on_postgres
async def test_callers_connection_has_the_tenant_of_its_sessions_block_in_a_retry(app):
    def store(connection):
        write(connection, 1)
        connection.commit()

    def request():
        with app.engine.connect() as connection, Session(connection) as session, session.begin():
            select_tenant(session, "ash")
            app.call(failing_once(app, session.connection, partial(store, connection)), attempts=2)

    await app.outside(request)
    assert read_tenants(app) == ["ash"]


@on_postgres
@pytest.mark.parametrize("ending", ["rollback", "close"])
async def test_session_on_the_callers_connection_keeps_its_tenant_after_its_end(app, ending):
    def store(session):
        FIRST_ATTEMPTS[ending](session)
        write(session, 1)
        session.commit()

    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            select_tenant(session, "ash")
            app.call(partial(store, session), attempts=1)

    await app.outside(request)
    assert read_tenants(app) == ["ash"]


@on_postgres
async def test_tenant_outlasts_a_call_in_which_only_requires_new_used_the_connection(app):
    def endpoint(session, connection):
        join_without_statement(session)
        session.expunge_all()
        app.call(partial(count, connection), propagation="requires_new")

    def request(session):
        app.call(partial(endpoint, session, session.connection()))
        write(session, 1)
        session.commit()

    await serve(app, request, "ash")
    assert read_tenants(app) == ["ash"]


@on_postgres
async def test_callers_connection_has_its_sessions_tenant_after_reconnecting(app):
    def lose_connection(session):
        session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    def store(connection):
        write(connection, 1)
        connection.commit()

    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            select_tenant(session, "ash")
            attempts = [partial(store, connection), partial(lose_connection, session)]
            app.call(lambda: attempts.pop()(), attempts=2)

    await app.outside(request)
    assert read_tenants(app) == ["ash"]


@on_postgres
async def test_session_without_a_tenant_stays_usable_after_an_abort(app):
    def fail(session):
        join_without_statement(session)
        raise Declined

    def request():
        with app.sessions() as session:
            session.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
            session.execute(text("SET LOCAL lock_timeout = '1min'"))
            with pytest.raises(Declined):
                app.call(partial(fail, session), attempts=1)
            write(session, 1)
            session.commit()

    await app.outside(request)
    assert app.stored == [1]


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
async def test_task_that_waits_for_another_tasks_statement_ends_with_the_abort(app):
    tasks = []
    is_executing = asyncio.Event()

    def hold(*_):
        is_executing.set()
        await_only(asyncio.Event().wait())

    def endpoint(session):
        count(session)
        first, second = app.engine.connect(), app.engine.connect()
        select_tenant(first, "ash")
        select_tenant(second, "ash")
        event.listen(app.engine, "do_execute", hold, once=True)
        for connection in (first, second):
            tasks.append(asyncio.create_task(greenlet_spawn(count_and_close, connection)))
        await_only(is_executing.wait())
        raise Declined

    def count_and_close(connection):
        with connection:
            count(connection)

    with pytest.raises(Declined):
        await serve(app, lambda session: app.call(partial(endpoint, session)), "ash")
    try:
        await until(tasks[1].done, timeout=10)
    finally:
        for task in tasks:
            task.cancel()
        _, error = await asyncio.gather(*tasks, return_exceptions=True)
    assert "its transaction is over" in str(error)
