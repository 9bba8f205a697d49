"""An error in response to COMMIT or PREPARE: the caller's outcome must match the data.

Each row combines a way to commit with a kind of connection. Every pool has one connection, so the
next transaction shows what the last one left behind.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import AsyncExitStack, asynccontextmanager, closing, nullcontext

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from syncpoint import Coordinator, OutcomeUnknown, TransactionAborted
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.slow_transactions import slow_transactions
from tests.support.participants.postgres.drivers import Client
from tests.support.proxy import Proxy
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("no_periodic_sweeps")

KINDS = ("own", "psycopg-session", "psycopg-engine", "asyncpg-session", "psycopg2")
COMMITS = ("one-phase", "delegated", "deciding")
WRITE = "INSERT INTO payment VALUES (1)"
WAITS = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory'"

# The server checks for no cancellation between the last trigger's RETURN and the commit, so it
# reports this one afterwards, when it logs the statement's duration or starts the next statement.
SCHEMA = """
CREATE TABLE payment (n int);
CREATE OR REPLACE FUNCTION run_at_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF current_setting('test.at_commit', true) <> '' THEN
        EXECUTE current_setting('test.at_commit');
    END IF;
    RETURN CASE WHEN current_setting('test.cancel_after', true) = TG_TABLE_NAME THEN
        CASE WHEN pg_cancel_backend(pg_backend_pid()) THEN NEW END END;
END $$
"""
TRIGGER = """
CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON {0} INITIALLY DEFERRED FOR EACH ROW
    WHEN (CASE WHEN current_setting('test.queued', true) = '{0}' THEN false
          ELSE set_config('test.queued', '{0}', true) <> '' END)
    EXECUTE FUNCTION run_at_commit()
"""
"""Fires only for a transaction's first row in the table."""
LOG_DURATIONS = "SET log_min_duration_statement = 0"


def at_commit(statement):
    return f"SET LOCAL test.at_commit = $at${statement}$at$"


BLOCK = at_commit("SELECT pg_advisory_xact_lock(7)")


class Shop:
    """An application that commits in one way, on one kind of connection."""

    def __init__(self, database, url, commit, kind):
        self.database = database
        self.commit = commit
        self.client = None if kind == "own" else Client(kind, url)
        self.accounts = PostgreSQL(
            "accounts",
            url if self.client is None else self.client.target,
            pool_size=1,
            prepare_slow_transactions=False,
        )
        self.log_schema = f"log_{next(_numbers)}"
        log = f"{database}?schema={self.log_schema}" if commit == "deciding" else "memory:"
        self.coordinator = Coordinator(log, cluster="shop", participants=[self.accounts])
        self.last_table = "payment"
        """The table whose trigger fires last in a commit."""

    async def pay(self, *statements, write=WRITE):
        has_key = self.commit in ("deciding", "prepared")
        options = {"idempotency_key": lambda: f"pay:{next(_numbers)}"} if has_key else {}
        statements = (write, *statements)
        with slow_transactions() if self.commit == "delegated" else nullcontext():
            if self.client is not None:
                await self.client.transfer(self, *statements, give=False, **options)
                return

            @self.coordinator.transactional(**options)
            async def pay():
                connection = await self.accounts.connection()
                for statement in statements:
                    await connection.execute(statement)

            await pay()

    @property
    def payments(self):
        return len(query(self.database, "SELECT n FROM payment"))

    async def assert_next_payments_commit(self):
        before = self.payments
        await self.pay()
        await self.pay()
        assert self.payments == before + 2
        assert gids(self.database) == []


_numbers = itertools.count()


@pytest.fixture(autouse=True)
def only_delegated_commits_are_slow(request):
    if "commit" not in request.fixturenames or request.getfixturevalue("commit") != "delegated":
        request.getfixturevalue("no_slow_transactions")


