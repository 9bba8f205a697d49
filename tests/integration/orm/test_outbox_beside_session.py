"""The outbox and helpers share a request's connection, unless its settings prevent their work.

Unless a test says otherwise, the engine has one connection, so a second checkout times out.
"""

from __future__ import annotations

import asyncio
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import permutations

import psycopg
import pytest
from sqlalchemy import create_engine, event, exc, insert, text
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.postgres import PostgreSQL
from tests.integration.orm import notes_app
from tests.integration.orm.notes_app import App, Note, count, on

DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
sampled = on("asyncpg", among=DRIVERS)
every_driver = on(*DRIVERS, among=DRIVERS)
TENANT = '"Birch\'s ""50%"""'
SET_PATH = f"SET search_path = {TENANT}"
COPY_OUTBOX = f"CREATE TABLE {TENANT}.syncpoint_outbox (LIKE syncpoint_outbox INCLUDING ALL)"
SETTINGS = text("SELECT current_user, current_setting('search_path')")


class Shop(App):
    """Has a shared outbox, and a tenant with its own role and its own table of notes."""

    def __init__(self, server, driver, second_database, brokers, pool_size, **options):
        super().__init__(server, driver, second_database, auto_enlist="strict", pool_size=pool_size)
        self.events = Kafka("events", brokers, mode="outbox", outbox=self.notes, **options)
        participants = [self.notes, self.other, self.events]
        self.coordinator = Coordinator("memory:", cluster="shop", participants=participants)
        self.server = server
        self.role = f"tenant_{uuid.uuid4().hex[:12]}"
        self.administer(
            f"DROP TABLE IF EXISTS syncpoint_outbox; {ORDERED_DEFINITION.create_sql}; "
            f"CREATE ROLE {self.role}; "
            f"CREATE SCHEMA {TENANT} AUTHORIZATION {self.role} "
            "CREATE TABLE note (id int PRIMARY KEY, body text)"
        )

    def administer(self, statement):
        with psycopg.connect(self.server) as connection:
            return connection.execute(statement).rowcount

    def count_rows(self, *tables):
        return [self.administer(f"TABLE {table}") for table in tables]

    def send(self):
        if self.is_async:
            await_only(self.events.send("notes", b"added"))
        else:
            self.events.blocking.send("notes", b"added")

    def place(self, session, key=1):
        session.add(Note(id=key))
        self.send()
        self.provide_session().execute(insert(Note), {"id": -key})
        session.commit()

    def run_concurrently(self, calls):
        async def run_tasks():
            async with asyncio.TaskGroup() as group:
                for call in calls:
                    group.create_task(greenlet_spawn(call))

        if self.is_async:
            await_only(run_tasks())
            return
        with ThreadPoolExecutor(len(calls)) as threads:
            for future in [threads.submit(copy_context().run, call) for call in calls]:
                future.result()

    async def serve(self, endpoint, *statements, commits=False, **options):
        """Run an endpoint after a dependency's statements; return the settings that remain."""

        def request():
            with self.engine.connect() as connection, Session(connection) as session:
                for statement in statements:
                    session.execute(text(statement))
                if commits:
                    session.commit()
                self.call(partial(endpoint, session), **options)
                return session.execute(SETTINGS).one()

        return await self.outside(request)


@pytest.fixture
async def make(database, driver, second_database):
    shops = []

    async def make(pool_size=1, **options):
        address = f"127.0.0.1:{brokers.getsockname()[1]}"
        shops.append(shop := Shop(database, driver, second_database, address, pool_size, **options))
        await shop.coordinator.open()
        return shop

    with socket.socket() as brokers:  # an outbox does not need them
        brokers.bind(("127.0.0.1", 0))
        yield make
        for shop in shops:
            await shop.coordinator.close()
            checked_out = shop.engine.pool.checkedout()
            await shop.outside(shop.engine.dispose)
            shop.administer(f"DROP OWNED BY {shop.role} CASCADE; DROP ROLE {shop.role}")
            assert checked_out == 0


