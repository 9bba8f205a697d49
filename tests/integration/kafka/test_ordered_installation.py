"""Install, check and repair the outbox's trigger. A race shows whether it works."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import text

from syncpoint import ConfigurationError, Coordinator, TransactionAborted
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.table import CREATE
from tests.integration.kafka.order_service import (
    ORDERS,
    SEND_ORDER,
    UPDATE_ORDER,
    assign_status,
    assign_then_send,
    open_service,
    read_outbox,
)
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.coordinator.restricted_role import RestrictedDatabase, list_tables, run_psql
from tests.support.marks import long, long_except
from tests.support.servers.kafka import read_committed
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.servers.postgres_versions import server_for_version

OUTBOX_CREATE = ("outbox", "create", "events")
OLD_ROW = "INSERT INTO syncpoint_outbox (participant, topic, value) VALUES ('events', 't', 'old')"


class OrderedDatabase(RestrictedDatabase):
    """A database with orders, whose syncpoint.toml has the default options."""

    def __init__(self, server, directory):
        super().__init__(server, directory)
        query(self.admin_url, f"{ORDERS}; GRANT ALL ON orders TO {self.role}")
        query(self.admin_url, f"GRANT USAGE ON SCHEMA public TO {self.role}")

    def allow_create(self):
        query(self.admin_url, f"GRANT CREATE ON SCHEMA public TO {self.role}")

    def race(self, request=assign_then_send, *, url="", ordered=True):
        async def run():
            async with open_service(url or self.url, ordered=ordered) as shop:
                await shop.race(request)

        query(self.admin_url, "UPDATE orders SET status = 'new'")
        asyncio.run(run())

    def read_outbox(self, schema="public"):
        return asyncio.run(read_outbox(self.admin_url, f"{schema}.syncpoint_outbox"))


@pytest.fixture
def app(postgres_server, tmp_path):
    return OrderedDatabase(postgres_server, tmp_path)


def read_output(capsys):
    """Return the commands' output since the last call, without line wrapping."""
    return " ".join("".join(capsys.readouterr()).split())


def outbox_create(app, capsys):
    assert app.run(*OUTBOX_CREATE) == 0


def outbox_create_printed(app, capsys):
    assert app.run(*OUTBOX_CREATE, "--print") == 0
    run_psql(app.admin_url, capsys.readouterr().out.replace("the_role_of_your_services", app.role))


def schema_printed(app, capsys):
    assert app.run("schema", "--role", app.role) == 0
    run_psql(app.admin_url, capsys.readouterr().out)


def schema_applied(app, capsys):
    assert app.apply() == 0


@pytest.mark.parametrize("old_rows", [long([], id="new"), pytest.param(["old"], id="existing")])
@pytest.mark.parametrize(
    "install", [outbox_create, outbox_create_printed, schema_printed, schema_applied]
)
def test_command_installs_trigger_once(app, capsys, install, old_rows):
    app.allow_create()
    if old_rows:
        query(app.url, f"{CREATE}; {OLD_ROW}")
    install(app, capsys)
    triggers = query(app.url, "SELECT oid FROM pg_trigger")
    install(app, capsys)
    assert query(app.url, "SELECT oid FROM pg_trigger") == triggers
    app.race()
    assert app.read_outbox() == old_rows + UPDATE_ORDER


def test_writer_needs_only_insert(app, capsys):
    assert app.apply() == 0
    query(app.admin_url, f"REVOKE SELECT, DELETE ON syncpoint_outbox FROM {app.role}")
    assert app.run(*OUTBOX_CREATE) == 0
    assert "Already exists" in read_output(capsys)
    app.race()
    assert app.read_outbox() == UPDATE_ORDER


def test_old_table_errors_lead_to_the_fix(app, capsys):
    query(app.admin_url, f"{CREATE}; GRANT ALL ON syncpoint_outbox TO {app.role}")
    with pytest.raises(ConfigurationError, match=r"in order.*`syncpoint outbox create events`"):
        app.race()
    assert query(app.url, "SELECT DISTINCT status FROM orders") == [("new",)]
    assert app.run(*OUTBOX_CREATE) != 0  # the role does not own the table
    assert "syncpoint schema --apply" in read_output(capsys)
    assert app.apply() == 0
    app.race()
    assert app.read_outbox() == UPDATE_ORDER


DAMAGE = {
    "dropped": "DROP TRIGGER syncpoint_outbox_order ON syncpoint_outbox",
    "disabled": "ALTER TABLE syncpoint_outbox DISABLE TRIGGER syncpoint_outbox_order",
    "replica": "ALTER TABLE syncpoint_outbox ENABLE REPLICA TRIGGER syncpoint_outbox_order",
    "cached": "ALTER TABLE syncpoint_outbox ALTER id SET CACHE 20",
}


@pytest.mark.parametrize("damage", long_except(DAMAGE, "dropped", "cached"))
def test_check_reports_damage_and_create_repairs_it(app, broker, capsys, damage):
    app.configure(brokers=broker.bootstrap_servers)
    app.allow_create()
    assert app.run(*OUTBOX_CREATE) == 0
    assert app.apply() == 0
    query(app.url, DAMAGE[damage])

    assert app.run("check") != 0
    output = read_output(capsys)
    assert ("has a cache" if damage == "cached" else "missing or disabled") in output
    assert "syncpoint outbox create events" in output

    assert app.run(*OUTBOX_CREATE) == 0
    assert "Created or updated" in read_output(capsys)
    assert app.run("check") == 0
    app.race()
    assert app.read_outbox() == UPDATE_ORDER


