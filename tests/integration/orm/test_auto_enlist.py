"""`auto_enlist`, and `begin()` blocks under `flush_on_commit`, on every driver.

Each body is written once, synchronously. With an asynchronous driver it runs in a greenlet.
"""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from contextlib import nullcontext, suppress
from contextvars import copy_context
from functools import partial

import httpx
import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import (
    create_engine,
    event,
    insert,
    select,
    text,
    update,
)
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, async_sessionmaker, create_async_engine
from sqlalchemy.orm import (
    Session,
)
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.participants.postgres.sql import fence_table
from syncpoint.postgres import PostgreSQL
from tests.integration.orm.notes_app import ASYNC_DRIVERS, Note, count, on
from tests.support.waiting import until


@on("psycopg", "asyncpg", "pymysql")
async def test_sessions_and_connections_share_one_branch(app):
    def work(fail):
        app.add(1)
        with app.sessions() as session:
            session.add(note := Note(id=2))
            session.commit()
            with app.engine.execution_options(logging_token="x").begin() as connection:
                connection.execute(insert(Note), {"id": 3})
                assert count(connection) == count(session) == 3
        with app.engine.connect() as connection:
            connection.exec_driver_sql("INSERT INTO note VALUES (4, '')")
            connection.commit()
        raw = app.engine.raw_connection()
        raw.cursor().execute("INSERT INTO note VALUES (5, '')")
        raw.commit()
        raw.close()
        with app.sessions.begin() as session:
            session.add(note)
            note.body = "changed"
        assert app.stored == []
        if fail:
            raise KeyError

    with pytest.raises(KeyError):
        await app.run(partial(work, True))
    assert app.stored == []
    await app.outside(app.engine.dispose)
    await app.run(partial(work, False))
    assert app.stored == [1, 2, 3, 4, 5]
    assert app.query("SELECT id FROM note WHERE body = 'changed'") == [(2,)]


@on("psycopg_async")
async def test_session_events_fire_once_after_the_outcome(app):
    events = []
    for name in ("after_commit", "after_rollback"):
        event.listen(app.sessions, name, lambda _, name=name: events.append((name, app.stored)))

    await app.run(lambda: app.add(1))
    with pytest.raises(IntegrityError):
        await app.run(lambda: app.add(1))
    assert events == [("after_commit", [1]), ("after_rollback", [1])]


@on("psycopg2")
@pytest.mark.parametrize("block", ["session", "engine"])
async def test_exception_that_leaves_a_block_aborts(app, block):
    def work():
        with suppress(KeyError), (app.sessions if block == "session" else app.engine).begin() as it:
            it.execute(insert(Note), {"id": 1})
            raise KeyError

    with pytest.raises(TransactionAborted, match="KeyError"):
        await app.run(work)
    assert app.stored == []


@on("psycopg_async", "pymysql")
@pytest.mark.parametrize("is_second", [False, True])
async def test_session_that_has_read_joins_at_its_first_use(make, is_second):
    app = await make(pool_size=2)
    app.query("INSERT INTO note VALUES (1, ''), (2, '')")
    session, attempts = app.sessions(), []
    first, second = await app.outside(lambda: session.scalars(select(Note).order_by(Note.id)).all())

    def work():
        if is_second:
            app.add(3)
        first.body = "changed"
        session.delete(second)
        attempts.append(session.connection().exec_driver_sql("SELECT count(*) FROM note").scalar())
        session.commit()
        if len(attempts) == 1:
            raise TransactionAborted("again", retryable=True)

    await app.run(work, attempts=2)
    await app.outside(session.close)
    assert attempts == [2 + is_second] * 2
    assert app.query("SELECT id, body FROM note WHERE id < 3") == [(1, "changed")]


@on("psycopg")
async def test_change_without_any_statement_joins(app):
    app.query("INSERT INTO note VALUES (1, '')")
    session = app.sessions()
    note = await app.outside(lambda: session.get(Note, 1))
    with pytest.raises(TransactionAborted, match="uncommitted changes to Note"):
        await app.run(lambda: setattr(note, "body", "lost"))

    def change():
        note.body = "changed"
        session.commit()

    await app.run(change)
    await app.outside(session.close)
    assert app.query("SELECT body FROM note") == [("changed",)]


@on("psycopg")
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("needs_mapper", [False, True])
async def test_session_that_chooses_its_engine_joins(app, commits, needs_mapper):
    class Routing(Session):
        def get_bind(self, mapper=None, **options):
            return app.engine if mapper or not needs_mapper else super().get_bind()

    def work(fail):
        session = Routing()
        session.add(Note(id=1))
        if commits:
            session.commit()
        if fail:
            raise KeyError

    with pytest.raises(KeyError):
        await app.run(partial(work, True))
    assert app.stored == []
    with nullcontext() if commits else pytest.raises(TransactionAborted, match="uncommitted"):
        await app.run(partial(work, False))
    assert app.stored == ([1] if commits else [])