@sampled
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("form", ["set", "set_config", "function"])
async def test_send_avoids_a_connection_that_cannot_reach_the_outbox(make, form, commits):
    app = await make(pool_size=2)
    path = f"set_config('search_path', $p${TENANT}$p$, false)"
    select = f"SELECT {path} || set_config('role', '{app.role}', false)"
    app.administer(f"CREATE FUNCTION {TENANT}.enter() RETURNS text LANGUAGE sql AS $${select}$$")
    statements = {
        "set": [SET_PATH, f"SET ROLE {app.role}"],
        "set_config": [select],
        "function": [f"SELECT {TENANT}.enter()"],
    }
    assert await app.serve(app.place, *statements[form], commits=commits) == (app.role, TENANT)
    assert app.stored == [-1]
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.note") == [1, 1]


@every_driver
async def test_burst_follows_the_path_without_a_second_connection(app):
    endpoints = [partial(app.place, key=key) for key in range(1, 5)]
    await asyncio.gather(*(app.serve(each, f"{SET_PATH}, public") for each in endpoints))
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.note") == [4, 8]


@every_driver
async def test_path_that_prefers_a_copy_is_refused(app):
    app.administer(COPY_OUTBOX)
    with pytest.raises(ConfigurationError, match="no relay would publish"):
        await app.serve(app.place, f"{SET_PATH}, public")
    assert app.count_rows(f"{TENANT}.syncpoint_outbox", f"{TENANT}.note") == [0, 0]


@every_driver
async def test_path_without_the_shared_outbox_does_not_select_a_copy(make):
    app = await make(pool_size=2)
    app.administer(COPY_OUTBOX)
    await app.serve(app.place, SET_PATH)
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.note") == [1, 1]


@sampled
@pytest.mark.parametrize("commits", [False, True])
async def test_connection_that_cannot_send_keeps_its_tenant_under_requires_new(make, commits):
    def audit(connection):
        app.send()  # begins the branch on another connection
        assert connection.execute(SETTINGS).one() == (app.role, TENANT)

    def endpoint(session):
        session.add(note := Note(id=1))
        session.expunge(note)
        app.send()
        app.call(partial(audit, session.bind), propagation="requires_new")

    app = await make(pool_size=3)
    await app.serve(endpoint, SET_PATH, f"SET ROLE {app.role}", commits=commits)
    assert app.count_rows("syncpoint_outbox") == [2]


@sampled
@pytest.mark.parametrize("aborts", [False, True])
async def test_session_continues_after_requires_new_has_used_its_connection(app, aborts):
    def audit(connection, key):
        connection.execute(text(f"INSERT INTO note (id) VALUES ({key})"))
        if aborts:
            raise LookupError
        connection.commit()

    def endpoint(session):
        session.add(Note(id=1))
        for key in (2, 3):
            with suppress(LookupError):
                app.call(partial(audit, session.bind, key), propagation="requires_new")
        session.commit()

    _, path = await app.serve(endpoint, f"SET LOCAL search_path = {TENANT}")
    assert path != TENANT
    assert app.count_rows("note", f"{TENANT}.note") == [0, 1 if aborts else 3]


@sampled
async def test_role_that_cannot_send_still_applies_to_its_session(make):
    def endpoint(session):
        session.add(Note(id=1))
        app.send()
        assert session.scalar(SETTINGS) == app.role
        session.commit()

    app = await make(pool_size=2)
    await app.serve(endpoint, f"{SET_PATH}, public", f"SET ROLE {app.role}")
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.note") == [1, 1]


@sampled
@pytest.mark.parametrize("case", ["cannot send", "sends", "read-only"])
async def test_provided_session_sees_only_the_rows_of_the_role(app, case):
    def endpoint(session):
        session.add(note := Note(id=3))
        session.expunge(note)
        if sends:
            app.send()
        assert app.provide_session().scalars(text("SELECT id FROM public.note")).all() == [1]

    app.administer(
        f"INSERT INTO note (id, body) VALUES (1, '{app.role}'), (2, 'other'); {COPY_OUTBOX}; "
        f"ALTER TABLE note ENABLE ROW LEVEL SECURITY; GRANT SELECT ON note TO {app.role}; "
        f"CREATE POLICY own ON note TO {app.role} USING (body = current_user)"
    )
    if sends := case == "sends":
        app.administer(f"GRANT INSERT ON syncpoint_outbox, {TENANT}.syncpoint_outbox TO {app.role}")
    statements = {"read-only": "SET default_transaction_read_only = on"}
    await app.serve(endpoint, f"SET ROLE {app.role}", statements.get(case, "SELECT 1"))


