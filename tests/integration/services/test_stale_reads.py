"""A call that reads a table which an earlier call has written aborts its transaction."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import asyncpg
import flask
import httpx
import psycopg
import psycopg2
import pymysql
import pytest
from fastapi import FastAPI, HTTPException, Response
from sqlalchemy import create_engine, func, make_url, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    column_property,
    make_transient_to_detached,
    mapped_column,
)

from syncpoint import Coordinator, TransactionAborted
from syncpoint.http import (
    Services,
    TransactionMiddleware,
    WSGITransactionMiddleware,
    declare_calls_independent,
)
from syncpoint.mysql import MySQL
from syncpoint.participants.http.messages import VOTES_HEADER
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SECRET, LossyTransport, serving, serving_wsgi
from tests.support.participants.mysql.clients import connect, execute
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import gids, new_database, query
from tests.support.waiting import PATIENCE, until

SCHEMA = """
CREATE SCHEMA tenant;
CREATE TABLE customer (id int PRIMARY KEY, total int DEFAULT 0);
INSERT INTO customer VALUES (1), (2), (3), (4);
CREATE TABLE charge (id serial PRIMARY KEY, customer int REFERENCES customer, amount int);
CREATE INDEX ON charge (customer);
CREATE VIEW spent AS SELECT sum(amount) FROM charge;
CREATE TABLE event (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE event_low PARTITION OF event FOR VALUES FROM (0) TO (10);
CREATE TABLE event_rest PARTITION OF event DEFAULT;
CREATE TABLE remark (event int REFERENCES event);
INSERT INTO customer VALUES (21), (22), (23);
INSERT INTO event VALUES (31), (32), (33);
CREATE TABLE audited (id int);
CREATE FUNCTION tenant.audit() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO charge (amount) VALUES (1); RETURN NEW; END';
CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW EXECUTE FUNCTION tenant.audit();
CREATE TABLE syncpoint_example (id int);
CREATE TABLE tenant.charge (amount int);
"""
INSERT = "INSERT INTO charge (amount) VALUES (80)"
SUM = "SELECT sum(amount) FROM charge"
UPDATE = "UPDATE charge SET amount = 1 WHERE amount = 80"
MISS = "found no row to update or delete in table public.charge, .*declare_calls_independent"
REFUSAL = "read table public.charge, .* in one call, or call .*declare_calls_independent"

STALE = {
    "query": ("charge", [INSERT], [SUM]),
    "query and write": ("charge", [SUM, INSERT], [SUM, INSERT]),
    "locking query": ("charge", [INSERT], ["SELECT * FROM charge FOR UPDATE", INSERT]),
    "locking query of children": (
        "charge",
        [INSERT],
        ["SELECT * FROM charge FOR UPDATE", "UPDATE customer SET total = 1 WHERE id = 1"],
    ),
    "locking query of a parent": (
        "customer",
        ["INSERT INTO customer VALUES (5)"],
        ["SELECT * FROM customer FOR UPDATE", "UPDATE customer SET total = 1 WHERE id = 1"],
    ),
    "subquery": ("charge", [INSERT], [f"UPDATE customer SET total = ({SUM}) WHERE id = 1"]),
    "view": ("charge", [INSERT], ["SELECT * FROM spent"]),
    "trigger": ("charge", ["INSERT INTO audited VALUES (1)"], [SUM]),
    "partition": ("event", ["INSERT INTO event VALUES (1)"], ["SELECT * FROM event_low"]),
    "partition's root": ("event", ["INSERT INTO event_low VALUES (1)"], ["SELECT * FROM event"]),
}
LOOPS = {
    "insert": ["INSERT INTO charge (customer) VALUES (1) RETURNING id"],
    "update": ["UPDATE customer SET total = total + 1 WHERE id = {n} RETURNING total"],
    "upsert": ["INSERT INTO customer VALUES ({n}) ON CONFLICT (id) DO UPDATE SET total = 1"],
    "parent and child": [
        "INSERT INTO customer VALUES (1{n})",
        "INSERT INTO charge (customer) VALUES (1{n})",
    ],
    "deleted parent": [
        "DELETE FROM charge WHERE customer = 1{n}",
        "DELETE FROM customer WHERE id = 1{n}",
    ],
    "deleted parent without children": ["DELETE FROM customer WHERE id = 2{n}"],
    "deleted parent in a partition": ["DELETE FROM event WHERE id = 3{n}"],
    "update of no row": ["UPDATE customer SET total = 1 WHERE id = {n} AND id < 2"],
    "insert that conflicts": ["INSERT INTO customer VALUES (7 - 2 * {n}) ON CONFLICT DO NOTHING"],
    "update or else insert": [
        "UPDATE customer SET total = 1 WHERE id = 4{n}",
        "INSERT INTO customer VALUES (4{n})",
    ],
    "insert and update": [
        "INSERT INTO customer VALUES (5{n})",
        "UPDATE customer SET total = 1 WHERE id = 5{n}",
        "DELETE FROM customer WHERE id = 0",
    ],
    "other table": ["SELECT * FROM customer", INSERT],
    "other schema": ["SELECT * FROM tenant.charge", INSERT],
    "sequence": ["SELECT nextval('charge_id_seq'), last_value FROM charge_id_seq"],
    "trigger": ["INSERT INTO audited VALUES (1)"],
    "partition": ["INSERT INTO event_low VALUES ({n})", "INSERT INTO event_rest VALUES (2{n})"],
    "partition's root": ["INSERT INTO event VALUES (1{n})", "INSERT INTO remark VALUES (1{n})"],
    "undone write": ["SAVEPOINT a", INSERT, "ROLLBACK TO a", SUM],
    "own table": ["SELECT * FROM syncpoint_example", "INSERT INTO syncpoint_example VALUES (1)"],
}


class Base(DeclarativeBase):
    pass


class Charge(Base):
    __tablename__ = "charge"

    id: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int]


class ChargeWithTotal(Base):
    __table__ = Charge.__table__

    total = column_property(select(func.sum(__table__.alias().c.amount)).scalar_subquery())


class Cluster:
    """Starts services that run the statements of a request, and a caller for them."""

    def __init__(self, log, stack):
        self.log = log
        self.stack = stack
        self.wire = LossyTransport()
        self.held = asyncio.Event()
        """Requests with `hold` wait for it before their first statement."""

    async def open(self, *participants):
        coordinator = Coordinator(self.log, cluster="shop", participants=participants)
        return await self.stack.enter_async_context(coordinator)

    async def serve(self, participant, run=None, *others):
        """Start a process of a service, whose `run` executes a request's statements."""
        coordinator = await self.open(participant, *others)
        app = FastAPI()
        app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=SECRET)
        app.add_exception_handler(psycopg.IntegrityError, lambda *_: Response(status_code=409))

        @app.post("/")
        @coordinator.transactional(propagation="mandatory")
        async def endpoint(
            statements: list[str], status: int = 200, independent: bool = False, hold: bool = False
        ):
            if independent:
                declare_calls_independent()
            if hold:
                await self.held.wait()
            if run is not None:
                await run(statements)
            else:
                for statement in statements:
                    await (await participant.connection()).execute(statement)
            if status != 200:
                raise HTTPException(status)

        return await self.stack.enter_async_context(serving(app))

    async def serve_relay(self, url, **options):
        """Start a service that passes each request on to `url`."""
        services = Services("downstream", url, secret=SECRET, **options)
        client = httpx.AsyncClient(transport=services.transport(), timeout=PATIENCE)
        await self.stack.enter_async_context(client)

        async def relay(statements):
            if (await client.post(url, json=statements)).status_code == 409:
                raise HTTPException(409)

        return await self.serve(services, relay)

    async def connect(self, *urls, **options):
        self.url = urls[0]
        services = Services("services", urls, secret=SECRET, **options)
        self.caller = await self.open(services)
        client = httpx.AsyncClient(transport=services.transport(self.wire), timeout=PATIENCE)
        self.client = await self.stack.enter_async_context(client)

    async def call(self, *statements, url=None, **params):
        return await self.client.post(url or self.url, json=statements, params=params)

    @asynccontextmanager
    async def refused(self, message=REFUSAL):
        """Run a transaction that must abort, although its body ignores the call's error."""
        with pytest.raises(TransactionAborted, match=message) as raised:
            async with self.caller.transaction():
                with suppress(TransactionAborted):
                    yield
        assert not raised.value.retryable