@asynccontextmanager
async def open_shop(database, commit, kind, url=None):
    query(database, f"{SCHEMA}; {TRIGGER.format('payment')}")
    shop = Shop(database, url or database, commit, kind)
    async with AsyncExitStack() as stack:
        if shop.client is not None:
            stack.push_async_callback(shop.client.close)
        stack.callback(query, database, f"DROP SCHEMA IF EXISTS {shop.log_schema} CASCADE")
        await stack.enter_async_context(shop.coordinator)
        if commit == "deciding":
            table = shop.coordinator._require_engine().log.home.table
            query(database, TRIGGER.format(table))
            shop.last_table = table.rpartition(".")[2]
        await shop.pay()  # the second transaction of a connection takes the fast path
        query(database, "TRUNCATE payment")
        yield shop


@asynccontextmanager
async def blocked_commits(database):
    async with await psycopg.AsyncConnection.connect(database) as blocker:
        await blocker.execute("SELECT pg_advisory_xact_lock(7)")
        yield


def cancel_after(table):
    return LOG_DURATIONS, f"SET LOCAL test.cancel_after = '{table}'"


def proxy_error(sqlstate):
    """Build an ErrorResponse without a source location, and a ReadyForQuery."""
    fields = f"SERROR\0C{sqlstate}\0Mquery_timeout\0\0".encode()
    return b"E" + (len(fields) + 4).to_bytes(4, "big") + fields + b"Z\0\0\0\5I"


def proxy_for(database):
    return Proxy(int(conninfo_to_dict(database)["port"]))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("commit", COMMITS)
async def test_cancellation_after_commit_is_a_commit(database, commit, kind):
    async with open_shop(database, commit, kind) as shop:
        await shop.pay(*cancel_after(shop.last_table))
        assert shop.payments == 1
        await shop.assert_next_payments_commit()


@pytest.mark.parametrize("kind", ["own", "asyncpg", "psycopg2"])
async def test_cancellation_after_prepare_leaves_no_branch(database, kind):
    async with open_shop(database, "prepared", kind) as shop:
        with pytest.raises(TransactionAborted, match="57014") if kind != "own" else nullcontext():
            await shop.pay(*cancel_after("payment"))
        assert shop.payments == (kind == "own")  # psycopg has seen the tag before the error
        await shop.assert_next_payments_commit()


@pytest.mark.parametrize("kind", ["own", "psycopg-session", "asyncpg-session"])
async def test_cancellation_leaves_no_cursor_behind_pgbouncer(stock_database, kind):
    settings = {"pool_mode": "transaction", "server_round_robin": "1"}
    with closing(Pgbouncer([stock_database], settings)) as pooler:
        url = pooler.start().urls[0]
        with psycopg.connect(url) as first, psycopg.connect(url) as second:
            first.execute("SELECT")
            second.execute("SELECT")  # so that consecutive transactions get different backends
        async with open_shop(stock_database, "deciding", kind, url) as shop:
            await shop.pay(*cancel_after(shop.last_table))
            assert shop.payments == 1
            await shop.assert_next_payments_commit()


@pytest.mark.parametrize("kind", ["psycopg-session", "psycopg2"])
async def test_leftover_cursor_fails_only_one_commit(database, kind):
    async with open_shop(database, "deciding", kind) as shop:
        await shop.client.run_alone("DECLARE syncpoint_decision CURSOR WITH HOLD FOR SELECT 1")
        with pytest.raises(TransactionAborted, match="42P03"):
            await shop.pay()
        await shop.assert_next_payments_commit()


async def test_cancellation_after_commit_without_xid_is_unknown(database):
    cursor = "DECLARE held CURSOR WITH HOLD FOR SELECT pay()"
    function = f"CREATE OR REPLACE FUNCTION pay() RETURNS void LANGUAGE sql AS '{WRITE}'"
    async with open_shop(database, "one-phase", "asyncpg") as shop:
        query(database, function)
        with pytest.raises(OutcomeUnknown, match="57014") as unknown:
            await shop.pay(*cancel_after("payment"), write=cursor)  # it has no xid before COMMIT
        assert not unknown.value.recorded
        assert shop.payments == 1


