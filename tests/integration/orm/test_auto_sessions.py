"""`commit()`, `rollback()` and `close()` under `auto_enlist`."""

from __future__ import annotations

from functools import partial

import pytest
from sqlalchemy import (
    ForeignKey,
    Integer,
    String,
    event,
    insert,
    inspect,
    select,
    text,
    update,
)
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import (
    DeclarativeBase,
    mapped_column,
    relationship,
)
from sqlalchemy.util import await_only

from syncpoint import TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from tests.integration.orm.notes_app import DRIVERS, Note, count, on


@on("psycopg", "asyncpg")
async def test_retry_repeats_the_insert_and_delete_that_a_session_had_committed(app):
    app.query("INSERT INTO note VALUES (1, '')")
    session, new, events = app.sessions(), Note(id=2, body="new"), []
    old = await app.outside(lambda: session.get(Note, 1))
    event.listen(session, "after_rollback", lambda _: events.append("rollback"))
    event.listen(session, "after_commit", lambda _: events.append(new.body))

    def work():
        assert inspect(new).transient and inspect(old).persistent
        session.add(new)
        session.commit()
        session.delete(old)
        session.commit()
        if not events:
            raise TransactionAborted("again", retryable=True)

    await app.run(work, attempts=2)
    assert app.query("SELECT id, body FROM note") == [(2, "new")]
    assert events == ["rollback", "new"]


@on("psycopg")
@pytest.mark.parametrize("mode", [False, "strict"])
async def test_connection_options_apply_to_every_attempt(make, mode):
    app = await make(auto_enlist=mode)
    given = async_sessionmaker(app.given)() if app.is_async else app.sessions()
    session, seen = getattr(given, "sync_session", given), []
    await app.outside(lambda: session.connection(execution_options={"tenant": "acme"}))

    def work():
        if not mode and app.is_async:
            await_only(app.notes.enlist(given))
        elif not mode:
            app.notes.blocking.enlist(given)
        seen.append(session.connection().get_execution_options().get("tenant"))
        if len(seen) < 3:
            raise TransactionAborted("again", retryable=True)

    await app.run(work, attempts=3)
    assert seen == ["acme"] * 3


@on("psycopg")
async def test_block_ends_with_a_commit(app):
    def work():
        with app.sessions.begin() as session:
            session.commit()
            session.add(Note(id=1))

    with pytest.raises(InvalidRequestError, match="closed transaction"):
        await app.run(work)


@on("psycopg_async")
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_strict_mode_stores_sent_writes_only_in_a_block(make, kind):
    app = await make(auto_enlist="strict")

    def work():
        with app.sessions() if kind == "session" else app.engine.connect() as target:
            with pytest.raises(TransactionAborted, match="not committed"):
                app.call(partial(target.execute, insert(Note), {"id": 1}))
            with target.begin():
                app.call(partial(target.execute, insert(Note), {"id": 2}))

    await app.outside(work)
    assert app.stored == [2]


FIRST_USES = {
    "query": count,
    "add": lambda _: None,
    "savepoint": lambda session: session.begin_nested(),
    "connection": lambda session: session.connection(),
}


@on("psycopg")
@pytest.mark.parametrize("first_use", FIRST_USES)
async def test_retry_commits_in_the_callers_block(app, first_use):
    attempts = []

    def add(session):
        FIRST_USES[first_use](session)
        session.add(Note(id=1))
        attempts.append(None)
        if len(attempts) == 1:
            raise TransactionAborted("again", retryable=True)

    def work():
        with app.sessions.begin() as session:
            app.call(partial(add, session), attempts=2)

    await app.outside(work)
    assert app.stored == [1]