@pytest.fixture
async def cluster(tmp_path):
    async with AsyncExitStack() as stack:
        yield Cluster(f"sqlite:///{tmp_path / 'syncpoint.db'}", stack)


@pytest.fixture
def ledger(postgres_server):
    database = new_database(postgres_server.start())
    query(database, SCHEMA)
    return database


@pytest.fixture
async def service(cluster, ledger):
    await cluster.connect(await cluster.serve(PostgreSQL("ledger", ledger)))
    return cluster


async def count_charges(database):
    await until(lambda: not gids(database))
    return query(database, "SELECT count(*) FROM charge")[0][0]


@pytest.mark.parametrize("route", ["direct", "pgbouncer"])
async def test_stale_read_aborts_and_loops_of_writes_commit(cluster, ledger, route, subtests):
    url = ledger
    if route == "pgbouncer":
        pooler = Pgbouncer([ledger], {"pool_mode": "transaction"})
        cluster.stack.callback(pooler.close)
        url = pooler.start().urls[0]
    await cluster.connect(await cluster.serve(PostgreSQL("ledger", url)))
    for name, (table, first, second) in STALE.items():
        with subtests.test(name):
            async with cluster.refused(f"read table public.{table}, "):
                (await cluster.call(*first)).raise_for_status()
                await cluster.call(*second)
            assert await count_charges(ledger) == 0
    for name, statements in LOOPS.items():
        with subtests.test(name):
            async with cluster.caller.transaction():
                for n in (1, 2, 3):
                    response = await cluster.call(*(each.format(n=n) for each in statements))
                    response.raise_for_status()


