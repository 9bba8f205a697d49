"""Under `auto_enlist`, a rollback after only reads leaves other work in the transaction."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial

import pytest
from sqlalchemy import select, text
from sqlalchemy.util import await_only

from syncpoint import TransactionAborted
from tests.integration.orm.notes_app import Note, on
from tests.support.servers.postgres import query

READ = select(Note.id)
CREATE_DEBIT = "CREATE TABLE debit (id int)"
DEBIT = "INSERT INTO debit VALUES (1)"


def execute(app, participant, statement):
    """Run a statement on the participant's own connection, which SQLAlchemy does not see."""
    if app.is_async:
        await_only(await_only(participant.connection()).execute(statement))
    else:
        participant.blocking.connection().execute(statement)


def roll_back(target):
    target.execute(READ)
    target.rollback()


def roll_back_after_commit(target):
    target.execute(READ)
    target.commit()
    target.rollback()


def roll_back_transaction(target):
    transaction = target.begin()
    target.execute(READ)
    transaction.rollback()


def raise_in_block(target):
    with suppress(KeyError), target.begin():
        target.execute(READ)
        raise KeyError


def close_after_read(target):
    target.execute(READ)


def close_after_begin(target):
    target.begin()


def roll_back_savepoint(target):
    target.execute(READ)
    savepoint = target.begin_nested()
    target.execute(READ)
    savepoint.rollback()


ROLLBACKS = (roll_back, roll_back_after_commit, roll_back_transaction, raise_in_block)
OTHER_ENDINGS = (close_after_read, close_after_begin, roll_back_savepoint)


@pytest.fixture
def debits(second_database):
    query(second_database, CREATE_DEBIT)
    yield partial(query, second_database, "DELETE FROM debit RETURNING id")
    query(second_database, "DROP TABLE debit")


@on("psycopg", "asyncpg", "pymysql")
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_rollback_keeps_a_write_to_another_database(app, debits, kind):
    def work(statement, end):
        execute(app, app.other, statement)
        with app.sessions() if kind == "session" else app.engine.connect() as target:
            end(target)
        if statement != DEBIT:
            execute(app, app.other, DEBIT)

    for end in (*ROLLBACKS, *OTHER_ENDINGS):
        for statement in (DEBIT, "SELECT FROM debit"):
            await app.run(partial(work, statement, end))
            assert len(debits()) == 1, end


@on("psycopg", "asyncpg", "pymysql")
@pytest.mark.parametrize("earlier", ["commit", "unflushed", "raw cursor", "reads"])
async def test_rollback_keeps_the_work_of_another_session(app, earlier):
    app.query("INSERT INTO note VALUES (1, '')")

    def work():
        with app.sessions() as first, app.sessions() as second:
            if earlier == "commit":
                app.add(2)
            elif earlier == "unflushed":
                first.add(Note(id=2))
            elif earlier == "raw cursor":
                with closing(first.connection().connection.cursor()) as cursor:
                    cursor.execute("INSERT INTO note VALUES (2, '')")
            else:
                first.execute(READ.with_for_update())
                first.execute(text("SELECT body, count(*) FROM note GROUP BY body"))
            roll_back(second)
            first.commit()

    await app.run(work)
    assert app.stored == ([1] if earlier == "reads" else [1, 2])


@on("psycopg", "asyncpg")
@pytest.mark.parametrize("is_nested", [True, False])
async def test_rollback_of_a_session_on_a_connection_is_harmless(app, is_nested):
    def work():
        app.add(1)
        with (
            app.engine.begin() if is_nested else app.engine.connect() as connection,
            app.sessions(bind=connection, join_transaction_mode="create_savepoint") as session,
        ):
            roll_back(session)
            session.rollback()

    await app.run(work)
    assert app.stored == [1]


@on("psycopg")
async def test_rollback_of_an_unused_connection_is_harmless(app):
    def work():
        app.add(1)
        with suppress(KeyError), app.engine.begin():
            raise KeyError

    await app.run(work)
    assert app.stored == [1]


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_rollback_on_connection_of_provided_session_aborts(app, debits):
    def work():
        execute(app, app.other, DEBIT)
        app.notes.blocking.session().bind.rollback()

    with pytest.raises(TransactionAborted, match="roll"):
        await app.run(work)
    assert not debits()
