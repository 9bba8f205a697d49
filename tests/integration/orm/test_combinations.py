"""Engines with saga steps, the outbox, locks, lost connections and deferred triggers.

Each body is written once, synchronously. With an asynchronous driver it runs in a greenlet.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint.kafka import Kafka
from syncpoint.participants.postgres.orm.database import PostgresDatabase
from syncpoint.participants.postgres.sql import barrier_table, fence_table
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.marks import long_except
from tests.support.participants.kafka.outbox import create_outbox_table, rows
from tests.support.servers.postgres import gids, query

DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
INSERT = text("INSERT INTO memo VALUES (current_setting('transaction_isolation'))")


def on(*representatives):
    return pytest.mark.parametrize("driver", long_except(DRIVERS, *representatives))


class Declined(Exception):
    pass


class App:
    def __init__(self, url, driver, **options):
        self.url, self.is_async, self.checkouts = url, "async" in driver, []
        create = create_async_engine if self.is_async else create_engine
        address = f"postgresql+{driver}://{url.partition('://')[2]}"
        self.given = create(address, isolation_level="REPEATABLE READ")
        self.engine = getattr(self.given, "sync_engine", self.given)
        self.memos = PostgreSQL("memos", self.given, **options)
        self.events = Kafka("events", CLOSED_ADDRESS, mode="outbox", outbox=self.memos)
        participants = [self.memos, self.events]
        self.coordinator = Coordinator("memory:", cluster="shop", participants=participants)
        self.sagas = Sagas(self.coordinator, service="memos")
        query(url, f"DROP TABLE IF EXISTS memo, {barrier_table.TABLE}, {fence_table.TABLE}")
        query(url, f"CREATE TABLE memo (level text); {barrier_table.CREATE}; {fence_table.CREATE}")
        create_outbox_table(url)

    @property
    def stored(self):
        return [row[0] for row in query(self.url, "SELECT level FROM memo")]

    @asynccontextmanager
    async def opened(self):
        try:
            async with self.coordinator:
                yield
            assert self.engine.pool.checkedout() == 0
        finally:
            await self.outside(self.engine.dispose)

    async def outside(self, body):
        return await (greenlet_spawn if self.is_async else asyncio.to_thread)(body)

    async def run(self, body, **options):
        async def call():
            return await greenlet_spawn(body)

        transactional = self.coordinator.transactional(**options)
        return await (transactional(call)() if self.is_async else self.outside(transactional(body)))

    def add(self):
        with Session(self.engine) as session:
            session.execute(INSERT)
            session.commit()

    def send(self):
        if self.is_async:
            await_only(self.events.send("memos", b"added"))
        else:
            self.events.blocking.send("memos", b"added")


@on("psycopg", "asyncpg")
@pytest.mark.parametrize("kind", ["transactional", "barrier"])
@pytest.mark.parametrize("fails", [False, True])
async def test_saga_step_commits_once_with_its_record(database, driver, kind, fails):
    app = App(database, driver, auto_enlist="strict")
    event.listen(app.engine, "checkout", lambda *_: app.checkouts.append(1))
    options = {"barrier": app.memos} if kind == "barrier" else {"transactional": True}

    def finish():
        if fails:
            raise Declined

    def write() -> None:
        if kind == "transactional":
            app.add()
            return finish()
        with Session(app.given) as session, app.sagas.barrier(session):
            session.execute(INSERT)
            return finish()

    async def write_async() -> None:
        if kind == "transactional":
            return await greenlet_spawn(write)
        async with AsyncSession(app.given) as session, app.sagas.barrier(session):
            await session.execute(INSERT)
            return finish()

    declare = app.sagas.step(pivot=True, errors=(Declined,), **options)
    step = declare(write_async if app.is_async else write)

    @app.sagas.saga
    async def record() -> None:
        await step()

    async with app.opened():
        for _ in range(2):
            if fails:
                with pytest.raises(SagaCompensated):
                    await record.with_id("one")()
            else:
                await record.with_id("one")()
    level = "read committed" if kind == "barrier" else "repeatable read"
    assert app.stored == ([] if fails else [level])
    assert app.checkouts
    if kind == "barrier":
        together = f"SELECT 1 FROM memo m JOIN {barrier_table.TABLE} b ON m.xmin = b.xmin"
        assert len(query(database, together)) == (0 if fails else 1)


@on("psycopg", "asyncpg")
@pytest.mark.parametrize("order", [1, -1], ids=["write_first", "send_first"])
@pytest.mark.parametrize("options", [{}, {"lock": lambda: "memos"}], ids=["plain", "lock"])
async def test_outbox_row_commits_with_the_engines_work(database, driver, order, options):
    app = App(database, driver, auto_enlist="strict")

    def work():
        for step in (app.add, app.send)[::order]:
            step()

    def fail():
        work()
        raise Declined

    async with app.opened():
        with pytest.raises(Declined):
            await app.run(fail, **options)
        assert (app.stored, rows(database)) == ([], [])
        await app.run(work, **options)
    assert (app.stored, len(rows(database))) == (["repeatable read"], 1)
    assert len(query(database, f"SELECT 1 FROM {fence_table.TABLE}")) == len(options)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])
async def test_engines_work_joins_a_fenced_block(database, driver):
    app = App(database, driver, auto_enlist="strict")

    def work():
        with app.coordinator.blocking.lock("memos") as lock, app.memos.blocking.fenced(lock):
            app.add()
            assert app.stored == []

    async with app.opened():
        if app.is_async:
            async with app.coordinator.lock("memos") as lock, app.memos.fenced(lock):
                await greenlet_spawn(app.add)
                assert app.stored == []
        else:
            await app.outside(work)
    assert app.stored == ["repeatable read"]


@on("psycopg")
@pytest.mark.parametrize("way", ["session", "enlist", "auto_enlist"])
async def test_connection_lost_before_the_commit_is_retried(database, driver, way):
    app = App(database, driver, **({"auto_enlist": "strict"} if way == "auto_enlist" else {}))
    attempts = []

    def use(session):
        attempts.append(session.scalar(text("SELECT pg_backend_pid()")))
        session.execute(INSERT)
        if len(attempts) == 1:
            query(database, f"SELECT pg_terminate_backend({attempts[0]}, 60000)")

    def work():
        if way == "session":
            if app.is_async:
                return use(await_only(app.memos.session()).sync_session)
            return use(app.memos.blocking.session())
        given = (AsyncSession if app.is_async else Session)(app.given)
        with getattr(given, "sync_session", given) as session:
            if way == "enlist" and app.is_async:
                await_only(app.memos.enlist(given))
            elif way == "enlist":
                app.memos.blocking.enlist(given)
            use(session)
            return session.commit() if way == "auto_enlist" else None

    async with app.opened():
        await app.run(work, attempts=3)
    assert (len(attempts), len(app.stored)) == (2, 1)


@pytest.fixture
def member_url(database):
    """A login that is no superuser, and a table whose deferred trigger sets another role."""
    login = f"member_{secrets.token_hex(6)}"
    query(
        database,
        f"""CREATE ROLE {login}_audit; CREATE ROLE {login} LOGIN PASSWORD 'x' IN ROLE {login}_audit;
        CREATE TABLE audited (who text DEFAULT current_user); GRANT ALL ON audited TO {login};
        CREATE FUNCTION switch_role() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN SET LOCAL ROLE {login}_audit; RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON audited INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION switch_role()""",
    )
    yield make_url(database).set(username=login, password="x")
    query(database, "SET lock_timeout = '30s'; DROP FUNCTION switch_role CASCADE; RESET ALL")
    query(database, f"DROP TABLE audited; DROP ROLE {login}, {login}_audit")


async def test_branch_commits_if_a_deferred_trigger_sets_the_role(
    database, second_database, member_url
):
    audited = PostgreSQL("audited", member_url.render_as_string(hide_password=False))
    other = PostgreSQL("other", second_database)
    async with Coordinator("memory:", cluster="shop", participants=[audited, other]) as coordinator:
        for _ in range(3):
            async with coordinator.transaction():
                await (await audited.connection()).execute("INSERT INTO audited DEFAULT VALUES")
                await (await other.connection()).execute("SELECT pg_current_xact_id()")
    assert gids(database) == []
    assert query(database, "SELECT who FROM audited") == [(member_url.username,)] * 3


class Interrupt(BaseException):
    pass


@pytest.mark.parametrize("auto_enlist", [False, "strict"])
async def test_interrupted_begin_discards_the_engines_connection(
    database, auto_enlist, monkeypatch, caplog
):
    app = App(database, "psycopg", auto_enlist=auto_enlist)
    begin = PostgresDatabase.begin

    def begin_and_interrupt(self, transaction, connection, lock=None):
        begin(self, transaction, connection, lock)
        connection.pgconn.finish()  # as when the event loop still holds the session
        raise Interrupt

    @app.coordinator.transactional
    def work():
        app.memos.blocking.session().execute(INSERT)

    monkeypatch.setattr(PostgresDatabase, "begin", begin_and_interrupt)
    async with app.opened():
        with pytest.raises(Interrupt):
            await asyncio.to_thread(work)
        assert app.engine.pool.checkedout() == 0
    assert "Exception during reset" not in caplog.text