@on("psycopg", among=["psycopg", "psycopg2"])
async def test_enlist_checks_the_fencing_token_first(app):
    app.query(fence_table.CREATE)

    def work():
        with app.coordinator.blocking.lock("notes") as lock, app.sessions() as session:
            app.call(lambda: (app.notes.blocking.enlist(session, lock=lock), app.add(1)))

    await app.outside(work)
    assert app.stored == [1]


@on("psycopg2")
async def test_earlier_connection_shares_the_branch_and_works_alone_afterwards(make):
    app = await make(pool_size=2)
    connection = await app.outside(app.engine.connect)

    def work():
        app.add(1)
        assert connection.exec_driver_sql("SELECT count(*) FROM note").scalar() == 1
        return app.engine.connect()

    def write_alone(connection, key):
        with connection:
            connection.execute(insert(Note), {"id": key})
            connection.commit()

    await app.outside(partial(write_alone, await app.run(work), 2))
    await app.outside(partial(write_alone, connection, 3))
    assert app.stored == [1, 2, 3]


@on("psycopg")
async def test_committed_session_sees_the_writes_of_another(app):
    def work():
        with app.sessions() as session:
            session.add(note := Note(id=1))
            session.commit()
            with app.engine.begin() as connection:
                connection.execute(update(Note).values(body="changed"))
            assert note.body == "changed"

    await app.run(work)


@on("asyncpg")
async def test_savepoints_of_two_connections_do_not_collide(app):
    def work():
        with app.engine.connect() as outer, app.engine.connect() as inner:
            savepoint = outer.begin_nested()
            outer.execute(insert(Note), {"id": 1})
            inner.begin_nested().rollback()
            savepoint.rollback()
        app.add(2)

    await app.run(work)
    assert app.stored == [2]


@on("psycopg_async")
async def test_other_propagations_use_other_connections(make):
    app = await make(pool_size=2)

    def work():
        with app.sessions() as session:
            session.add(Note(id=1))
            session.flush()
            for key, propagation in enumerate(("requires_new", "not_supported"), 2):
                app.call(partial(app.add, key), propagation=propagation)
                with pytest.raises(TransactionError, match="another transaction"):
                    app.call(partial(count, session), propagation=propagation)
        raise KeyError

    with pytest.raises(KeyError):
        await app.run(work)
    await app.outside(partial(app.add, 4))
    assert app.stored == [2, 3, 4]


@on("asyncpg", "aiomysql")
async def test_isolation_level_of_the_first_connection_applies_and_autocommit_is_refused(app):
    serializable = app.engine.execution_options(isolation_level="SERIALIZABLE")
    level = text("SELECT @@tx_isolation" if app.is_mysql else "SHOW transaction_isolation")
    if app.is_mysql and app.query("SHOW VARIABLES LIKE 'transaction_isolation'"):
        level = text("SELECT @@transaction_isolation")

    def work():
        for key in (1, 2):
            with serializable.begin() as connection:
                connection.execute(insert(Note), {"id": key})
                assert connection.scalar(level).upper() == "SERIALIZABLE"
        with pytest.raises(TransactionError, match=r"AUTOCOMMIT.*not_supported"):
            app.engine.execution_options(isolation_level="AUTOCOMMIT").connect()

    def read_level():
        with app.engine.connect() as connection:
            return connection.scalar(level).upper()

    await app.run(work)
    assert app.stored == [1, 2] and await app.run(read_level) != "SERIALIZABLE"


@on("psycopg")
async def test_participants_own_methods_share_the_branch(app):
    def work():
        if app.is_async:
            session = await_only(app.notes.session()).sync_session
        else:
            session = app.notes.blocking.session()
        session.add(Note(id=1))
        session.commit()
        with app.sessions() as other:
            if app.is_async:
                assert count(other) == 1
            else:
                app.notes.blocking.enlist(other)
            other.add(Note(id=2))
            if app.is_async:  # without enlist(), closing with uncommitted changes aborts
                other.commit()

    await app.run(work)
    assert app.stored == [1, 2]


@on("asyncpg", among=ASYNC_DRIVERS)
async def test_tasks_share_the_connection_until_the_function_returns(app):
    sessions, returned = async_sessionmaker(app.given), asyncio.Event()

    async def add(key):
        async with sessions.begin() as session:
            session.add(Note(id=key))

    async def add_later():
        await returned.wait()
        await add(9)

    async with app.coordinator.transaction():
        await asyncio.gather(*map(add, range(5)))
        later = asyncio.create_task(add_later())
        assert app.stored == []
    returned.set()
    await later
    assert app.stored == [0, 1, 2, 3, 4, 9]