def test_apply_repairs_table_with_new_owner(app):
    assert app.apply() == 0
    query(app.admin_url, f"ALTER TABLE syncpoint_outbox OWNER TO {app.role}")
    with pytest.raises(TransactionAborted, match="have different owners"):
        app.race()
    assert app.apply() == 0
    app.race()
    assert app.read_outbox() == UPDATE_ORDER


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "separate"])
def test_tenants_keep_order(app, is_shared):
    tenants = ["birch", '"Oak"']
    if is_shared:
        query(app.admin_url, CREATE)
    for tenant in tenants:
        query(app.admin_url, f"CREATE SCHEMA {tenant} AUTHORIZATION {app.role}")
        path = f"{tenant},public".replace('"', "%22")
        tenant_url = f"{app.url}?options=-csearch_path%3D{path}"
        app.configure(ledger=tenant_url)
        assert app.apply() == 0

        async def update(shop, status, tenant=tenant):
            async with shop.session() as session:
                await session.execute(text(f"SET LOCAL search_path = {tenant}, public"))
                await assign_status(session, status)
                await shop.send(status)
                await shop.pause()
                await session.execute(text("SET LOCAL search_path = public"))
                await session.commit()

        # A tenant with its own outbox needs participants that find it.
        app.race(update, url=app.url if is_shared else tenant_url)

    if is_shared:
        assert "birch.syncpoint_outbox" not in list_tables(app.admin_url)
        query(app.admin_url, "DROP SCHEMA birch CASCADE")  # the trigger must not depend on it
        app.race()
        assert app.read_outbox() == UPDATE_ORDER * 3
    else:
        assert [app.read_outbox(tenant) for tenant in tenants] == [UPDATE_ORDER, UPDATE_ORDER]


def test_unordered_writer_is_not_renumbered(app):
    assert app.apply() == 0
    app.race(ordered=False)
    assert app.read_outbox() == SEND_ORDER


def test_ordered_and_unordered_participants_share_table(app, broker, topic):
    app.configure(brokers=broker.bootstrap_servers)
    ordered = app.config.read_text()
    unordered = ordered.replace(".events]", ".audit]\nordered = false")
    configurations = {"events": ordered, "audit": unordered}

    async def send(name):
        async with Coordinator.from_config(app.config) as coordinator, coordinator.transaction():
            await coordinator.participant(name).send(topic, name.encode(), key=b"1")

    for name, configuration in configurations.items():
        app.config.write_text(configuration)
        assert app.apply() == 0
        asyncio.run(send(name))
    for name, configuration in configurations.items():
        app.config.write_text(configuration)
        assert app.run("outbox", "relay", name, "--once") == 0
    published = asyncio.run(read_committed(broker.bootstrap_servers, topic))
    assert [record.value for record in published] == [b"events", b"audit"]
    app.race()  # the second installation has kept the trigger
    assert app.read_outbox() == UPDATE_ORDER


def assert_installs_and_publishes(app, url, broker, topic):
    app.allow_create()
    app.configure(ledger=url, log=app.admin_url, brokers=broker.bootstrap_servers)
    assert app.run(*OUTBOX_CREATE) == 0
    app.race(url=url)
    query(app.admin_url, f"UPDATE syncpoint_outbox SET topic = '{topic}'")
    assert app.run("log", "create") == 0
    assert app.run("outbox", "relay", "events", "--once") == 0
    published = asyncio.run(read_committed(broker.bootstrap_servers, topic))
    assert [record.value.decode() for record in published] == UPDATE_ORDER


def test_pgbouncer_in_transaction_mode_keeps_order(app, broker, topic):
    with Pgbouncer([app.url], {"pool_mode": "transaction"}) as pooler:
        assert_installs_and_publishes(app, pooler.urls[0], broker, topic)


@pytest.mark.long
def test_oldest_postgresql_keeps_order(broker, topic, tmp_path):
    with server_for_version(13) as server:
        app = OrderedDatabase(server, tmp_path)
        assert_installs_and_publishes(app, app.url, broker, topic)


@pytest.mark.parametrize("value", ["false", 1, 0])
def test_option_must_be_boolean(value):
    with pytest.raises(ConfigurationError, match=f"ordered is {value!r}: expected true or false"):
        Kafka("events", CLOSED_ADDRESS, mode="outbox", outbox="ledger", ordered=value)


@pytest.mark.parametrize("mode", ["prepared", "last_resource"])
def test_option_needs_outbox_mode(mode):
    with pytest.raises(ConfigurationError, match=rf"needs mode='outbox'. In mode {mode}.*flush"):
        Kafka("events", CLOSED_ADDRESS, mode=mode, ordered=True)


def test_configuration_file_errors_name_the_option(app):
    for line, message in (
        ('ordered = "yes"', "ordered is 'yes': expected true or false"),
        ("orderd = true", "orderd.*ordered"),
    ):
        app.configure(extra=line)
        with pytest.raises(ConfigurationError, match=message):
            Coordinator.from_config(app.config)