@sampled
@pytest.mark.parametrize("statement", [SET_PATH, f"{SET_PATH}, public"])
async def test_other_connection_does_not_inherit_a_plain_set(app, statement):
    def endpoint(session):
        session.add(Note(id=1))
        with app.engine.begin() as connection:
            connection.execute(text("INSERT INTO note (id) VALUES (2)"))
        session.commit()

    with pytest.raises(TransactionError, match="has set search_path"):
        await app.serve(endpoint, statement)
    assert app.count_rows("note", f"{TENANT}.note") == [0, 0]


@sampled
@pytest.mark.parametrize(
    "statement", [SET_PATH, f"{SET_PATH}, public", f"SET LOCAL search_path = {TENANT}"]
)
async def test_settings_survive_the_rollback_of_another_savepoint(make, statement):
    def endpoint(session):
        session.add(Note(id=1))
        app.send()
        with app.sessions() as other, session.no_autoflush:
            other.execute(text("SET LOCAL search_path TO DEFAULT"))
            savepoint = other.begin_nested()
            count(other)
            count(session)
            savepoint.rollback()
            other.commit()
        session.commit()

    app = await make(pool_size=2)
    await app.serve(endpoint, statement)
    assert app.count_rows("note", f"{TENANT}.note") == [0, 1]


@sampled
async def test_retry_uses_the_shared_outbox(make):
    app = await make(pool_size=2)
    failures = [TransactionAborted("conflict", retryable=True)]

    def endpoint(session):
        app.place(session)
        if failures:
            raise failures.pop()

    await app.serve(endpoint, SET_PATH, attempts=2)
    assert app.count_rows("syncpoint_outbox", "note", f"{TENANT}.note") == [1, 1, 1]


@sampled
async def test_other_work_finds_tables_that_only_the_tenant_has(app):
    app.administer(f"{COPY_OUTBOX}; DROP TABLE syncpoint_outbox, note")
    await app.serve(app.place, SET_PATH)
    assert app.count_rows(f"{TENANT}.syncpoint_outbox", f"{TENANT}.note") == [1, 2]


@sampled
async def test_session_that_is_used_first_cannot_choose_a_copy(app):
    def endpoint(session):
        session.connection()
        with suppress(ConfigurationError):
            app.send()

    app.administer(COPY_OUTBOX)
    with pytest.raises(TransactionAborted, match="no relay would publish"):
        await app.serve(endpoint, SET_PATH)
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.syncpoint_outbox") == [0, 0]


def run_on_connect(statement, connection, *_):
    connection.cursor().execute(statement)
    connection.commit()
    return connection


@sampled
async def test_role_that_can_only_write_to_a_copy_is_refused(app):
    app.administer(f"{COPY_OUTBOX}; GRANT INSERT ON {TENANT}.syncpoint_outbox TO {app.role}")
    event.listen(app.engine, "connect", partial(run_on_connect, "SET ROLE pg_monitor"))
    with pytest.raises(ConfigurationError, match="no relay would publish"):
        await app.serve(app.place, SET_PATH, f"SET ROLE {app.role}")
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.syncpoint_outbox") == [0, 0]


@pytest.mark.parametrize(
    ("driver", "hook"), [*((each, "connect") for each in DRIVERS), ("psycopg", "creator")]
)
async def test_path_of_the_engine_needs_no_second_connection(make, database, monkeypatch, hook):
    def connect():
        return run_on_connect(SET_PATH, psycopg.connect(database))

    async def configure(connection):
        await connection.execute(SET_PATH)

    def create_participant(name, given, **options):
        if name == "notes":
            engine = getattr(given, "sync_engine", given)
            event.listen(engine, "connect", partial(run_on_connect, SET_PATH))
            if engine.driver != "psycopg":  # the relay cannot use this engine
                options["configure"] = configure
        return PostgreSQL(name, given, **options)

    if hook == "connect":
        monkeypatch.setattr(notes_app, "PostgreSQL", create_participant)
    else:
        monkeypatch.setattr(notes_app, "create_engine", partial(create_engine, creator=connect))
    app = await make()
    app.administer(COPY_OUTBOX)
    await app.serve(app.place, "SELECT 1")
    assert app.stored == []
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.syncpoint_outbox") == [0, 1]