@pytest.mark.parametrize("driver", [None, "psycopg", "asyncpg"])
async def test_change_that_misses_an_earlier_insert_aborts(cluster, ledger, driver):
    if driver is None:
        url = await cluster.serve(PostgreSQL("ledger", ledger))
    else:
        engine = create_async_engine(sqlalchemy_url(ledger, driver))
        cluster.stack.push_async_callback(engine.dispose)

        async def run(statements):
            async with AsyncSession(engine) as session, session.begin():
                for statement in statements:
                    await session.execute(text(statement))

        url = await cluster.serve(PostgreSQL("ledger", engine, auto_enlist="strict"), run)
    await cluster.connect(url)
    for statements, status in [
        ([UPDATE], 200),
        ([UPDATE], 404),
        (["INSERT INTO customer VALUES (5)", '/* a */ delete from public."charge"'], 200),
    ]:
        async with cluster.refused(MISS):
            await cluster.call(INSERT)
            await cluster.call(*statements, status=status)
    assert await count_charges(ledger) == 0


async def test_change_that_needs_no_earlier_insert_commits(service, ledger):
    async with service.caller.transaction():
        await service.call(UPDATE)
        await service.call("INSERT INTO customer VALUES (5)", INSERT)
        await service.call("UPDATE customer SET total = 1 WHERE id = 1")
        await service.call("DELETE FROM tenant.charge")
        await service.call(UPDATE, independent=True)
    async with service.caller.transaction():  # each replaces a list, and the second is empty
        await service.call("DELETE FROM charge WHERE customer = 1", INSERT)
        await service.call("DELETE FROM charge WHERE customer = 2")
    assert await count_charges(ledger) == 2


async def test_hundreds_of_locked_partitions_do_not_delay_the_vote(service, ledger):
    query(ledger, "CREATE TABLE item (id int PRIMARY KEY, note int) PARTITION BY LIST (id)")
    query(ledger, "CREATE TABLE line (id int, item int REFERENCES item) PARTITION BY LIST (id)")
    for table in ("item", "line"):
        create = "CREATE TABLE {0}_{1} PARTITION OF {0} FOR VALUES IN ({1})"
        query(ledger, ";".join(create.format(table, number) for number in range(200)))
    query(ledger, "ANALYZE")
    async with service.caller.transaction():
        await service.call(INSERT)
        response = await service.call(
            "UPDATE item SET note = 1",
            "SELECT FROM line FOR UPDATE",
            "SET LOCAL statement_timeout = '3s'",
        )
        response.raise_for_status()
    assert await count_charges(ledger) == 1


