"""The commands and the dashboard, with a transaction in doubt in MySQL and PostgreSQL."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from contextvars import Context

import pytest

from syncpoint import Coordinator, LockLost, TransactionAborted
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.testing import crash_at
from tests.support.coordinator.mysql_config import format_postgres_table, shop
from tests.support.operations.server_app import ServerHarness
from tests.support.servers.mysql import reset_server

__all__ = ["shop"]

POSTGRESQL_TERMS = re.compile(r"postgres|psql|pg_|(COMMIT|ROLLBACK) PREPARED|vacuum", re.IGNORECASE)
UNKNOWN_WAITERS = "this kind of participant does not list waiting clients"


@pytest.fixture
def crash(shop, postgres_server):
    """A function that leaves a transaction in doubt at a crash point, and returns its id."""
    ledger_url = postgres_server.create_database(shop.database.name)
    shop.write(shop.database.url, "pool_size = 2\n" + format_postgres_table(ledger_url))

    async def transfer(point):
        coordinator = Coordinator.from_config(shop.path)
        stock, ledger = coordinator.participants
        await coordinator.open(sweep=False)
        async with crash_at(coordinator, point), coordinator.transaction() as transaction:
            await (await ledger.connection()).execute("CREATE TABLE moved ()")
            async with (await stock.connection()).cursor() as cursor:
                await cursor.execute("UPDATE account SET balance = 99 WHERE id = 'alice'")
        return transaction.id

    return lambda point: asyncio.run(transfer(point))


def read_balance(shop):
    assert shop.database.prepared() == []
    return shop.database.query("SELECT balance FROM account WHERE id = 'alice'")[0][0]


def test_list_and_show_include_mysql_branch(shop, crash):
    transaction = crash("decide:before")
    listed, shown = shop.run("list")[1], shop.run("show", transaction)[1]
    assert transaction in listed and "stock prepared" in listed
    assert f"Unknown: stock did not report its blocked sessions: {UNKNOWN_WAITERS}" in shown
    assert "No session is blocked" not in shown and not POSTGRESQL_TERMS.search(listed + shown)
    branches = shop.run_json("show", transaction)["branches"]
    assert {b["participant"]: b["holds"] for b in branches}["stock"] == "prepared"
    assert shop.run("resolve", transaction, "abort", "--reason", "test")[0] == 0
    assert read_balance(shop) == 100


@pytest.mark.parametrize(
    ("command", "point", "balance"),
    [("recover", "decide:after", 99), ("drain", "decide:before", 100)],
)
def test_command_finishes_mysql_branch(shop, crash, command, point, balance):
    crash(point)
    assert len(shop.database.prepared()) == 1
    assert shop.run(command)[0] == 0
    assert read_balance(shop) == balance


def test_recover_reports_branch_that_was_rolled_back_by_hand(shop, crash):
    transaction = crash("decide:after")
    shop.database.server.stop()  # so that the branch is certainly detached from its session
    reset_server(shop.database.server)  # sends XA ROLLBACK
    assert shop.run("recover")[0] != 0
    shown = shop.run("show", transaction)[1]
    assert "no row in syncpoint_marker" in shown and not POSTGRESQL_TERMS.search(shown)


def test_resolve_commits_quarantined_mysql_branch(shop, crash):
    transaction = crash("decide:before")

    async def raise_horizon():
        coordinator = Coordinator.from_config(shop.path)
        await coordinator.open(sweep=False)
        await coordinator._require_engine().log.raise_horizon(id_floor(now_ms() + 1))
        await coordinator.close()

    asyncio.run(raise_horizon())
    assert shop.run("recover")[0] != 0
    for branch in shop.run_json("show", transaction)["branches"]:
        order = ("commit", "--branch", branch["branch"], "--reason", "test")
        assert shop.run("resolve", transaction, *order)[0] == 0
    assert read_balance(shop) == 99


def test_dashboard_shows_mysql_branch(shop, crash):
    transaction = crash("decide:before")

    async def read_pages():
        coordinator = Coordinator.from_config(shop.path)
        await coordinator.open(sweep=False)
        try:
            server = ServerHarness(shop.path.parent, coordinator)
            await server.poll()
            browser = await server.browser()
            paths = (f"/transactions/{transaction}", "/transactions", "/participants")
            return [(await browser.get(path)).raise_for_status().text for path in paths]
        finally:
            await coordinator.close()

    detail, transactions, participants = asyncio.run(read_pages())
    assert f"<b>stock</b>: {UNKNOWN_WAITERS}" in detail and "It blocks no sessions" not in detail
    assert transaction in transactions and "stock" in transactions
    assert "innodb_flush_log_at_trx_commit" in participants
    assert not POSTGRESQL_TERMS.search(detail + transactions)
    assert shop.run("recover")[0] == 0


def test_freed_lock_prevents_commit_in_mysql(shop):
    coordinator = Coordinator.from_config(shop.path)
    stock, blocking = coordinator.participant("stock"), coordinator.blocking
    with blocking, suppress(LockLost), blocking.lock("alice"):
        free = ("locks", "free", "alice", "--reason", "test")
        with pytest.raises(TransactionAborted, match="lock"), blocking.transaction():
            stock.blocking.connection().cursor().execute("UPDATE account SET balance = 0")
            assert Context().run(shop.run, *free)[0] == 0
    assert read_balance(shop) == 100
