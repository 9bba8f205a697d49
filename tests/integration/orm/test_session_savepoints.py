"""The limits and statements of `join_transaction_mode="create_savepoint"` under "strict"."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError, IntegrityError

from syncpoint import TransactionAborted
from tests.integration.differential.engine_run import execute, wait
from tests.integration.orm.notes_app import Note, count, on
from tests.support.servers.postgres import query

SETTING = {"join_transaction_mode": "create_savepoint"}
WRITE = "INSERT INTO entry (note) VALUES ('audit')"


@pytest.fixture
async def app(make):
    return await make(auto_enlist="strict")


def save(app, *keys, **options):
    with app.sessions(**options) as session:
        for key in keys:
            try:
                session.add(Note(id=key))
                session.commit()
            except IntegrityError:
                session.rollback()


@on("psycopg", "asyncpg", "pymysql")
@pytest.mark.parametrize("earlier", ["read", "write", "unflushed"])
async def test_rollback_aborts_if_another_participant_has_work(app, second_database, earlier):
    other = app.other if app.is_async else app.other.blocking

    def work():
        if earlier == "unflushed":
            wait(other.session()).add(Note(id=1))
        execute(wait(other.connection()), WRITE if earlier == "write" else "SELECT 1 FROM entry")
        save(app, 1, 1, **SETTING)
        execute(wait(other.connection()), WRITE)

    commits = earlier == "read"
    with nullcontext() if commits else pytest.raises(TransactionAborted, match="another partic"):
        await app.run(work)
    assert len(app.stored) == len(query(second_database, "SELECT 1 FROM entry")) == int(commits)


@on("psycopg")
async def test_abort_names_the_setting(app):
    with pytest.raises(TransactionAborted, match='with join_transaction_mode="create_savepoint"'):
        await app.run(partial(save, app, 1, 1))


@on("psycopg")
async def test_setting_has_no_effect_unless_strict(make):
    app = await make(auto_enlist=True)
    app.query("INSERT INTO note VALUES (1, '')")
    with pytest.raises(TransactionAborted) as raised:
        await app.run(partial(save, app, 1, **SETTING))
    assert "create_savepoint" not in str(raised.value)


@on("psycopg", among=["psycopg", "asyncpg", "psycopg2"])
async def test_serialization_failure_stays_a_retryable_abort(app):
    def work():
        with app.sessions(**SETTING) as session:
            with pytest.raises(DBAPIError):
                session.execute(text("DO $$ BEGIN RAISE serialization_failure; END $$"))
            session.rollback()

    with pytest.raises(TransactionAborted) as raised:
        await app.run(work)
    assert raised.value.retryable


@on("pymysql", among=["pymysql", "asyncmy"])
@pytest.mark.parametrize(("options", "keys", "expected"), [(SETTING, (1, 1, 2), 5), ({}, (1,), 0)])
async def test_savepoints_are_released_and_need_the_setting(app, options, keys, expected):
    def read_counters():
        names = "'Com_savepoint', 'Com_release_savepoint'"
        with app.engine.connect() as connection:
            rows = execute(connection, f"SHOW SESSION STATUS WHERE Variable_name IN ({names})")
        return [int(value) for _, value in rows]

    def work():
        save(app, *keys, **options)
        with app.sessions(**options) as session:
            count(session)
        count(app.sessions(**options))  # still open when the function returns

    await app.run(work)
    assert await app.outside(read_counters) == [expected, expected]
