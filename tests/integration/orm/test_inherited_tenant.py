"""Under `auto_enlist`, a session does not run with a tenant that only another has selected."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from sqlalchemy import event, text
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import TransactionAborted, TransactionError
from syncpoint.testing import rolled_back, rolled_back_blocking
from tests.integration.orm.notes_app import Note, count
from tests.integration.orm.tenant_requests import on_postgres, read_tenants, serve, write

pytestmark = on_postgres
SELECTIONS = {
    "search_path": "SET LOCAL search_path = birch, public",
    "role": "SET LOCAL ROLE pg_write_all_data",
    "app.tenant": "SELECT set_config('app.tenant', 'birch', true)",
}
SELECT_BIRCH = SELECTIONS["app.tenant"]


@pytest.fixture
async def app(make):
    app = await make()
    app.query("ALTER TABLE note ALTER body SET DEFAULT current_setting('app.tenant', true)")
    return app


def store(app, key, *statements):
    with app.sessions.begin() as session:
        for statement in statements:
            session.execute(text(statement))
        write(session, key)


@pytest.mark.parametrize("name", SELECTIONS)
async def test_inherited_setting_raises_unless_it_is_set_to_default(app, name):
    def work(*statements):
        store(app, 1, SELECTIONS[name])
        store(app, 2, *statements)

    with pytest.raises(TransactionError, match=f"SET LOCAL {name} TO DEFAULT"):
        await app.run(work)
    assert app.stored == []
    await app.run(partial(work, f"SET LOCAL {name} TO DEFAULT"))
    assert read_tenants(app) == ["birch" if name == "app.tenant" else "", ""]


async def test_inherited_setting_aborts_if_the_error_is_caught(app):
    def work():
        store(app, 1, SELECT_BIRCH)
        with suppress(TransactionError), app.engine.begin() as connection:
            count(connection)

    with pytest.raises(TransactionAborted, match=r"has set app\.tenant"):
        await app.run(work)
    assert app.stored == []


async def test_session_makes_several_settings_in_any_order(app):
    statements = [*SELECTIONS.values(), "SET LOCAL lock_timeout = '9s'"]

    def work(*second):
        store(app, 1, *statements)
        store(app, 2, *second)

    with pytest.raises(TransactionError, match="has set search_path on"):
        await app.run(partial(work, *statements[1:]))
    await app.run(partial(work, *reversed(statements)))
    assert read_tenants(app) == ["birch", "birch"]


@pytest.mark.parametrize(
    "statements",
    [
        ["SET LOCAL statement_timeout = '99s'", "SELECT set_config('work_mem', '9MB', true)"],
        ["DO 'BEGIN END'", "SET LOCAL plpgsql.print_strict_params = on"],
        [*SELECTIONS.values(), *(f"SET LOCAL {name} TO DEFAULT" for name in SELECTIONS)],
    ],
    ids=["built-in", "extension", "reset"],
)
async def test_settings_that_select_no_tenant_are_inherited(app, statements):
    await app.run(lambda: (store(app, 1, *statements), store(app, 2)))
    assert app.stored == [1, 2]


async def test_default_that_replaces_a_listeners_tenant_is_not_inherited(app):
    @event.listens_for(app.engine, "connect")
    def select_tenant(connection, _):
        connection.cursor().execute("SET app.tenant = ash")
        connection.commit()

    await app.outside(app.engine.dispose)
    with pytest.raises(TransactionError, match=r"has set app\.tenant"):
        await app.run(lambda: (store(app, 1, "SET LOCAL app.tenant TO DEFAULT"), store(app, 2)))
    await app.run(lambda: (store(app, 1), store(app, 2)))
    assert read_tenants(app) == ["ash", "ash"]


async def test_tenant_from_before_the_call_is_inherited_only_once_it_is_in_effect(app):
    def endpoint(session, is_helper_first):
        session.add(Note(id=1, body="ash"))
        if not is_helper_first:
            session.flush()
        store(app, 2)
        session.commit()

    with pytest.raises(TransactionError, match=r"has set app\.tenant"):
        await serve(app, lambda session: app.call(partial(endpoint, session, False)), "ash")
    await serve(app, lambda session: app.call(partial(endpoint, session, True)), "ash")
    assert read_tenants(app) == ["ash", ""]


async def test_provided_session_inherits_the_tenant(app):
    await app.run(lambda: (store(app, 1, SELECT_BIRCH), write(app.provide_session(), 2)))
    assert read_tenants(app) == ["birch", "birch"]


@pytest.mark.parametrize(
    "body", ["PERFORM set_config('app.tenant', tenant, true)", "SET LOCAL app.tenant = birch"]
)
async def test_session_selects_its_tenant_through_a_function(app, body):
    app.query(
        "CREATE OR REPLACE FUNCTION enter_tenant(tenant text) RETURNS void LANGUAGE plpgsql "
        f"AS $$ BEGIN {body}; END $$"
    )

    def endpoint(session, statement):
        write(session, 1)
        store(app, 2, statement)
        write(session, 3)
        session.commit()

    def request(statement, session):
        app.call(partial(endpoint, session, statement))

    with pytest.raises(TransactionError, match=r"has set app\.tenant"):
        await serve(app, partial(request, "SELECT lower('Birch')"), "ash")
    await serve(app, partial(request, "SELECT enter_tenant('birch')"), "ash")
    assert read_tenants(app) == ["ash", "birch", "ash"]


async def test_default_is_inherited_beside_the_listeners_of_opentelemetry(app):
    def count_use(*_):
        pass

    count_use.__module__ = "opentelemetry.instrumentation.sqlalchemy.engine"
    for name in ("connect", "checkout"):
        event.listen(app.engine, name, count_use)
    await app.run(lambda: (store(app, 1, "SET LOCAL app.tenant TO DEFAULT"), store(app, 2)))
    assert read_tenants(app) == ["", ""]


def call_rolled_back(app, body):
    async def call_async():
        async with rolled_back(app.coordinator):
            return await greenlet_spawn(body)

    if app.is_async:
        return await_only(call_async())
    with rolled_back_blocking(app.coordinator):
        return body()


@pytest.mark.parametrize("name", SELECTIONS)
async def test_later_call_in_a_test_starts_without_the_tenant(app, name):
    def read(session, *statements):
        with session.begin():
            for statement in statements:
                session.execute(text(statement))
            return session.scalar(text(f"SELECT current_setting('{name}', true)")) or ""

    def inherit(session):
        read(session, SELECTIONS[name])
        read(app.sessions())

    def test():
        reused = app.sessions()
        default = app.call(partial(read, reused))
        for later in (app.sessions(), reused):
            assert app.call(partial(read, reused, SELECTIONS[name])) != default
            assert app.call(partial(read, later)) == default
        with pytest.raises(TransactionError, match="has set"):
            app.call(partial(inherit, reused))

    await app.outside(partial(call_rolled_back, app, test))