async def test_stale_read_explains_an_error_status(service, ledger):
    async with service.refused():
        await service.call(INSERT)
        await service.call(SUM, status=404)
    assert await count_charges(ledger) == 0


DUPLICATE = "INSERT INTO customer VALUES (1)"
HIDDEN = "may have read table public.charge .*declare_calls_independent"


async def test_declared_refusal_aborts_if_it_may_be_due_to_a_stale_read(cluster, ledger):
    await cluster.connect(await cluster.serve(PostgreSQL("ledger", ledger)), refusals=[409])
    for statements, message in [
        ([SUM], REFUSAL),
        ([UPDATE], MISS),
        ([SUM, DUPLICATE], HIDDEN),
        (["SAVEPOINT a", UPDATE, "ROLLBACK TO a"], "no row to update .* in table charge"),
        (["SAVEPOINT a", SUM, "ROLLBACK TO a"], HIDDEN),
        (["TABLE charge", DUPLICATE], HIDDEN),
        (["DO $$ BEGIN PERFORM FROM charge; END $$", DUPLICATE], HIDDEN),
        (["UPDATE customer SET total = amount FROM charge", DUPLICATE], HIDDEN),
        (["DELETE FROM customer USING charge WHERE total = amount", DUPLICATE], HIDDEN),
    ]:
        async with cluster.refused(message):
            await cluster.call(INSERT)
            await cluster.call(*statements, status=409)
    assert await count_charges(ledger) == 0


async def test_declared_refusal_that_needs_no_earlier_write_continues(cluster, ledger):
    await cluster.connect(await cluster.serve(PostgreSQL("ledger", ledger)), refusals=[409])
    async with cluster.caller.transaction():
        await cluster.call(SUM, INSERT, DUPLICATE)
        await cluster.call(INSERT, status=409)
        await cluster.call(SUM, INSERT)  # the writes of refused calls do not count
        await cluster.call(INSERT, DUPLICATE)
        await cluster.call("UPDATE customer SET total = 1 WHERE id = 0", DUPLICATE)
        await cluster.call("INSERT INTO customer SELECT length('select one from these') / 21")
        await cluster.call("UPDATE customer SET total = extract(day FROM now())", DUPLICATE)
        await cluster.call("SELECT * FROM customer", INSERT, status=409)
        await cluster.call(SUM, DUPLICATE, independent=True)
    assert await count_charges(ledger) == 1


async def serve_failing_statements(cluster, ledger, client):
    """Start a service that runs its statements on `client`, and answers 409 if one fails."""
    if client == "sqlalchemy+asyncpg":
        async_engine = create_async_engine(sqlalchemy_url(ledger, "asyncpg"))
        cluster.stack.push_async_callback(async_engine.dispose)

        async def run_in_session(statements):
            try:
                async with AsyncSession(async_engine) as session, session.begin():
                    for statement in statements:
                        await session.execute(text(statement))
            except DBAPIError as error:
                raise HTTPException(409) from error

        participant = PostgreSQL("ledger", async_engine, auto_enlist="strict")
        return await cluster.serve(participant, run_in_session)

    if client.startswith("sqlalchemy"):
        engine = create_engine(sqlalchemy_url(ledger, client.partition("+")[2]))
        cluster.stack.callback(engine.dispose)
        participant = PostgreSQL("ledger", engine, auto_enlist="strict")
    else:
        participant = PostgreSQL("ledger", ledger)

    if client == "asyncpg":

        async def run(statements):
            connection = await asyncpg.connect(ledger)
            cluster.stack.callback(connection.terminate)
            await participant.enlist(connection)
            try:
                for statement in statements:
                    await connection.execute(statement)
            except asyncpg.PostgresError as error:
                raise HTTPException(409) from error

        return await cluster.serve(participant, run)

    coordinator = Coordinator(cluster.log, cluster="shop", participants=[participant])
    cluster.stack.push_async_callback(asyncio.to_thread, coordinator.blocking.close)
    app = flask.Flask(__name__)
    app.wsgi_app = WSGITransactionMiddleware(app.wsgi_app, coordinator=coordinator, secret=SECRET)
    for error in (DBAPIError, psycopg.Error, psycopg2.Error):
        app.register_error_handler(error, lambda _: ("", 409))

    @app.post("/")
    def run_blocking():
        if client.startswith("sqlalchemy"):
            with Session(engine) as session, session.begin():
                for statement in flask.request.json:
                    session.execute(text(statement))
            return ""
        if client == "psycopg2":
            connection = psycopg2.connect(ledger)
            cluster.stack.callback(connection.close)
            participant.blocking.enlist(connection)
        else:
            connection = participant.blocking.connection()
        for statement in flask.request.json:
            connection.cursor().execute(statement)
        return ""

    return cluster.stack.enter_context(serving_wsgi(app))


