"""Creating and checking the tables of consumers, beside an outbox that predates them."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import ConfigurationError, Coordinator, Settings
from syncpoint.coordinator.participant import Level
from syncpoint.kafka import Relay
from syncpoint.participants.kafka.outbox.table import CREATE, ORDERED_DEFINITION
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.support.coordinator.restricted_role import RestrictedDatabase, list_tables, run_psql
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.participants.kafka.direct import insert_rows
from tests.support.participants.kafka.outbox import check_exactly_once, create_outbox_table
from tests.support.servers.postgres import query

OLD_TABLES = {"public.syncpoint_outbox"}
ALL_TABLES = OLD_TABLES | {
    f"public.syncpoint_{name}" for name in ("position", "dead_letter", "retry_request")
}
ADDED = "Added syncpoint_position and syncpoint_dead_letter and syncpoint_retry_request"
OUTBOX_CREATE = ("outbox", "create", "events")
SCHEMA_APPLY = ("schema", "--apply", "--participant", "events")


@pytest.fixture
def app(stock_server, tmp_path):
    """A role without CREATE, which may use the outbox table."""
    app = RestrictedDatabase(stock_server.start(), tmp_path)
    app.configure(log="memory:")
    query(app.admin_url, ORDERED_DEFINITION.create_sql)
    query(app.admin_url, f"GRANT ALL ON syncpoint_outbox TO {app.role}")
    query(app.admin_url, f"GRANT USAGE ON SCHEMA public TO {app.role}")
    return app


def migrate(app, url):
    statements = schema_statements(Coordinator.from_config(app.config), participants=["events"])
    query(url, ";".join(statements))


@pytest.mark.parametrize(
    ("command", "unchanged"),
    [(OUTBOX_CREATE, "Already exists: table"), (SCHEMA_APPLY, "Found the tables")],
)
def test_command_adds_tables_only_if_the_role_may(app, capsys, command, unchanged):
    assert app.run(*command) == 0
    without_create = capsys.readouterr()
    assert without_create.out.startswith(unchanged) and not without_create.err
    assert list_tables(app.admin_url) == OLD_TABLES

    query(app.admin_url, f"GRANT CREATE ON SCHEMA public TO {app.role}")
    assert app.run(*command) == 0
    assert ADDED in capsys.readouterr().out
    assert list_tables(app.admin_url) == ALL_TABLES
    assert app.run(*command) == 0
    report, _, skipped = without_create.out.partition("Skipped ")
    assert capsys.readouterr() == (report, "")
    assert ("syncpoint_position" in skipped) == (command == SCHEMA_APPLY)


def test_printed_sql_creates_and_grants_the_tables(app, capsys):
    assert app.run(*OUTBOX_CREATE, "--print") == 0
    run_psql(app.admin_url, capsys.readouterr().out.replace("the_role_of_your_services", app.role))
    assert query(app.url, f"SELECT true FROM {', '.join(ALL_TABLES)}") == []


async def test_outbox_create_method_adds_the_tables(app):
    app.configure(log="memory:", ledger=app.admin_url)
    assert not await Coordinator.from_config(app.config).participant("events")._outbox.create()
    assert list_tables(app.admin_url) == ALL_TABLES


def test_tables_are_created_in_the_schema_of_a_shared_outbox(app):
    query(app.admin_url, "CREATE SCHEMA tenant")
    migrate(app, f"{app.admin_url}?options=-csearch_path%3Dtenant,public")
    assert list_tables(app.admin_url) == ALL_TABLES


def test_old_outbox_is_published_without_the_tables(app, broker, topic, tmp_path, capsys):
    app.configure(log=f"sqlite:///{tmp_path}/log.db", brokers=broker.bootstrap_servers)
    migrate(app, app.url)
    query(app.admin_url, f"DROP TABLE syncpoint_outbox; {CREATE}")
    query(app.admin_url, f"GRANT ALL ON syncpoint_outbox TO {app.role}")
    query(
        app.url, f"INSERT INTO syncpoint_outbox (participant, topic) VALUES ('events', '{topic}')"
    )
    for command in ("outbox relay events --once", "due"):
        assert app.run(*command.split()) == 0, capsys.readouterr()
    assert "Published 1 row" in capsys.readouterr().out
    assert list_tables(app.admin_url) == OLD_TABLES


async def test_check_and_consumer_lead_a_restricted_role_to_the_tables(app, broker):
    orders = ConsumedTopic(broker, app.admin_url, create_tables=False)
    orders.query(f"GRANT ALL ON handled, handled_id_seq TO {app.role}")
    await orders.produce([1, 2])
    service = ConsumingService(orders, PostgreSQL("shop", app.url), log="memory:")

    async def check():
        findings = await service.events.check(None, Settings())
        return [finding for finding in findings if finding.subject == "consumer tables"]

    async def assert_refused(problem):
        (finding,) = await check()
        assert finding.level is Level.MUST_CHANGE and problem in finding.message
        async with ConsumingService(orders, PostgreSQL("shop", app.url), log="memory:") as other:
            with pytest.raises(ConfigurationError, match="syncpoint schema --apply") as raised:
                await other.run_until_error()
        assert finding.fix in str(raised.value)

    async def reject_first(record):
        if record.offset == 0:
            raise ValueError
        await service.handle(record)

    assert await check() == []
    service.events.consumer(orders.topic, orders.group)(reject_first)
    await assert_refused("there is no table syncpoint_position")
    migrate(app, app.admin_url)
    await assert_refused("this role may not use syncpoint_dead_letter")
    assert await asyncio.to_thread(app.apply) == 0
    assert [finding.level for finding in await check()] == [Level.OK]
    for change, problem in (
        (f"REVOKE UPDATE ON syncpoint_retry_request FROM {app.role}", "this role may not use"),
        ("DROP TABLE syncpoint_retry_request", "there is no table"),
    ):
        orders.query(change)
        (finding,) = await check()
        assert finding.level is Level.NOTE
        assert finding.message.endswith(f"{problem} syncpoint_retry_request")
    async with service, service.running(reject_first, attempts=1):
        await orders.expect([2])
    assert orders.query("SELECT value FROM syncpoint_dead_letter") == [(b"1",)]


async def test_outbox_without_trigger_drains_while_send_and_check_name_the_migration(
    orders, broker, topic
):
    create_outbox_table(orders.url, ordered=False)
    insert_rows(orders.url, topic, [1, 2])
    await orders.produce([1])
    async with ConsumingService(orders) as service, service.running():
        await orders.expect([1])
        assert await Relay(service.coordinator, service.events).once() == 2
        findings = await service.events.check(None, Settings())
        (finding,) = (each for each in findings if each.subject == "outbox trigger")
        assert finding.level is Level.MUST_CHANGE and "syncpoint outbox create" in finding.fix
        with pytest.raises(ConfigurationError) as raised:
            async with service.coordinator.transaction():
                await service.events.send(topic, b"3", key=b"key")
        assert finding.fix in str(raised.value)
    await check_exactly_once(broker.bootstrap_servers, topic, [("key", 1), ("key", 2)])
