"""The warning for a function whose exception rolls back writes that it has committed."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from sqlalchemy.util import greenlet_spawn

from syncpoint import TransactionAborted
from syncpoint.coordinator.transaction import scope
from tests.integration.orm.notes_app import Note, count, on


@pytest.fixture
def list_warnings(caplog, monkeypatch):
    monkeypatch.setattr(scope, "_warned", set())
    return lambda: [message for message in caplog.messages if "after a session's commit" in message]


def commit_and_raise(app, error):
    app.add(1)
    raise error


@on("psycopg", "asyncpg", "pymysql")
async def test_warning_is_logged_once_per_function(make, list_warnings):
    app = await make(auto_enlist="strict")

    async def call_in_block():
        async with app.coordinator.transaction():
            await greenlet_spawn(commit_and_raise, app, PermissionError())

    def call_in_blocking_block():
        with app.coordinator.blocking.transaction():
            commit_and_raise(app, PermissionError())

    for _ in range(2):
        with pytest.raises(PermissionError):
            await app.run(partial(commit_and_raise, app, PermissionError("secret")))
        with pytest.raises(PermissionError):
            await (call_in_block() if app.is_async else app.outside(call_in_blocking_block))
    of_function, of_block = list_warnings()
    assert f"call_{'async' if app.is_async else 'blocking'}() raised PermissionError" in of_function
    assert "secret" not in of_function
    assert "call_in_block" in of_block
    assert app.stored == []


@on("psycopg")
async def test_warning_needs_a_committed_write_and_the_functions_own_error(make, list_warnings):
    app = await make(auto_enlist="strict")

    def commit_only_a_read():
        with app.sessions() as session:
            count(session)
            session.commit()
            session.add(Note(id=1))
            session.flush()
            raise PermissionError

    conflict = partial(commit_and_raise, app, TransactionAborted("conflict", retryable=True))
    for body in (commit_only_a_read, conflict, partial(app.add, 2)):
        with suppress(PermissionError, TransactionAborted):
            await app.run(body)
    assert list_warnings() == []
    assert app.stored == [2]