@pytest.mark.parametrize(
    "client",
    [orm + driver for orm in ("", "sqlalchemy+") for driver in ("psycopg", "psycopg2", "asyncpg")],
)
async def test_failed_statement_is_no_refusal_if_it_may_have_missed_a_write(
    cluster, ledger, client, subtests
):
    query(ledger, "ALTER TABLE customer ADD CHECK (total >= 0)")
    await cluster.connect(await serve_failing_statements(cluster, ledger, client), refusals=[409])
    child = "INSERT INTO charge (customer) VALUES (5)"
    for name, statement in {
        "foreign key": child,
        "subquery": "INSERT INTO event VALUES ((SELECT id FROM customer WHERE id = 5))",
        "procedural code": "DO $$ BEGIN PERFORM FROM customer; RAISE 'unknown'; END $$",
    }.items():
        with subtests.test(name):
            async with cluster.refused(r"may have read table (public\.)?customer"):
                await cluster.call("INSERT INTO customer VALUES (5)")
                await cluster.call(statement)
    async with cluster.caller.transaction():
        await cluster.call(INSERT)
        for statement in (child, DUPLICATE, "UPDATE customer SET total = total - 1 WHERE id = 1"):
            assert (await cluster.call(statement)).status_code == 409
    assert await count_charges(ledger) == 1


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_refusal_compares_the_reads_in_a_sessions_savepoint(cluster, ledger, driver):
    engine = create_async_engine(sqlalchemy_url(ledger, driver))
    cluster.stack.push_async_callback(engine.dispose)

    async def run(statements):
        async with AsyncSession(engine) as session, session.begin(), session.begin_nested():
            for statement in statements:
                with suppress(DBAPIError):
                    await session.execute(text(statement))
            if len(statements) > 1:
                raise HTTPException(409)

    participant = PostgreSQL("ledger", engine, auto_enlist="strict")
    await cluster.connect(await cluster.serve(participant, run), refusals=[409])
    for statements, message in [([SUM, INSERT], REFUSAL), ([SUM, DUPLICATE], HIDDEN)]:
        async with cluster.refused(message):
            await cluster.call(INSERT)
            await cluster.call(*statements)
    async with cluster.caller.transaction():
        await cluster.call(INSERT)
        assert (await cluster.call("SELECT * FROM customer", INSERT)).status_code == 409
    assert await count_charges(ledger) == 1


async def test_savepoint_in_another_database_hides_no_reads(cluster, ledger, database):
    participant = PostgreSQL("ledger", ledger)
    other = PostgreSQL("other", database)

    async def run(statements):
        for statement in statements:
            await (await participant.connection()).execute(statement)
        async with (await other.connection()).transaction(force_rollback=True):
            pass

    await cluster.connect(await cluster.serve(participant, run, other), refusals=[409])
    async with cluster.caller.transaction():
        await cluster.call(INSERT)
        await cluster.call("SELECT * FROM customer", status=409)
    assert await count_charges(ledger) == 1


