"""`syncpoint schema`, and everything that a role without CREATE can do afterwards."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import ConfigurationError, Coordinator, Sagas
from syncpoint.coordinator.schema.selection import select_schemas
from syncpoint.coordinator.stores.postgresql.quoting import quote_identifier
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.coordinator.restricted_role import RestrictedDatabase, list_tables, run_psql
from tests.support.marks import long
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query

PARTICIPANT_TABLES = {
    f"public.syncpoint_{name}" for name in ("fence", "barrier", "lra", "saga_outbox")
}
OUTBOX_TABLES = tuple(
    f"syncpoint_{name}" for name in ("outbox", "position", "dead_letter", "retry_request")
)
CREATE_COMMANDS = ("locks create ledger", "barrier create ledger", "outbox create events")


@pytest.fixture
def app(postgres_server, tmp_path):
    return RestrictedDatabase(postgres_server, tmp_path)


async def use_every_table(app, topic):
    coordinator = Coordinator.from_config(app.config)
    ledger, events = coordinator.participants
    sagas = Sagas(coordinator)

    @sagas.step(barrier=ledger, harmless=True)
    async def reserve() -> int:
        connection = await psycopg.AsyncConnection.connect(app.url)
        async with connection, sagas.barrier(connection) as row:
            row.result(1)
        return 1

    @sagas.saga
    async def order() -> int:
        return await reserve()

    async with coordinator:
        async with coordinator.lock("stock") as lock, coordinator.transaction(key="first"):
            await ledger.connection(lock=lock)
            await events.send(topic, b"sent")
        assert await order() == 1


def test_restricted_role_runs_everything_after_apply(app, broker, topic, capsys):
    app.configure(brokers=broker.bootstrap_servers)
    assert app.apply() == 0
    asyncio.run(use_every_table(app, topic))
    for command in ("outbox relay events --once", "recover", "check"):
        assert app.run(*command.split()) == 0, capsys.readouterr()
    assert query(app.url, "SELECT count(*) FROM syncpoint_barrier") == [(1,)]
    assert query(app.url, "SELECT name FROM syncpoint_fence") == [("stock",)]
    assert "Published 1 row" in capsys.readouterr().out


async def test_runtime_errors_name_the_fix(app):
    with pytest.raises(ConfigurationError, match="syncpoint schema --apply"):
        await Coordinator.from_config(app.config).open()
    app.configure(log="memory:")
    async with Coordinator.from_config(app.config) as coordinator:
        ledger, events = coordinator.participants
        with pytest.raises(ConfigurationError, match=r"syncpoint_fence.*syncpoint schema --apply"):
            async with coordinator.lock("stock") as lock, coordinator.transaction():
                await ledger.connection(lock=lock)
        with pytest.raises(ConfigurationError, match=r"syncpoint_outbox.*syncpoint schema --apply"):
            async with coordinator.transaction():
                await events.send("orders", b"sent")
        assert "syncpoint schema --apply" in (await ledger.barriers.check()).fix


def test_create_commands_name_the_fix_until_the_tables_are_usable(app, capsys):
    commands = [command.split() for command in (*CREATE_COMMANDS, "log create")]

    def assert_all_fail():
        for command in commands:
            assert app.run(*command) == 2, command
            error = capsys.readouterr().err
            assert "`syncpoint schema --apply" in error and " ".join(command[:2]) not in error

    assert_all_fail()
    query(app.admin_url, f"GRANT USAGE ON SCHEMA public TO {app.role}")
    assert app.run("schema", "--apply", "--admin-url", app.admin_url) == 0
    assert "nothing was granted" in capsys.readouterr().err
    assert_all_fail()
    assert app.apply() == 0
    for command in (*commands, ["log", "create", "--role", app.role], ["schema", "--apply"]):
        assert app.run(*command) == 0, capsys.readouterr()
    assert app.run("schema", "--apply", "--role", "pg_monitor") == 2
    assert "only its owner can grant" in capsys.readouterr().err


def test_apply_names_the_optional_table_that_its_role_may_not_create(app, capsys):
    assert app.apply() == 0
    assert "Skipped" not in capsys.readouterr().out
    query(app.admin_url, "DROP TABLE syncpoint_saga_outbox")
    assert app.run("schema", "--apply") == 0
    output, error = capsys.readouterr()
    assert "Skipped syncpoint_saga_outbox" in output and "--admin-url" in output and not error
    assert app.apply() == 0
    assert "Added syncpoint_saga_outbox" in capsys.readouterr().out


def test_printed_script_reaches_each_database_and_quotes_roles(app, postgres_server, capsys):
    other = postgres_server.create_database(f"{app.role}_other")
    role = f"{app.role} \"'; $syncpoint$ \\ %s :x é"
    query(other, f"CREATE ROLE {quote_identifier(role)}")
    app.configure(extra=f'[participants.other]\nkind = "postgresql"\nurl = "{other}"\n')
    assert app.run("schema", "--role", role, "--role", app.role) == 0
    script = capsys.readouterr().out
    assert "secret" not in script and postgres_server.password not in script
    run_psql(postgres_server.url(), script * 2)
    assert list_tables(other) == PARTICIPANT_TABLES
    tables = PARTICIPANT_TABLES | {"syncpoint.log", *(f"public.{name}" for name in OUTBOX_TABLES)}
    assert list_tables(app.admin_url) == tables
    query(app.admin_url, f"SET ROLE {quote_identifier(role)}; SELECT FROM {', '.join(tables)}")


def test_tables_follow_the_applications_search_path(app, capsys):
    query(app.admin_url, f"CREATE SCHEMA by_url; CREATE SCHEMA {app.role}")
    query(app.admin_url, f"GRANT USAGE ON SCHEMA {app.role} TO {app.role}")
    assert app.apply("--participant", "events") == 0
    assert list_tables(app.admin_url) == {f"{app.role}.{name}" for name in OUTBOX_TABLES}
    app.configure(ledger=f"{app.url}?options=-c%20search_path%3Dby_url")
    capsys.readouterr()
    assert app.run("schema", "--participant", "events", "--role", app.role) == 0
    run_psql(app.admin_url, capsys.readouterr().out + "CREATE TABLE afterwards ();")
    assert {"by_url.syncpoint_outbox", "public.afterwards"} < list_tables(app.admin_url)
    assert app.run("outbox", "status", "events") == 0


def test_apply_does_not_shadow_a_table_later_in_the_search_path(app):
    assert app.apply() == 0
    tables = list_tables(app.admin_url)
    query(app.admin_url, f"CREATE SCHEMA AUTHORIZATION {app.role}")
    assert app.apply() == 0
    assert list_tables(app.admin_url) == tables


def test_apply_rejects_an_unrelated_log_table_and_an_unknown_role(app, capsys):
    assert app.apply("--role", "nonexistent") == 2
    assert "create the role first" in capsys.readouterr().err
    query(app.admin_url, "CREATE TABLE log (line text)")
    app.configure(log=f"{app.url}?schema=public")
    assert app.apply("--log") == 2
    assert "public.log is an unrelated table" in capsys.readouterr().err
    assert list_tables(app.admin_url) == {"public.log"}


async def test_concurrent_applies_create_the_tables_once(app):
    (schema,) = PostgreSQL("ledger", app.url).schemas()
    results = await asyncio.gather(*(schema.apply([app.role], app.admin_url) for _ in range(4)))
    assert sorted(results) == [False, False, False, True]


@pytest.mark.long
def test_paxos_log_is_applied_on_every_server(app, paxos, capsys):
    for server in paxos:
        query(server.url(), f"CREATE ROLE paxos_{app.role} LOGIN PASSWORD 'secret'")
    hosts = ",".join(server.address for server in paxos)
    log = f"paxos://paxos_{app.role}:secret@{hosts}/postgres?schema={app.role}"
    app.configure(log=log)
    assert app.run("log", "create") == 2
    assert "log create" not in capsys.readouterr().err
    apply = ("schema", "--apply", "--log", "--role", f"paxos_{app.role}", "--admin-url")
    assert app.run(*apply, paxos[0].url()) == 2
    assert "leave out the host" in capsys.readouterr().err
    assert app.run(*apply, f"postgresql://postgres:{paxos[0].password}@") == 0

    async def take_lock():
        async with Coordinator(log, cluster="shop") as coordinator, coordinator.lock("stock"):
            pass

    asyncio.run(take_lock())
    assert app.run("log", "create") == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--participant", "ledgr"], "there are ledger, events"),
        (["--role", ""], "is not a role's name"),
        (["--admin-url", "postgresql://admin:hunter2@"], "add --apply"),
        (["--apply", "--admin-url", "postgresql://admin:hunter2@"], "authentication failed"),
        (["--apply", "--admin-url", "mysql://admin:hunter2@"], "the admin URL"),
    ],
)
def test_schema_errors_are_one_line_without_password(app, capsys, arguments, message):
    assert app.run("schema", *arguments) == 2
    output, error = capsys.readouterr()
    assert not output and message in error and error.count("\n") == 1 and "hunter2" not in error


def test_statements_need_no_server_and_cover_one_database():
    first, second = (f"postgresql://{CLOSED_ADDRESS}/{name}" for name in ("first", "second"))
    participants = [PostgreSQL("first", first), PostgreSQL("second", second)]
    coordinator = Coordinator(first, cluster="shop", participants=participants)
    with pytest.raises(ConfigurationError, match=r"several databases.*participants="):
        schema_statements(coordinator)
    with_log = "".join(schema_statements(coordinator, participants=["first"], log=True))
    without_log = "".join(schema_statements(coordinator, participants=["second"]))
    assert "syncpoint_fence" in with_log and "syncpoint.log" in with_log
    assert "syncpoint_fence" in without_log and "syncpoint.log" not in without_log


@pytest.mark.parametrize(
    ("command", "table", "revoked"),
    [
        ("barrier create ledger", "syncpoint_barrier", "DELETE"),
        ("outbox create events", "syncpoint_outbox", "SELECT, DELETE"),
        ("outbox create events", "syncpoint_outbox", "INSERT"),
    ],
)
def test_create_commands_accept_role_with_some_privileges(app, command, table, revoked, capsys):
    assert app.apply() == 0
    query(app.admin_url, f"REVOKE {revoked} ON {table} FROM {app.role}")
    assert app.run(*command.split()) == 0
    assert "Already exists" in capsys.readouterr().out
    assert app.run("schema", "--apply") == 2


@pytest.mark.parametrize("has_pooler", [False, True])
@pytest.mark.parametrize("driver", [long("psycopg"), "asyncpg", long("psycopg2")])
def test_apply_works_with_engine_of_every_driver(driver, has_pooler, postgres_server):
    direct = postgres_server.create_database(f"apply_{driver}_{has_pooler:d}")
    pooler = Pgbouncer([direct], {"pool_mode": "transaction", "default_pool_size": "1"})
    with pooler if has_pooler else nullcontext():
        url = pooler.urls[0] if has_pooler else direct
        create = create_async_engine if driver == "asyncpg" else create_engine
        engine = create(url.replace("postgresql", f"postgresql+{driver}"), poolclass=NullPool)
        coordinator = Coordinator(url, cluster="shop", participants=[PostgreSQL("ledger", engine)])
        for was_missing in (True, False):
            results = [asyncio.run(schema.apply()) for schema in select_schemas(coordinator)]
            assert results == [was_missing, was_missing]
    assert list_tables(direct) == {*PARTICIPANT_TABLES, "syncpoint.log"}