ROLLBACKS = [
    ("DO 'BEGIN RAISE SQLSTATE ''57014''; END'", "57014", True),
    ("DO 'BEGIN RAISE SQLSTATE ''XX000''; END'", "XX000", False),
    ("DO 'BEGIN RAISE SQLSTATE ''08P01''; END'", "08P01", True),
    ("SELECT 1 / 0", "22012", False),
    # These do not prove a rollback.
    ("SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(60)", "57014", True),
    ("SELECT pg_advisory_xact_lock(7) FROM set_config('lock_timeout', '1', true)", "55P03", True),
    ("SELECT pg_read_file('missing')", "58P01", False),
]


@pytest.mark.parametrize("kind", ["own", "psycopg-session", "asyncpg", "psycopg2"])
@pytest.mark.parametrize("commit", COMMITS)
async def test_error_before_commit_keeps_its_cause_and_its_connection(database, commit, kind):
    record_backend = "INSERT INTO payment VALUES (pg_backend_pid())"
    async with open_shop(database, commit, kind) as shop, blocked_commits(database):
        await shop.pay(write=record_backend)
        for statement, sqlstate, retryable in ROLLBACKS:
            with pytest.raises(TransactionAborted, match=rf"^accounts: .*{sqlstate}\)$") as aborted:
                await shop.pay(at_commit(statement))
            assert aborted.value.retryable is retryable, statement
        assert shop.payments == 1
        await shop.assert_next_payments_commit()
        await shop.pay(write=record_backend)
        before, after = query(database, "SELECT n FROM payment WHERE n <> 1")
        assert before == after


@pytest.mark.parametrize("kind", ["own", "asyncpg", "psycopg2-engine"])
@pytest.mark.parametrize("commit", COMMITS)
async def test_proxy_error_after_commit_is_a_commit(database, commit, kind):
    async with (
        proxy_for(database) as proxy,
        open_shop(database, commit, kind, proxy.url(database)) as shop,
    ):
        request = b"syncpoint_decision" if commit == "deciding" else b"notice; COMMIT"
        proxy.reply_to(request, proxy_error("40001"))  # from the server, it proves a rollback
        paying = asyncio.create_task(shop.pay())
        await until(lambda: shop.payments == 1)
        proxy.deliver.set()
        await paying
        assert shop.payments == 1
        await shop.assert_next_payments_commit()


@pytest.mark.parametrize("kind", ["own", "asyncpg-engine", "psycopg2-engine"])
@pytest.mark.parametrize("commit", [*COMMITS, "prepared"])
async def test_proxy_error_during_commit_cannot_be_followed_by_it(database, commit, kind):
    requests = {"deciding": b"syncpoint_decision", "prepared": b"PREPARE TRANSACTION"}
    async with (
        proxy_for(database) as proxy,
        open_shop(database, commit, kind, proxy.url(database)) as shop,
    ):
        proxy.reply_to(requests.get(commit, b"notice; COMMIT"), proxy_error("08P01"))
        async with blocked_commits(database):
            paying = asyncio.create_task(shop.pay(BLOCK))
            await until(lambda: query(database, WAITS))
            proxy.deliver.set()
            with pytest.raises(TransactionAborted, match="query_timeout") as aborted:
                await paying
            assert aborted.value.retryable
            await until(lambda: not shop.coordinator._require_engine().drivers)
            assert not query(database, WAITS)
        assert shop.payments == 0
        await shop.assert_next_payments_commit()


@pytest.mark.parametrize("kind", ["own", "asyncpg", "psycopg2"])
async def test_query_timeout_of_pgbouncer_cannot_be_followed_by_the_commit(database, kind):
    user = conninfo_to_dict(database)["user"]
    with closing(
        Pgbouncer([database], {"pool_mode": "transaction", "admin_users": user})
    ) as pooler:
        console = pooler.start().urls[0].replace("/d0", "/pgbouncer")
        async with open_shop(database, "one-phase", kind, pooler.urls[0]) as shop:
            async with blocked_commits(database):
                paying = asyncio.create_task(shop.pay(BLOCK))
                await until(lambda: query(database, WAITS))
                query(console, "SET query_timeout = 1")
                with pytest.raises(TransactionAborted, match="rolled back"):
                    await paying
                assert not query(database, WAITS)
            assert shop.payments == 0