async def test_refusal_keeps_its_known_reads_beside_those_of_a_failed_statement(cluster, ledger):
    url = await cluster.serve(PostgreSQL("ledger", ledger))
    services = Services("downstream", url, secret=SECRET)
    client = httpx.AsyncClient(transport=services.transport(), timeout=PATIENCE)
    await cluster.stack.enter_async_context(client)

    async def read_and_fail(statements):
        await client.post(url, json=[SUM])
        await client.post(url, json=statements)
        raise HTTPException(409)

    await cluster.connect(
        url, relay := await cluster.serve(services, read_and_fail), refusals=[409]
    )
    async with cluster.refused():
        await cluster.call(INSERT)
        await cluster.call("INSERT INTO remark VALUES (5)", url=relay)


@pytest.mark.parametrize("enlisted", [None, "aiomysql"])
async def test_refusal_on_mysql_frees_its_rows_and_compares_its_reads(
    cluster, mysql_database, enlisted
):
    mysql_database.query("CREATE TABLE charge (id serial PRIMARY KEY, amount int)")
    participant = MySQL("ledger", mysql_database.url)

    async def run(statements):
        if enlisted:
            connection = await cluster.stack.enter_async_context(connect(enlisted, mysql_database))
            await participant.enlist(connection)
        else:
            connection = await participant.connection()
        try:
            for statement in statements:
                await execute(connection, statement)
        except pymysql.IntegrityError as error:
            raise HTTPException(409) from error

    await cluster.connect(await cluster.serve(participant, run), refusals=[409])
    insert = "INSERT INTO charge VALUES (100, 5)"
    async with cluster.refused(r"read table \w+\.charge, "):
        await cluster.call(INSERT)
        await cluster.call(insert, f"INSERT INTO charge SELECT 100, ({SUM} WHERE id = 100)")
    async with cluster.caller.transaction():
        await cluster.call(INSERT)
        assert (await cluster.call(insert, status=409)).status_code == 409
        assert (await cluster.call(insert, insert)).status_code == 409
        (await cluster.call(insert)).raise_for_status()
    assert [int(total) for (total,) in mysql_database.query(SUM)] == [85]


@pytest.mark.parametrize("relay_refusals", [[], [409]])
async def test_relayed_refusal_aborts_if_it_may_be_due_to_a_stale_read(
    cluster, ledger, relay_refusals
):
    url = await cluster.serve(PostgreSQL("ledger", ledger))
    await cluster.connect(await cluster.serve_relay(url, refusals=relay_refusals), refusals=[409])
    async with cluster.refused(HIDDEN):
        await cluster.call(INSERT)
        await cluster.call(SUM, DUPLICATE)


async def test_undeclared_failure_is_not_hidden_by_its_unknown_reads(service):
    async with service.refused("customer_pkey"):
        await service.call(INSERT)
        await service.call(SUM, DUPLICATE)


async def test_stale_read_is_not_retried(service):
    attempts = []

    @service.caller.transactional(attempts=3)
    async def place():
        attempts.append(await service.call(INSERT))
        await service.call(SUM)

    with pytest.raises(TransactionAborted, match=REFUSAL):
        await place()
    assert len(attempts) == 1


async def test_read_before_the_write_commits(service, ledger):
    async with service.caller.transaction():
        await service.call("SELECT 1")
        await service.call(SUM)
        await service.call(SUM, INSERT)
    assert await count_charges(ledger) == 1


async def test_declaration_covers_only_the_reads_of_its_call(service, ledger):
    async with service.refused():
        await service.call(INSERT, independent=True)
        await service.call(SUM)
    async with service.caller.transaction():
        await service.call(INSERT)
        await service.call(SUM, INSERT, independent=True)
    assert await count_charges(ledger) == 2
    declare_calls_independent()  # outside a call, as in a direct request


async def test_write_of_a_lost_call_does_not_count(service, ledger):
    service.wire.lost = 1
    async with service.caller.transaction():
        with pytest.raises(httpx.ReadError):
            await service.call(SUM, INSERT)
        await service.call(SUM, INSERT)
    assert await count_charges(ledger) == 1


async def test_concurrent_read_aborts_if_it_ends_before_the_earlier_write(service, ledger):
    async def read():
        (await service.call(SUM, INSERT)).raise_for_status()
        service.held.set()

    async with service.refused():
        await asyncio.gather(service.call(SUM, INSERT, hold=True), read())
    assert await count_charges(ledger) == 0


