"""Settings that a session carries between calls are neither outdated nor silently dropped."""

from __future__ import annotations

from functools import partial

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session

from syncpoint import ConfigurationError, TransactionError
from tests.integration.orm.notes_app import Note, count
from tests.integration.orm.tenant_requests import (
    failing_once,
    join_without_statement,
    on_postgres,
    read_tenants,
    select_tenant,
    serve,
    write,
)

pytestmark = on_postgres
LOCK = text("SELECT pg_advisory_xact_lock(1)")  # the session's connection can no longer join


@pytest.fixture
async def app(make):
    app = await make(pool_size=4)
    app.query("ALTER TABLE note ALTER body SET DEFAULT current_setting('app.tenant', true)")
    return app


def store(target, key=1):
    write(target, key)
    target.commit()


def only_join(session):
    join_without_statement(session)
    session.expunge_all()


def lose_connection(app, session):
    pid = session.scalar(text("SELECT pg_backend_pid()"))
    app.query(f"SELECT pg_terminate_backend({pid}, 10000)")
    with pytest.raises(DBAPIError):
        app.call(partial(store, session))


def store_in_retry(app, session):
    app.call(failing_once(app, partial(only_join, session), partial(store, session)), attempts=2)


def raises_lost_settings():
    return pytest.raises(ConfigurationError, match="settings could not be read")


async def test_retry_after_a_lost_connection_does_not_return_to_an_earlier_tenant(app):
    def request(session):
        app.call(partial(count, session))
        select_tenant(session, "birch")
        lose_connection(app, session)
        with raises_lost_settings():
            app.call(partial(store, session), attempts=2)

    await serve(app, request, "ash")
    assert read_tenants(app) == []


async def test_retry_after_a_lost_connection_keeps_an_unchanged_tenant(app):
    def request(session):
        app.call(partial(count, session))
        lose_connection(app, session)
        app.call(partial(store, session), attempts=2)

    await serve(app, request, "ash")
    assert read_tenants(app) == ["ash"]


async def test_tenant_of_the_callers_open_connection_is_kept_in_a_later_retry(app):
    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            select_tenant(connection, "ash")
            count(session)
            app.call(partial(only_join, session))
            endpoint = failing_once(app, partial(count, session), partial(store, session))
            app.call(endpoint, attempts=2)

    await app.outside(request)
    assert read_tenants(app) == ["ash"]


async def test_retry_does_not_restore_a_search_path_that_was_reset(app):
    def request():
        with app.sessions() as session:
            session.execute(text("SET LOCAL search_path = ash"))
            app.call(session.connection)
            session.execute(text("SET LOCAL search_path TO DEFAULT"))
            store_in_retry(app, session)

    await app.outside(request)
    assert app.stored == [1]


async def test_tenant_is_not_forgotten_after_many_statements(app):
    def request(session):
        for number in range(1100):
            session.execute(text(f"SELECT {number}"))
        with raises_lost_settings():
            store_in_retry(app, session)

    await serve(app, request, "ash")
    assert read_tenants(app) == []


async def test_unreadable_tenant_rejects_statements_after_a_call_that_returned(app):
    def request(session):
        session.execute(LOCK)
        app.call(partial(only_join, session))
        with raises_lost_settings():
            store(session)
        with session.begin():
            write(session, 2)

    await serve(app, request, "ash")
    assert app.stored == [2]


async def test_newer_tenant_of_the_callers_connection_is_not_replaced(app):
    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            select_tenant(session, "ash")
            app.call(partial(count, session))
            select_tenant(connection, "birch")
            store(session)
            connection.commit()

    await app.outside(request)
    assert read_tenants(app) == ["birch"]


async def test_connection_with_a_tenant_is_rejected_after_its_session_has_left(app):
    def request():
        with app.engine.connect() as connection:
            with Session(connection) as session:
                count(session)
                app.call(partial(only_join, session))
            select_tenant(connection, "ash")
            endpoint = failing_once(app, partial(count, connection), partial(store, connection))
            with pytest.raises(ConfigurationError, match="setting"):
                app.call(endpoint, attempts=2)

    await app.outside(request)
    assert read_tenants(app) == []


@pytest.mark.parametrize("is_bound", [False, True])
async def test_listener_selects_the_tenant_after_a_rejected_begin(app, is_bound):
    def endpoint(session):
        only_join(session)
        with pytest.raises(TransactionError, match="another transaction"):
            app.call(session.connection, propagation="requires_new")
        write(session, 1)
        session.commit()

    def request():
        with app.engine.connect() as own, Session(own if is_bound else app.engine) as session:
            event.listen(session, "after_begin", lambda *args: select_tenant(args[2], "ash"))
            app.call(partial(endpoint, session))

    await app.outside(request)
    assert read_tenants(app) == ["ash"]


async def test_tenant_is_provided_after_a_rejected_begin(app):
    def endpoint(session):
        session.commit()
        only_join(session)
        with pytest.raises(TransactionError, match="another transaction"):
            app.call(partial(Session.connection, session), propagation="requires_new")
        with app.sessions.begin() as other:
            select_tenant(other, "birch")
        store(session)

    await serve(app, lambda session: app.call(partial(endpoint, session)), "ash")
    assert read_tenants(app) == ["ash"]


async def test_begin_does_not_separate_a_pending_deletion_from_its_tenant(app):
    def request(session):
        note = session.get(Note, 1)
        app.call(partial(count, session))
        session.delete(note)
        with pytest.raises(InvalidRequestError, match="already begun"):
            session.begin()

    app.query("INSERT INTO note VALUES (1, 'ash')")
    await serve(app, request, "ash", expire_on_commit=False)


async def test_two_tenants_stay_apart_in_a_retry(app):
    def endpoint(*sessions):
        for key, session in enumerate(sessions * 2):
            write(session, key)
        for session in sessions:
            session.commit()

    def request(*sessions):
        attempt = partial(endpoint, *sessions)
        app.call(failing_once(app, attempt, attempt), attempts=2)

    await serve(app, request, "ash", "birch")
    assert read_tenants(app) == ["ash", "birch"] * 2


async def test_tenant_is_kept_in_a_retry_around_not_supported(app):
    def request(session):
        def store_alone(key):
            app.call(lambda: app.call(partial(store, session, key)), propagation="not_supported")

        app.call(failing_once(app, partial(store_alone, 1), partial(store_alone, 2)), attempts=2)

    await serve(app, request, "ash")
    assert read_tenants(app) == ["ash", "ash"]


async def test_block_continues_with_the_tenant_that_a_call_has_committed(app):
    def request():
        with app.sessions() as session, session.begin():
            select_tenant(session, "ash")
            app.call(lambda: (select_tenant(session, "birch"), session.commit()))
            app.call(partial(write, session, 1))

    await app.outside(request)
    assert read_tenants(app) == ["birch"]


async def test_callers_connection_is_rejected_in_a_retry_if_its_sessions_tenant_is_lost(app):
    def request():
        with app.engine.connect() as connection, Session(connection) as session:
            select_tenant(session, "ash")
            session.execute(LOCK)
            endpoint = failing_once(app, partial(only_join, session), partial(store, connection))
            with raises_lost_settings():
                app.call(endpoint, attempts=2)

    await app.outside(request)
    assert read_tenants(app) == []