@every_driver
async def test_committed_path_does_not_select_a_copy(make):
    app = await make(pool_size=2)
    app.administer(COPY_OUTBOX)
    await app.serve(app.place, SET_PATH, commits=True)
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.note") == [1, 1]


@sampled
async def test_helper_chooses_the_isolation_level_after_a_plain_set(app):
    def endpoint(session):
        session.add(Note(id=1))
        with app.engine.execution_options(isolation_level="SERIALIZABLE").connect() as connection:
            connection.execute(text(SET_PATH))
            assert connection.scalar(text("SHOW transaction_isolation")) == "serializable"
        session.commit()

    await app.serve(endpoint, SET_PATH)


@sampled
@pytest.mark.parametrize(
    "statement", [None, "SET TRANSACTION READ ONLY", "SET default_transaction_read_only = on"]
)
@pytest.mark.parametrize("sends_first", [False, True])
async def test_read_only_session_lets_other_work_write(make, statement, sends_first):
    app = await make(pool_size=2, ordered=False)

    def endpoint(session):
        session.add(note := Note(id=1))
        session.expunge(note)
        calls = [app.send, partial(app.add, 2)]
        for call in calls if sends_first else reversed(calls):
            call()
        assert count(session) == 1

    def request():
        with app.sessions() as session:
            session.connection(execution_options={} if statement else {"postgresql_readonly": True})
            session.execute(text(statement or "SELECT 1"))
            app.call(partial(endpoint, session))

    await app.outside(request)
    assert app.stored == [2] and app.count_rows("syncpoint_outbox") == [1]


@sampled
async def test_read_only_session_after_an_ordered_record_names_the_fix(make):
    app = await make(pool_size=2)

    def request():
        with Session(app.engine.execution_options(postgresql_readonly=True)) as session:
            count(session)
            app.call(lambda: (app.send(), count(session)))

    with pytest.raises(TransactionAborted, match=r"became read-only.*Fix: .*ordered=False"):
        await app.outside(request)
    assert app.count_rows("syncpoint_outbox") == [0]


@sampled
async def test_read_only_session_cannot_write_after_other_work(make):
    app = await make(pool_size=2)

    def request():
        with Session(app.engine.execution_options(postgresql_readonly=True)) as session:
            count(session)
            app.call(partial(app.place, session))

    with pytest.raises((exc.DBAPIError, TransactionAborted), match="read-only"):
        await app.outside(request)
    assert app.count_rows("note", "syncpoint_outbox") == [0, 0]


@every_driver
@pytest.mark.parametrize(
    "dependency", [None, "listener", "SET LOCAL app.tenant = 'a'", "SET search_path = a, public"]
)
async def test_commit_runs_beside_send(app, dependency):
    def add(key):
        with app.sessions.begin() as session:
            if dependency not in (None, "listener"):
                session.execute(text(dependency))
            session.add(Note(id=key))

    def endpoint(session, key, order):
        session.add(Note(id=key))
        calls = {"commit": session.commit, "send": app.send, "helper": partial(add, -key)}
        app.run_concurrently([calls[name] for name in order])

    def request(key, order):
        with app.sessions() as session:
            if dependency not in (None, "listener"):
                session.execute(text(dependency))
            app.call(partial(endpoint, session, key, order))

    def set_path(connection, *_):
        connection.cursor().execute("SET LOCAL search_path = a, public")

    if dependency == "listener":
        event.listen(app.engine, "checkout", set_path)
    groups = ("commit", "send"), ("commit", "send", "send"), ("commit", "send", "send", "helper")
    orders = [order for group in groups for order in sorted(set(permutations(group)))]
    for key, order in enumerate(orders, 1):
        await app.outside(partial(request, key, order))
    sends = sum(order.count("send") for order in orders)
    assert app.count_rows("syncpoint_outbox", "note") == [sends, sum(map(len, orders)) - sends]


@on("psycopg_async", "asyncpg", among=["psycopg_async", "asyncpg"])
async def test_send_that_starts_before_a_concurrent_commit_uses_the_shared_outbox(make):
    app = await make(pool_size=2)

    def endpoint(session):
        session.add(Note(id=1))
        app.run_concurrently([app.send, session.commit])

    await app.serve(endpoint, SET_PATH)
    assert app.count_rows("syncpoint_outbox", f"{TENANT}.note") == [1, 1]