@pytest.mark.parametrize(
    "routes", ["first second", "relay second", "second relay", "relay relay"], ids=str
)
async def test_stale_read_aborts_across_processes_and_services(cluster, ledger, routes):
    urls = {name: await cluster.serve(PostgreSQL(name, ledger)) for name in ("first", "second")}
    urls["relay"] = await cluster.serve_relay(urls["first"])
    await cluster.connect(*urls.values())
    writer, reader = map(urls.get, routes.split())
    async with cluster.refused():
        await cluster.call(INSERT, url=writer)
        await cluster.call(SUM, url=reader)
    assert await count_charges(ledger) == 0


async def test_table_of_the_same_name_in_another_database_is_no_conflict(
    cluster, database, second_database
):
    first = await cluster.serve(PostgreSQL("first", database))
    second = await cluster.serve(PostgreSQL("second", second_database))
    await cluster.connect(first, second)
    async with cluster.caller.transaction():
        await cluster.call("UPDATE account SET balance = 1")
        await cluster.call("SELECT * FROM account", url=second)
    assert query(database, "SELECT max(balance) FROM account") == [(1,)]


async def test_many_tables_fit_the_header_and_still_count(service, ledger):
    tables = [f"a_table_with_a_rather_long_name_{number}" for number in range(100)]
    query(ledger, ";".join(f"CREATE TABLE {table} (id int)" for table in tables))
    async with service.refused(f"may have read table public.{tables[0]} after"):
        response = await service.call(*(f"INSERT INTO {table} VALUES (1)" for table in tables))
        assert len(response.headers[VOTES_HEADER]) < 1000
        await service.call(f"SELECT * FROM {tables[0]}")


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_stale_read_of_an_async_session_aborts(cluster, ledger, driver):
    engine = create_async_engine(sqlalchemy_url(ledger, driver))
    cluster.stack.push_async_callback(engine.dispose)

    async def run(statements):
        async with AsyncSession(engine) as session:
            for statement in statements:
                await session.execute(text(statement))
            if INSERT in statements:
                await session.commit()

    await cluster.connect(
        await cluster.serve(PostgreSQL("ledger", engine, auto_enlist="strict"), run)
    )
    for statements, status in [([SUM], 200), ([SUM], 404), ([SUM, INSERT], 200)]:
        async with cluster.refused():
            await cluster.call(INSERT)
            await cluster.call(*statements, status=status)
    async with cluster.caller.transaction():
        await cluster.call(INSERT)
        await cluster.call(INSERT)
    assert await count_charges(ledger) == 2


def run_steps(session, participant, steps):
    """Add a charge and commit it, with the steps of a request around that."""
    charge = Charge(amount=80)
    for step in steps:
        match step:
            case "add":
                session.add(charge)
                session.commit()
            case "refresh":
                session.refresh(charge)
            case "expired":
                assert charge.amount == 80
            case "refresh a cached object":
                make_transient_to_detached(cached := Charge(id=1000))
                session.add(cached)
                session.refresh(cached)
            case "add with a total":
                session.add(with_total := ChargeWithTotal(amount=80))
                session.commit()
                session.refresh(with_total)
            case "sum":
                session.execute(text(SUM))
            case "sum on a cursor":
                session.connection().connection.cursor().execute(SUM)
            case "sum on connection()":
                participant.blocking.connection().cursor().execute(SUM)


async def check_reloads(cluster, subtests, *further_reads):
    for reload in ("refresh", "expired"):
        with subtests.test(reload):
            async with cluster.caller.transaction():
                for _ in range(2):
                    (await cluster.call("add", reload, "refresh")).raise_for_status()
    for steps in (
        ["sum", "add", "refresh"],
        ["add", "refresh", "sum"],
        ["add", "refresh", "sum", "refresh"],
        ["add", "refresh a cached object"],
        ["add with a total"],
        *(["add", "refresh", read] for read in further_reads),
    ):
        with subtests.test(", ".join(steps)):
            async with cluster.refused(r"read table \w+\.charge, "):
                await cluster.call("add")
                await cluster.call(*steps)


