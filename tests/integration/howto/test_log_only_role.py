"""The security page's role for a called service, whose log is in its caller's database."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import shlex
from contextlib import asynccontextmanager
from math import inf

import psycopg
import pytest
from psycopg.errors import InsufficientPrivilege

from syncpoint import Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint.coordinator.members.jobs import Pause
from syncpoint.saga.worker.child_sagas import child_waits, entry_polls
from syncpoint.saga.worker.discovery import pacing
from syncpoint.testing import crash_at
from tests.integration.howto import page
from tests.support.coordinator.restricted_role import list_tables, run_psql
from tests.support.listeners import send_every_wakeup, watch_listeners
from tests.support.participants.http.services import Payments, Shop, serving
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until

TEXT = (page.DOCS / "operations/security.md").read_text("utf-8")
[SQL] = page.blocks(TEXT, "sql")
[COMMAND] = [block for block in page.blocks(TEXT, "sh") if block.startswith("syncpoint schema")]
APPLICATION = """
CREATE TABLE account (id text PRIMARY KEY, balance integer);
INSERT INTO account VALUES ('alice', 100);
CREATE FUNCTION read_balance() RETURNS integer LANGUAGE sql SECURITY DEFINER
    AS 'SELECT balance FROM public.account';
"""


class CallerDatabase:
    """The caller's database with all of its tables, after the page's steps."""

    def __init__(self, server, directory):
        name = f"orders_{secrets.token_hex(4)}"
        self.role = f"stock_{secrets.token_hex(4)}"
        self.admin_url = server.create_database(name)
        login = f"postgres:{server.password}"
        self.url = self.admin_url.replace(login, f"{name}:secret")
        self.log_url = self.admin_url.replace(login, f"{self.role}:log-password")
        query(self.admin_url, f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
        query(self.admin_url, f"ALTER DATABASE {name} OWNER TO {name}")
        query(self.url, APPLICATION)
        config = directory / "orders.toml"
        config.write_text(
            f'cluster = "shop"\nlog = "{self.url}"\n'
            f'[participants.accounts]\nkind = "postgresql"\nurl = "{self.url}"\n'
            f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{UNREACHABLE_BROKER}"\n'
            'mode = "outbox"\noutbox = "accounts"\n'
        )
        assert main(["schema", "--apply", "--config", str(config)]) == 0

        def rename(text):
            return re.sub(r"\borders\b", name, text).replace("stock_log", self.role)

        run_psql(self.admin_url, rename(SQL))
        command = shlex.split(rename(COMMAND).replace("$ADMIN_URL", self.admin_url))
        assert main([*command[1:], "--config", str(config)]) == 0


@pytest.fixture
def caller(postgres_server, tmp_path):
    return CallerDatabase(postgres_server, tmp_path)


@asynccontextmanager
async def open_services(caller, database):
    payments = Payments(caller.log_url, database)
    async with payments.coordinator, serving(payments.proxy) as url:
        shop = Shop(caller.url, (caller.url, database), payments, url)
        async with shop.coordinator, shop.client:
            yield shop


def test_role_reaches_nothing_but_the_log(caller):
    tables = {name for name in list_tables(caller.admin_url) if not name.startswith("syncpoint.")}
    assert {"public.account", "public.syncpoint_outbox"} <= tables
    verbs = ("SELECT FROM {}", "INSERT INTO {} DEFAULT VALUES", "DELETE FROM {}", "TRUNCATE {}")
    with (
        psycopg.connect(caller.url, autocommit=True) as application,
        psycopg.connect(caller.log_url, autocommit=True) as service,
    ):
        pid = application.info.backend_pid
        application.execute("BEGIN; UPDATE account SET balance = 0; PREPARE TRANSACTION 'order'")
        try:
            for statement in (
                *(verb.format(table) for table in tables for verb in verbs),
                "SELECT public.read_balance()",
                "COMMIT PREPARED 'order'",
                "ROLLBACK PREPARED 'order'",
                f"SELECT pg_terminate_backend({pid})",
                "CREATE TEMPORARY TABLE own (id integer)",
                "CREATE TABLE public.own (id integer)",
                "CREATE TABLE syncpoint.own (id integer)",
                # The caller's role would run a trigger or function that the service has changed.
                "CREATE TRIGGER own BEFORE UPDATE ON syncpoint.log FOR EACH ROW "
                "EXECUTE FUNCTION suppress_redundant_updates_trigger()",
                "DROP FUNCTION syncpoint.record",
            ):
                with pytest.raises(InsufficientPrivilege):
                    service.execute(statement)
            activity = service.execute(f"SELECT query FROM pg_stat_activity WHERE pid = {pid}")
            assert activity.fetchall() == [("<insufficient privilege>",)]
        finally:
            application.execute("ROLLBACK PREPARED 'order'")


def test_role_keeps_the_access_that_the_manual_lists(caller):
    query(caller.url, "CREATE SCHEMA shared; CREATE TABLE shared.price AS SELECT 5")
    query(
        caller.url, "GRANT USAGE ON SCHEMA shared TO PUBLIC; GRANT SELECT ON shared.price TO PUBLIC"
    )
    with (
        psycopg.connect(caller.url, autocommit=True, application_name="shop") as application,
        psycopg.connect(caller.log_url, autocommit=True) as service,
    ):

        def read(statement):
            return service.execute(statement).fetchall()

        for privilege in ("SELECT", "INSERT", "UPDATE", "DELETE"):
            assert read(f"SELECT has_table_privilege('syncpoint.log', '{privilege}')") == [(True,)]
        [(source,)] = read("SELECT prosrc FROM pg_proc WHERE proname = 'read_balance'")
        assert "public.account" in source
        session = f"FROM pg_stat_activity WHERE pid = {application.info.backend_pid}"
        assert read(f"SELECT usename, application_name {session}") == [
            (application.info.user, "shop")
        ]
        assert read("SELECT * FROM shared.price") == [(5,)]

        for sender, receiver in ((application, service), (service, application)):
            receiver.execute("LISTEN orders")
            sender.execute("UNLISTEN *; NOTIFY orders, 'payload'")
            [notification] = receiver.notifies(timeout=PATIENCE, stop_after=1)
            assert notification.payload == "payload"

        service.execute("BEGIN; SELECT pg_advisory_xact_lock(1); PREPARE TRANSACTION 'own'")
        try:
            assert ("own",) in read("SELECT gid FROM pg_prepared_xacts")
            assert application.execute("SELECT pg_try_advisory_lock(1)").fetchall() == [(False,)]
        finally:
            service.execute("ROLLBACK PREPARED 'own'")


def test_check_passes_with_the_role(caller, second_database, tmp_path, capsys):
    config = tmp_path / "stock.toml"
    config.write_text(
        f'cluster = "shop"\nlog = "{caller.log_url}"\n'
        f'[participants.ledger]\nkind = "postgresql"\nurl = "{second_database}"\n'
    )
    code = main(["check", "--config", str(config)])
    report = capsys.readouterr().out
    assert code == 0, report
    assert "permission denied" not in report


async def test_call_commits_with_the_role(caller, second_database, caplog):
    async with open_services(caller, second_database) as shop:
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.call()
        assert await shop.settled() == (70, 130)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize(
    ("point", "balances"), [("decide:before", (100, 100)), ("decide:after", (70, 130))]
)
async def test_service_recovers_after_its_caller_crashes(caller, second_database, point, balances):
    async with open_services(caller, second_database) as shop:
        async with crash_at(shop.coordinator, point), shop.coordinator.transaction():
            await shop.take()
            await shop.call()
        await until(lambda: not gids(second_database))
        assert "/.syncpoint" not in shop.payments.asked
        await shop.coordinator.open()
        assert await shop.settled() == balances


async def test_service_recovers_after_its_own_crash(caller, second_database):
    async with open_services(caller, second_database) as shop:
        service = shop.payments.coordinator
        has_crashed = asyncio.Event()

        async def order():
            async with shop.coordinator.transaction():
                await shop.take()
                await shop.call()
                await has_crashed.wait()

        ordering = asyncio.create_task(order())
        await until(lambda: gids(second_database))
        async with crash_at(service, "decide:before"), service.transaction(key="other") as other:
            await (await shop.payments.ledger.connection()).execute("SELECT %s", (other.id,))
        has_crashed.set()
        await until(lambda: shop.balances() == (70, 100))
        # A new process, which the caller's requests do not reach.
        async with Payments(caller.log_url, second_database).coordinator:
            await ordering
            assert await shop.settled() == (70, 130)


async def test_wakeups_cross_between_the_roles(caller, monkeypatch, caplog):
    send_every_wakeup(monkeypatch)
    monkeypatch.setattr(entry_polls, "POLL_INTERVALS", {inf: 3600})
    monkeypatch.setattr(child_waits, "REREAD_INTERVAL", 3600)
    count_listeners = watch_listeners(monkeypatch)
    shop = Coordinator(caller.url, cluster="shop")
    warehouse = Coordinator(caller.log_url, cluster="shop")
    orders = Sagas(shop, service="orders")
    stock = Sagas(warehouse, service="stock")
    may_end = asyncio.Event()

    @stock.step(pivot=True)
    async def take() -> None:
        await may_end.wait()

    @stock.saga(name="reserve")
    async def reserve_here() -> None:
        await take()

    @orders.remote("stock")
    async def reserve() -> None: ...

    @orders.saga
    async def order() -> None:
        await reserve()

    async with shop, warehouse:
        first = asyncio.create_task(order())
        await until(lambda: count_listeners() == 2)
        may_end.set()
        await asyncio.wait_for(first, PATIENCE)
        pauses = []
        monkeypatch.setattr(pacing, "Pause", lambda *_: pauses.append(0) or Pause(3600))
        await until(lambda: len(pauses) >= 2)
        await asyncio.wait_for(order(), PATIENCE)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