@on("psycopg_async", among=ASYNC_DRIVERS)
async def test_savepoint_rollback_that_undoes_another_task_aborts(app):
    with pytest.raises(TransactionAborted, match="another task"):
        async with app.coordinator.transaction(), app.given.connect() as connection:
            savepoint = await connection.begin_nested()
            await asyncio.create_task(greenlet_spawn(app.add, 1))
            await savepoint.rollback()


@on("pymysql", among=["pymysql", "psycopg", "psycopg2"])
async def test_threads_share_the_connection(app):
    def add_many(start):
        for key in range(start, start + 10):
            app.add(key)

    def work():
        threads = [
            threading.Thread(target=copy_context().run, args=(add_many, start))
            for start in (0, 10, 20)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert app.stored == []

    await app.run(work)
    assert app.stored == list(range(30))


@on("psycopg", among=["psycopg"])
async def test_synchronous_engine_is_refused_in_an_asynchronous_function(app):
    async with app.coordinator.transaction():
        with pytest.raises(ConfigurationError, match="only synchronous functions"):
            await asyncio.to_thread(app.add, 1)


@on("psycopg2", "psycopg_async")
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_begin_blocks_flush_with_flush_on_commit(make, kind):
    app = await make(auto_enlist=False)
    target = async_sessionmaker(app.given) if app.is_async else app.sessions
    target = target if kind == "session" else app.given.connect

    def write(target, keys):
        assert target.in_transaction()
        for key in keys:
            with suppress(KeyError), target.begin():
                target.execute(insert(Note), {"id": key})
                if key < 0:
                    raise KeyError

    async def run(*keys):
        async with target() as given, app.coordinator.transaction():
            await app.notes.enlist(given, flush_on_commit=True)
            await given.run_sync(write, keys)
            async with given.begin():
                assert await count(given) >= len(keys)

    def run_blocking(*keys):
        with target() as given, app.coordinator.blocking.transaction():
            app.notes.blocking.enlist(given, flush_on_commit=True)
            write(given, keys)

    call = run if app.is_async else partial(asyncio.to_thread, run_blocking)
    await call(1, 2)
    with pytest.raises(TransactionAborted, match="KeyError"):
        await call(3, -1)
    assert app.stored == [1, 2]


async def test_transactions_that_use_two_small_pools_in_opposite_orders_all_commit(
    database, second_database
):
    engines = [
        create_async_engine(
            url.replace("://", "+psycopg://"), pool_size=2, max_overflow=0, pool_timeout=20
        )
        for url in (database, second_database)
    ]
    both = [
        PostgreSQL(name, each, auto_enlist="strict")
        for name, each in zip("ab", engines, strict=True)
    ]
    coordinator = Coordinator("memory:", cluster="shop", participants=both)

    @coordinator.transactional
    async def work(step):
        for engine in engines[::step]:
            async with engine.begin() as connection:
                await connection.execute(text("SELECT 1"))

    async with coordinator:
        await asyncio.gather(*map(work, [1, -1] * 6))
    for engine in engines:
        await engine.dispose()


@on("psycopg")
async def test_temporary_connection_runs_driver_sql(app):
    def work():
        with app.engine.connect().exec_driver_sql("SELECT 1").context.root_connection:
            pass

    await app.outside(work)
    await app.run(work)


@on("psycopg")
async def test_session_that_has_read_is_retried_after_it_joined_by_adding(app):
    session, attempts = app.sessions(), []
    await app.outside(partial(count, session))

    def work():
        session.add(Note(id=1))
        attempts.append(None)
        if len(attempts) == 1:
            raise TransactionAborted("again", retryable=True)
        session.commit()

    await app.run(work, attempts=2)
    assert app.stored == [1]


@on("pymysql", among=["pymysql", "aiomysql", "asyncmy"])
async def test_other_session_cannot_cut_a_streaming_result_short(app):
    app.query("INSERT INTO note VALUES (1, ''), (2, ''), (3, '')")

    def work():
        with app.sessions() as session:
            keys = session.scalars(select(Note.id).execution_options(yield_per=1))
            with app.sessions() as other, pytest.raises(TransactionError, match="streaming"):
                count(other)
            assert keys.all() == [1, 2, 3]
            app.add(4)

    await app.run(work)
    assert app.stored == [1, 2, 3, 4]


@on("psycopg", among=["psycopg"])
async def test_enlisted_session_only_reads_from_another_engine(app):
    other = create_engine("sqlite://")

    def work():
        with app.sessions() as session:
            assert session.scalar(select(1), bind_arguments={"bind": other}) == 1
            session.execute(text("CREATE TABLE t (id int)"), bind_arguments={"bind": other})

    def run():
        with pytest.raises(TransactionError, match="cannot write to sqlite"):
            app.call(work)
        other.dispose()

    await app.outside(run)


@on("psycopg_async", among=ASYNC_DRIVERS)
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("kind", ["session", "connection"])
async def test_task_that_outlives_the_function_cannot_commit_half_of_its_work(app, kind, fails):
    has_written, has_ended = asyncio.Event(), asyncio.Event()
    connect = async_sessionmaker(app.given) if kind == "session" else app.given.connect

    async def write_both():
        async with connect() as target:
            await target.execute(insert(Note), {"id": 1})
            has_written.set()
            await has_ended.wait()
            await target.execute(insert(Note), {"id": 2})
            await target.commit()

    with pytest.raises(KeyError if fails else TransactionAborted):
        async with app.coordinator.transaction():
            task = asyncio.create_task(write_both())
            await has_written.wait()
            if fails:
                raise KeyError
    has_ended.set()
    with pytest.raises(TransactionError, match="has aborted"):
        await task
    assert app.stored == []


@on("psycopg", among=["psycopg"])
async def test_called_service_reads_before_its_function_and_closes_before_its_vote(
    app, second_database
):
    secret, service = "s" * 40, FastAPI()
    services = Services("services", ["http://notes"], secret=secret)
    notes = PostgreSQL("notes", app.given, auto_enlist="strict")
    callee = Coordinator(second_database, cluster="calls", participants=[notes])
    service.add_middleware(TransactionMiddleware, coordinator=callee, secret=secret)
    transport = services.transport(httpx.ASGITransport(service))

    def get_session():
        with app.sessions() as session:
            count(session)
            yield session

    dependency = Depends(get_session, scope="function")

    @service.post("/")
    @callee.transactional(propagation="mandatory")
    def add(session=dependency):
        session.add(Note(id=1))

    caller = Coordinator(second_database, cluster="calls", participants=[services])
    async with callee, caller, httpx.AsyncClient(transport=transport) as client:
        with pytest.raises(KeyError):
            async with caller.transaction():
                assert (await client.post("http://notes/")).status_code == 200
                raise KeyError


@on("psycopg")
async def test_unused_connection_can_be_enlisted_explicitly(app):
    def work():
        with app.engine.connect() as connection:
            if app.is_async:
                await_only(app.notes.enlist(AsyncConnection(app.given, connection)))
            else:
                app.notes.blocking.enlist(connection)
            connection.execute(insert(Note), {"id": 1})

    await app.run(work)
    assert app.stored == [1]


@on("psycopg", "pymysql")
async def test_connection_serves_many_transactions_without_gaining_listeners(app):
    def store(connection, key):
        connection.execute(insert(Note), {"id": key})
        connection.commit()

    def work():
        with app.engine.connect() as connection:
            sizes = set()
            for key in range(3):
                app.call(partial(store, connection, key))
                sizes.add(len(connection.dispatch.before_cursor_execute))
            connection.execute(insert(Note), {"id": 3})
            connection.rollback()
        return sizes

    assert len(await app.outside(work)) == 1
    assert app.stored == [0, 1, 2]


@on("psycopg_async", among=ASYNC_DRIVERS)
async def test_provided_session_is_freed_without_garbage_collection(make):
    app = await make(auto_enlist=False)

    def work():
        session = await_only(app.notes.session()).sync_session
        session.execute(insert(Note.__table__), {"id": 1})
        return weakref.ref(session)

    gc.disable()
    try:
        session = await app.run(work)
        await until(lambda: session() is None)
    finally:
        gc.enable()


@on("asyncpg", among=["asyncpg"])
async def test_deadlock_is_detected_while_a_stream_fetches(make, deadlock_detection):
    app = await make(pool_size=2)
    app.query("INSERT INTO note (id) VALUES (1)")
    barrier = asyncio.Barrier(2)

    async def stream():
        session = await app.notes.session()
        await (await session.stream(select(Note).with_for_update())).all()

    async def lock():
        await (await app.other.connection()).execute("SELECT pg_advisory_xact_lock(1)")

    async def work(first, second):
        async with app.coordinator.transaction(timeout=30):
            await first()
            await barrier.wait()
            await second()

    results = await asyncio.gather(work(stream, lock), work(lock, stream), return_exceptions=True)
    assert None in results
    assert "deadlock detected" in str(results)