async def serve_steps_in_flask(cluster, participant, engine):
    cluster.stack.callback(engine.dispose)
    coordinator = Coordinator(cluster.log, cluster="shop", participants=[participant])
    cluster.stack.push_async_callback(asyncio.to_thread, coordinator.blocking.close)
    app = flask.Flask(__name__)
    app.wsgi_app = WSGITransactionMiddleware(app.wsgi_app, coordinator=coordinator, secret=SECRET)

    @app.post("/")
    def add_charge():
        if flask.request.args.get("independent"):
            declare_calls_independent()
        with Session(engine) as session:
            run_steps(session, participant, flask.request.json)
            session.commit()
        return {}

    await cluster.connect(cluster.stack.enter_context(serving_wsgi(app)))


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
async def test_reload_of_a_new_row_in_flask_is_no_stale_read(cluster, ledger, driver, subtests):
    query(ledger, "INSERT INTO charge (id) VALUES (1000)")
    engine = create_engine(sqlalchemy_url(ledger, driver))
    await serve_steps_in_flask(cluster, PostgreSQL("ledger", engine, auto_enlist="strict"), engine)
    lent = ["sum on connection()"] if driver == "psycopg" else []
    await check_reloads(cluster, subtests, "sum on a cursor", *lent)
    async with cluster.caller.transaction():
        await cluster.call("add")
        await cluster.call("sum", "add", independent=True)
    assert await count_charges(ledger) == 7


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_reload_in_an_async_session_is_no_stale_read(cluster, ledger, driver, subtests):
    query(ledger, "INSERT INTO charge (id) VALUES (1000)")
    engine = create_async_engine(sqlalchemy_url(ledger, driver))
    cluster.stack.push_async_callback(engine.dispose)
    participant = PostgreSQL("ledger", engine, auto_enlist="strict")

    async def run(steps):
        async with AsyncSession(engine) as session:
            await session.run_sync(run_steps, participant, steps)
            await session.commit()

    await cluster.connect(await cluster.serve(participant, run))
    await check_reloads(cluster, subtests, "sum on a cursor")
    assert await count_charges(ledger) == 5


async def test_reload_on_mysql_is_no_stale_read(cluster, mysql_database, subtests):
    mysql_database.query("CREATE TABLE charge (id serial PRIMARY KEY, amount int)")
    mysql_database.query("INSERT INTO charge (id) VALUES (1000)")
    engine = create_engine(make_url(mysql_database.url).set(drivername="mysql+pymysql"))
    await serve_steps_in_flask(cluster, MySQL("ledger", engine, auto_enlist="strict"), engine)
    await check_reloads(cluster, subtests, "sum on a cursor", "sum on connection()")


@pytest.mark.parametrize("enlisted", [None, "aiomysql", "asyncmy"])
async def test_stale_read_on_mysql_aborts_and_loops_of_writes_commit(
    cluster, mysql_database, enlisted
):
    mysql_database.query("CREATE TABLE charge (id serial PRIMARY KEY, amount int)")
    participant = MySQL("ledger", mysql_database.url)

    async def run(statements):
        if enlisted:
            connection = await cluster.stack.enter_async_context(connect(enlisted, mysql_database))
            await participant.enlist(connection)
        for statement in statements:
            await execute(await participant.connection(), statement)

    await cluster.connect(await cluster.serve(participant, run))
    message = r"read table \w+\.charge, "
    for statements in ([SUM], [SUM, INSERT]):
        async with cluster.refused(message):
            await cluster.call(INSERT)
            await cluster.call(*statements)
    async with cluster.refused(message):
        await cluster.call(INSERT)
        await cluster.call(SUM, status=404)
    async with cluster.caller.transaction():
        for number in (1, 2):
            await cluster.call(
                "SELECT * FROM account", f"INSERT INTO charge VALUES (10{number}, 1)"
            )
    async with cluster.caller.transaction():
        for number in (1, 2):
            await cluster.call(f"UPDATE charge SET amount = 5 WHERE id = 10{number}")
        await cluster.call(SUM, independent=True)
    assert [int(total) for (total,) in mysql_database.query(SUM)] == [10]