@on("psycopg", "asyncpg", among=["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
async def test_close_aborts_only_after_a_statement_that_wrote(app):
    app.query(
        "CREATE OR REPLACE FUNCTION erase(key int) RETURNS void LANGUAGE plpgsql "
        "AS 'BEGIN DELETE FROM note WHERE id = key; END'"
    )

    def work(statement):
        with app.sessions() as session:
            assert count(session) == 0
            session.rollback()
            app.add(1)
            session.execute(text(statement))

    writes = ["SELECT erase(1)", "/* a\nb */ DELETE FROM note"]
    writes.append("WITH one AS (SELECT 1) /* a */ DELETE FROM note")
    if not app.is_async:
        writes.append("SELECT 1; UPDATE note SET body = 'changed'")
        writes.append("SET LOCAL work_mem = 77; DELETE FROM note")
    for statement in writes:
        with pytest.raises(TransactionAborted, match="closed with uncommitted"):
            await app.run(partial(work, statement))
    await app.run(partial(work, "SELECT erase(2)"))
    assert app.stored == [1]
    app.query("DROP FUNCTION erase")


@on("pymysql", among=[driver for driver in DRIVERS if "my" in driver])
async def test_close_aborts_only_after_a_stored_function_that_wrote(app):
    app.query(
        "CREATE FUNCTION erase(n int) RETURNS int DETERMINISTIC "
        "BEGIN IF n THEN DELETE FROM note; END IF; RETURN 7; END"
    )

    def work(argument, **options):
        with app.sessions() as session:
            query = text(f"SELECT `Erase`({argument})").execution_options(**options)
            assert session.scalars(query).all() == [7]

    await app.run(partial(app.add, 1))
    await app.run(partial(work, 0))
    await app.run(partial(work, 0, stream_results=True))
    with pytest.raises(TransactionAborted, match="closed with uncommitted"):
        await app.run(partial(work, 1))
    assert app.stored == [1]
    app.query("DROP FUNCTION erase")


@on("psycopg")
@pytest.mark.parametrize("closes", [False, True])
async def test_after_commit_precedes_the_end_of_each_transaction(app, closes):
    events = []
    event.listen(app.sessions, "after_commit", lambda _: events.append("commit"))

    @event.listens_for(app.sessions, "after_transaction_end")
    def note_end(_, transaction):
        if transaction.parent is None:
            events.append("end")

    def work():
        session = app.sessions()
        session.add(Note(id=1))
        session.commit()
        count(session)
        if closes:
            session.close()

    await app.run(work)
    assert events == ["commit", "end", "end"]


@on("psycopg")
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_rollback_keeps_committed_writes(app, kind):
    def work(statement):
        with app.sessions() if kind == "session" else app.engine.connect() as target:
            target.execute(statement)
            target.commit()
            target.rollback()

    await app.run(partial(work, select(Note)))
    await app.run(partial(work, insert(Note).values(id=1)))
    assert app.stored == [1]


REREADS = {
    "select": lambda session: session.scalars(select(Note).with_for_update()).one(),
    "query": lambda session: session.query(Note).with_for_update().one(),
    "text": lambda session: session.scalar(select(Note).from_statement(text("TABLE note"))),
    "get": lambda session: session.get(Note, 1),
    "locking_get": lambda session: session.get(Note, 1, with_for_update=True),
}


@on("asyncpg", among=["psycopg", "psycopg_async", "asyncpg"])
@pytest.mark.parametrize("reread", REREADS)
async def test_query_after_commit_sees_another_transactions_update(app, reread):
    app.query("INSERT INTO note VALUES (1, 'a')")

    def work():
        with app.sessions() as session:
            note = session.get(Note, 1)
            session.commit()
            app.query("UPDATE note SET body = 'ab'")
            assert REREADS[reread](session) is note
            assert "body" in vars(note)
            note.body += "c"
            session.commit()

    await app.run(work)
    assert app.query("SELECT body FROM note") == [("abc",)]


@on("psycopg", "asyncpg")
async def test_reattached_object_sees_an_update_since_its_commit(app):
    note = Note(id=1, body="a")

    def create():
        with app.sessions.begin() as session:
            session.add(note)

    def work():
        with app.engine.begin() as connection:
            connection.execute(update(Note).values(body="ab"))
        with app.sessions.begin() as session:
            session.add(note)
            if app.is_async:  # it cannot load on access
                session.get(Note, 1)
            note.body += "c"

    await app.run(create)
    assert note.body == "a"
    await app.run(work)
    assert app.query("SELECT body FROM note") == [("abc",)]


@on("psycopg")
async def test_reattached_object_cascades_to_a_changed_child(app):
    class Trees(DeclarativeBase):
        pass

    class Node(Trees):
        __tablename__ = "note"
        id = mapped_column(Integer, primary_key=True)
        body = mapped_column(String(20))
        parent_id = mapped_column(Integer, ForeignKey("note.id"))
        children = relationship("Node")

    root = Node(id=1, children=[Node(id=2)])

    def work():
        with app.sessions.begin() as session:
            session.add(root)

    app.query("ALTER TABLE note ADD parent_id int")
    await app.run(work)
    root.children[0].body = "changed"
    await app.run(work)
    assert app.query("SELECT id FROM note WHERE body = 'changed'") == [(2,)]


@on("psycopg")
async def test_disabled_autobegin_applies(app):
    with pytest.raises(InvalidRequestError, match="Autobegin is disabled"):
        await app.run(lambda: count(app.sessions(autobegin=False)))


@on("psycopg", "aiomysql")
@pytest.mark.parametrize("is_earlier", [False, True])
async def test_connection_closes_at_once_and_its_work_commits(app, is_earlier):
    earlier = await app.outside(app.engine.connect) if is_earlier else None

    def work():
        with earlier or app.engine.connect() as connection:
            connection.execute(insert(Note), {"id": 1})
            connection.commit()
            count(connection)
        assert connection.closed

    await app.run(work)
    assert app.stored == [1]


@on("psycopg", "asyncpg")
async def test_session_that_has_committed_rejects_statements_during_the_global_commit(app):
    session = app.sessions()

    def query_late():
        return app.outside(partial(count, session)) if app.is_async else count(session)

    def work():
        session.add(Note(id=1))
        session.commit()
        current().before_commit(query_late)

    with pytest.raises(TransactionError, match="is committing"):
        await app.run(work)
    assert app.stored == []


@on("psycopg", "psycopg_async")
async def test_transaction_of_a_connect_listener_ends_before_the_branch_begins(app):
    @event.listens_for(app.engine, "connect")
    def begin(connection, _):
        connection.cursor().execute("SELECT 1")

    await app.outside(app.engine.dispose)
    await app.run(partial(app.add, 1))
    assert app.stored == [1]
