"""The limits and statements of `join_transaction_mode="create_savepoint"` under "strict"."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from functools import partial

import pytest
from sqlalchemy import create_engine, insert, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.participants.postgres.sql import fence_table
from syncpoint.postgres import PostgreSQL
from tests.integration.differential.engine_run import execute, wait
from tests.integration.orm.notes_app import App, Note, count, on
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


@on("psycopg", among=["psycopg", "pymysql"])
async def test_enlisted_session_aborts_when_closed_after_a_failed_flush(app):
    def work():
        with suppress(IntegrityError), app.sessions(**SETTING) as session:
            app.notes.blocking.enlist(session)
            session.execute(insert(Note).values(id=1))
            session.add(Note(id=1))
            session.flush()

    with pytest.raises(TransactionAborted):
        await app.run(work)


@on("psycopg")
@pytest.mark.filterwarnings("ignore:Session's state has been changed on a non-active transaction")
@pytest.mark.parametrize("adds_more", [False, True])
async def test_return_aborts_with_changes_made_after_a_failed_flush(app, adds_more):
    def work(session):
        session.add(Note(id=1))
        with suppress(IntegrityError):
            session.flush()
        if adds_more:
            session.add(Note(id=2))

    def request():
        with app.sessions(**SETTING) as session, session.begin():
            app.call(partial(work, session), attempts=1)

    await app.run(partial(save, app, 1))
    with pytest.raises(TransactionAborted, match="uncommitted") if adds_more else nullcontext():
        await app.outside(request)
    assert app.stored == [1]


@on("psycopg", "asyncpg", among=["psycopg", "asyncpg", "psycopg2"])
async def test_rollback_keeps_the_fence_and_settings_of_the_branch(app):
    state = (
        "SELECT current_setting('syncpoint.branch'), "
        "current_setting('idle_in_transaction_session_timeout'), "
        "(SELECT count(*) FROM pg_cursors WHERE is_holdable), count(*) "
        "FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory'"
    )
    seen = []
    app.query(fence_table.CREATE)

    def work():
        with app.sessions(**SETTING) as session:
            for end in (session.rollback, session.commit):
                session.execute(insert(Note).values(id=1))
                seen.append(session.execute(text(state)).one())
                end()

    for _ in range(2):
        await app.run(work, lock=lambda: "notes", idempotency_key=lambda: "key", record_result=True)
    before, after = seen
    assert before == after
    assert after[-1] > 0
    assert app.stored == [1]


@on("psycopg", "asyncpg", among=["psycopg", "asyncpg", "psycopg2"])
async def test_rollback_works_in_session_that_had_settings_before_the_call(app):
    def work(session):
        for end in (session.rollback, session.commit):
            session.execute(insert(Note).values(id=1))
            end()

    def handle_request():
        with app.sessions(**SETTING) as session:
            session.execute(text("SET LOCAL app.tenant = 'one'"))
            app.call(partial(work, session))

    await app.outside(handle_request)
    assert app.stored == [1]


@on("psycopg", among=["psycopg", "asyncpg"])
async def test_rollback_aborts_instead_of_undoing_the_settings_of_another_session(make):
    app = await make(auto_enlist="strict", pool_size=2)

    def work(earlier):
        with app.sessions(**SETTING) as session:
            session.execute(insert(Note).values(id=1))
            earlier.get(Note, 1)
            session.rollback()

    def handle_request():
        with app.sessions() as earlier:
            earlier.execute(text("SET LOCAL app.tenant = 'one'"))
            app.call(partial(work, earlier))

    with pytest.raises(TransactionAborted, match="another session"):
        await app.outside(handle_request)


@on("psycopg", among=["psycopg", "pymysql"])
async def test_rollback_continues_in_a_step_but_aborts_after_an_enqueue(
    server, driver, second_database
):
    app = App(server, driver, second_database, auto_enlist="strict")
    sagas = Sagas(app.coordinator, service="notes")

    @sagas.step(transactional=True, pivot=True)
    def store() -> None:
        save(app, 1, 1, 2, **SETTING)

    @sagas.saga
    async def publish() -> None:
        await store()

    def enqueue_and_save():
        sagas.blocking.enqueue("ship", service="shipping")
        save(app, 3, 3, **SETTING)

    async with app.coordinator:
        await publish()
        with pytest.raises(TransactionAborted, match="saga"):
            await app.run(enqueue_and_save)
    app.engine.dispose()
    assert app.stored == [1, 2]


class LedgerBase(DeclarativeBase):
    pass


class Credit(LedgerBase):
    __tablename__ = "credit"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


@pytest.fixture
def two_binds(server, driver, second_database):
    """An application whose sessions are bound to both databases."""
    app = App(server, driver, second_database, auto_enlist="strict")
    engine = create_engine(second_database.replace("://", "+psycopg://", 1))
    LedgerBase.metadata.create_all(engine)
    participants = [app.notes, PostgreSQL("ledger", engine, auto_enlist="strict")]
    app.coordinator = Coordinator("memory:", cluster="shop", participants=participants)
    app.sessions = partial(Session, binds={Note: app.engine, Credit: engine}, **SETTING)
    with app.coordinator.blocking:
        yield app
    LedgerBase.metadata.drop_all(engine)
    engine.dispose()
    app.engine.dispose()


@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_two_binds_continue_if_the_other_database_was_only_read(two_binds):
    with two_binds.coordinator.blocking.transaction(), two_binds.sessions() as session:
        for key in (1, 1, 2):
            session.get(Credit, 1)
            session.add(Note(id=key))
            with suppress(IntegrityError):
                session.commit()
            session.rollback()
    assert two_binds.stored == [1, 2]


@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_two_binds_abort_if_the_other_database_has_unflushed_changes(two_binds):
    @two_binds.coordinator.transactional
    def transfer():
        with two_binds.sessions() as session:
            session.get(Note, 1)
            session.add(Credit(id=1))
            save(two_binds, 1, 1)
            session.commit()

    with pytest.raises(TransactionAborted, match="another participant"):
        transfer()


@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
@pytest.mark.parametrize("first", [Note, Credit])
def test_two_binds_abort_in_either_order_of_their_rollbacks(two_binds, first):
    @two_binds.coordinator.transactional
    def transfer():
        with two_binds.sessions() as session:
            session.execute(insert(Note).values(id=1))
            with pytest.raises(IntegrityError):
                session.execute(insert(Credit).values([{"id": 1}, {"id": 1}]))
            # SQLAlchemy itself rolls them back in the order of a set.
            session.connection({"mapper": first}).connection.rollback()
            session.rollback()

    with pytest.raises(TransactionAborted, match="another participant"):
        transfer()


@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("model", [Note, Credit])
def test_sharded_session_aborts_only_for_changes_to_another_shard(two_binds, model):
    shards = {each.__name__: bind for each, bind in two_binds.sessions.keywords["binds"].items()}

    @two_binds.coordinator.transactional
    def transfer():
        with ShardedSession(
            shards=shards,
            shard_chooser=lambda mapper, instance, **_: type(instance).__name__,
            identity_chooser=lambda *_, **__: shards,
            execute_chooser=lambda _: shards,
        ) as session:
            session.add(model(id=2))
            save(two_binds, 1, 1)
            session.commit()

    commits = model is Note
    with nullcontext() if commits else pytest.raises(TransactionAborted, match="another partic"):
        transfer()
    assert two_binds.stored == ([1, 2] if commits else [])
