"""An unprepared branch ends soon after its deadline without its owner, and nothing else does."""

from __future__ import annotations

import asyncio
import zlib
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import product

import asyncpg
import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator, Settings, TransactionAborted
from syncpoint.coordinator.model import FINISHED, VoteKind
from syncpoint.participants.postgres.sql import time_limits
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long
from tests.support.participants.postgres.bank import SLOW, TAKE
from tests.support.participants.postgres.branches import BALANCE, run_in_branch, set_deadline
from tests.support.participants.postgres.clients import KINDS, Client, open_client
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.participants.postgres.time_limits import (
    NO_IDLE_TIMEOUT,
    count_transactions,
    enable_transaction_timeout,
    server_limit,
)
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until, until_blocking

LIMIT = 3
ADVISORY_LOCKS = (
    "SELECT objid FROM pg_locks JOIN pg_database ON oid = database "
    "WHERE locktype = 'advisory' AND datname = current_database()"
)
with_limit_locks = pytest.mark.parametrize("major", [13])


@pytest.fixture(scope="module")
def servers():
    with PrivateServer(major=13) as old, PrivateServer(major=18) as new:
        yield {13: old, 18: new}


@pytest.fixture(params=[13, 18])
def major(request):
    return request.param


@pytest.fixture
def url(servers, major):
    """A database whose branches a sweep ends on 13, and the server's own timer on 18."""
    url = new_database(servers[major])
    if major == 18:
        enable_transaction_timeout(url)
    return url


@asynccontextmanager
async def open_service(url, sweep_interval=0.2, **options):
    accounts = PostgreSQL("accounts", url, **options)
    settings = Settings(timeout=300, sweep_interval=sweep_interval)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts], settings=settings)
    async with coordinator:
        yield coordinator, accounts


@asynccontextmanager
async def open_engine_service(url, set_up="SELECT", **connect_args):
    """Like `open_service`, with an engine on psycopg whose listener runs `set_up`."""
    engine = create_async_engine(sqlalchemy_url(url, "psycopg"), connect_args=connect_args)

    @event.listens_for(engine.sync_engine, "connect")
    def on_connect(connection, _):
        connection.cursor().execute(set_up)
        connection.commit()

    async with open_service(engine) as service:
        yield service
    await engine.dispose()


def get_log_key(coordinator):
    return zlib.crc32(coordinator._require_engine().identity.id.encode()) & 0x7FFF_FFFF


def as_new_role(url):
    role = psycopg.conninfo.conninfo_to_dict(url)["dbname"]
    query(url, f"CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT ALL ON account TO PUBLIC")
    return make_conninfo(url, user=role, password="secret")


async def test_overdue_holder_waiters_and_running_statement_end(url):
    async def run(statement):
        with pytest.raises(psycopg.DatabaseError):
            await run_in_branch(accounts, statement, SLOW)

    async with open_service(url) as (_, accounts):
        with server_limit(LIMIT):
            await run_in_branch(accounts, NO_IDLE_TIMEOUT, TAKE)
            await asyncio.gather(run(TAKE), run(TAKE), run(SLOW))
        assert query(url, f"{BALANCE} FOR UPDATE") == [(100,)]


@pytest.mark.parametrize("route", ["direct", long("pgbouncer")])
async def test_overdue_branch_ends_on_every_client(url, route):
    def has_ended(number):
        return (number,) not in query(url, ADVISORY_LOCKS)

    async def hold(number, client):
        blocking = not client.is_async
        scope = coordinator.blocking.transaction() if blocking else coordinator.transaction()
        with pytest.raises(TransactionAborted):
            async with client.enter(scope):
                if blocking:
                    accounts.blocking.enlist(client.target)
                else:
                    await accounts.enlist(client.target)
                await client.execute(NO_IDLE_TIMEOUT)
                await client.execute(f"SELECT pg_advisory_xact_lock({number})")
                if blocking:
                    until_blocking(lambda: has_ended(number))
                else:
                    await until(lambda: has_ended(number))

    def run_blocking(coroutine):
        with suppress(StopIteration):
            coroutine.send(None)

    async with AsyncExitStack() as stack:
        target = url
        if route == "pgbouncer":
            (target,) = stack.enter_context(Pgbouncer([url], {"pool_mode": "transaction"})).urls
        # asyncpg's statement cache needs a pooler that tracks prepared statements.
        kinds = [kind for kind in KINDS if route == "direct" or "asyncpg" not in kind]
        coordinator, accounts = await stack.enter_async_context(open_service(target))
        clients = [await stack.enter_async_context(open_client(kind, target)) for kind in kinds]
        uncached = await asyncpg.connect(target, statement_cache_size=0)
        stack.push_async_callback(uncached.close)
        clients.append(Client("asyncpg", uncached))
        with server_limit(2 * LIMIT):
            async with asyncio.TaskGroup() as group:
                for number, client in enumerate(clients):
                    work = hold(number, client)
                    group.create_task(
                        work if client.is_async else asyncio.to_thread(run_blocking, work)
                    )


async def test_overdue_first_statement_of_session_ends(url):
    async with (
        open_service(url) as (coordinator, accounts),
        open_client("psycopg AsyncSession", url) as client,
    ):
        with server_limit(LIMIT), pytest.raises(DBAPIError, match="terminating connection"):
            async with coordinator.transaction():
                await accounts.enlist(client.target)
                await client.execute(SLOW)


async def test_overdue_branch_ends_despite_configured_role_and_timeout(url):
    async def configure(connection):
        await connection.execute(
            "SET ROLE pg_read_all_settings; SELECT set_config(name, '1h', false) "
            "FROM pg_settings WHERE name = 'transaction_timeout'"
        )

    login = as_new_role(url)
    query(url, f"GRANT pg_read_all_settings TO {query(login, 'SELECT current_user')[0][0]}")
    async with open_service(login, configure=configure) as (_, accounts):
        with server_limit(LIMIT):
            await run_in_branch(accounts, NO_IDLE_TIMEOUT, TAKE)
        await until(lambda: query(url, f"{BALANCE} FOR UPDATE SKIP LOCKED"))


@with_limit_locks
async def test_sweep_ends_only_overdue_branches_of_its_log(url):
    async with (
        open_service(url, sweep_interval=3600) as (coordinator, accounts),
        open_service(url, sweep_interval=3600) as (_, of_other_log),
        await psycopg.AsyncConnection.connect(url) as own,
    ):
        await run_in_branch(accounts, "SELECT 'within its deadline'")
        with server_limit(LIMIT):
            async with coordinator.transaction():
                await accounts.enlist(own)
            await own.execute("SELECT 'a local transaction that follows a branch'")
            await run_in_branch(of_other_log, NO_IDLE_TIMEOUT)
            await run_in_branch(accounts, NO_IDLE_TIMEOUT, TAKE)
        await until(lambda: count_transactions(url, older_than=LIMIT) == 4)

        await accounts.recover()
        await coordinator.recover(dry_run=True)
        assert count_transactions(url, older_than=LIMIT) == 4

        await coordinator.recover()
        await until(lambda: query(url, f"{BALANCE} FOR UPDATE SKIP LOCKED"))
        assert count_transactions(url, older_than=LIMIT) == 3


@pytest.mark.parametrize("ending", ["prepare", "rollback"])
async def test_limit_does_not_reach_next_transaction_of_session(url, ending):
    async with open_service(url, pool_size=1) as (coordinator, accounts):
        with server_limit(LIMIT):
            branch = await run_in_branch(accounts, TAKE)
        backend = query(url, "SELECT pid FROM pg_locks WHERE relation = 'account'::regclass")[0]
        if ending == "prepare":
            assert (await accounts.prepare(branch.xid)).kind is VoteKind.PREPARED
        await accounts.rollback(branch)
        async with coordinator.transaction():
            connection = await accounts.connection()
            await connection.execute(TAKE)
            await until(lambda: count_transactions(url, older_than=LIMIT + 0.5))
            await coordinator.recover()
            assert await (await connection.execute("SELECT pg_backend_pid()")).fetchone() == backend


async def test_live_owner_keeps_read_only_branch_for_late_decision(url):
    async with open_service(url) as (coordinator, accounts):
        with server_limit(LIMIT):
            branch = await run_in_branch(accounts, "NOTIFY news")
        set_deadline(accounts, branch, -1)
        assert (await accounts.prepare(branch.xid)).kind is VoteKind.READ_ONLY
        await until(lambda: count_transactions(url, older_than=LIMIT + 0.5))
        await coordinator.recover()
        assert await accounts.commit(branch) == FINISHED


async def test_limit_leaves_isolation_level_and_application_name_to_user(url):
    async with (
        open_service(make_conninfo(url, application_name="shop")) as (coordinator, accounts),
        coordinator.transaction(),
    ):
        connection = await accounts.connection()
        await connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        query(url, TAKE)
        cursor = await connection.execute(
            f"SELECT ({BALANCE}), current_setting('application_name')"
        )
        assert await cursor.fetchone() == (99, "shop")


@with_limit_locks
@pytest.mark.parametrize("set_up", ["SELECT", "SELECT pg_advisory_lock_shared(7)"])
async def test_pool_reset_releases_limit_lock(url, set_up):
    async def configure(connection):
        await connection.execute(set_up)

    async with open_service(url, configure=configure) as (coordinator, accounts):
        async with coordinator.transaction():
            await (await accounts.connection()).execute(TAKE)
            assert set(query(url, ADVISORY_LOCKS)) - {(7,)}
        assert not set(query(url, ADVISORY_LOCKS)) - {(7,)}


@with_limit_locks
@pytest.mark.parametrize("set_up", ["SELECT", "SELECT pg_advisory_lock_shared(7)"])
async def test_copy_of_engine_pool_leaves_limit_lock_to_its_reset(url, set_up):
    backends = set()
    async with open_engine_service(url, set_up) as (coordinator, accounts):
        for statement in (TAKE, BALANCE, "SELECT 1 / 0", "RESET ALL", TAKE):
            with suppress(DBAPIError, TransactionAborted):
                async with coordinator.transaction():
                    session = await accounts.session()
                    backends.add(await session.scalar(text("SELECT pg_backend_pid()")))
                    assert set(query(url, ADVISORY_LOCKS)) - {(7,)} == {(get_log_key(coordinator),)}
                    await session.execute(text(statement))
            assert not set(query(url, ADVISORY_LOCKS)) - {(7,)}, statement
    assert len(backends) == 1
    assert query(url, BALANCE) == [(98,)]


@with_limit_locks
async def test_overdue_branch_ends_in_copy_of_engine_pool(url):
    async with open_engine_service(url) as (coordinator, accounts):
        with server_limit(LIMIT), pytest.raises(TransactionAborted):
            async with coordinator.transaction():
                session = await accounts.session()
                await session.execute(text(NO_IDLE_TIMEOUT))
                await session.execute(text(TAKE))
                await until(lambda: query(url, f"{BALANCE} FOR UPDATE SKIP LOCKED"))


@with_limit_locks
async def test_limit_lock_that_reset_would_keep_applies_to_one_transaction(url):
    """The reset must spare the listener's lock, and was planned without limit locks."""
    query(url, "REVOKE SELECT ON pg_roles FROM PUBLIC")
    options = "-c synchronous_commit=local"  # each branch then identifies its server again
    service = open_engine_service(url, "SELECT pg_advisory_lock_shared(7)", options=options)
    async with service as (coordinator, accounts):
        for expected in (1, 2):
            async with coordinator.transaction():
                await (await accounts.session()).execute(text(TAKE))
                assert len(set(query(url, ADVISORY_LOCKS))) == expected
            query(url, "GRANT SELECT ON pg_roles TO PUBLIC")
        assert (get_log_key(coordinator),) not in query(url, ADVISORY_LOCKS)


async def test_limit_lock_has_keys_and_setting_that_0_6_0_reads(servers, major):
    url = new_database(servers[major])
    async with (
        open_service(url) as (coordinator, accounts),
        await psycopg.AsyncConnection.connect(url) as own,
        coordinator.transaction(),
    ):
        await accounts.enlist(own)
        log_key = get_log_key(coordinator)
        cursor = await own.execute(
            f"SELECT objid::int, (((extract(epoch FROM xact_start) * 1000000)::bigint # {log_key}) "
            "& 2147483647)::int, ARRAY[classid::int, objid::int]::text, "
            "current_setting('syncpoint.limit_lock') FROM pg_locks JOIN pg_stat_activity "
            f"USING (pid) WHERE pid = pg_backend_pid() AND {time_limits.IS_LIMIT_LOCK}"
        )
        ((key, key_of_sweep, keys, setting),) = await cursor.fetchall()
    assert key == key_of_sweep
    assert setting == keys


@with_limit_locks
@pytest.mark.parametrize("between", ["SELECT", "RESET ALL", "SELECT pg_advisory_unlock_all()"])
async def test_limit_locks_do_not_accumulate(url, between, monkeypatch):
    monkeypatch.setattr(time_limits, "SCAN_INTERVAL", 1)
    notices = []
    async with (
        open_service(url) as (coordinator, accounts),
        await psycopg.AsyncConnection.connect(url, autocommit=True) as own,
    ):
        own.add_notice_handler(notices.append)
        for _ in range(3):
            await own.execute(f"{between}; SELECT pg_advisory_lock_shared(1, 7)")
            async with coordinator.transaction():
                await accounts.enlist(own)
        locks = query(url, ADVISORY_LOCKS)
    assert len(locks) == 2 and (7,) in locks
    assert not notices


@with_limit_locks
@pytest.mark.parametrize(
    "right",
    [
        "EXECUTE ON FUNCTION pg_try_advisory_lock_shared(int, int)",
        "SELECT ON pg_roles",
        "EXECUTE ON FUNCTION pg_terminate_backend",
    ],
)
async def test_role_without_right_still_commits_and_sweeps(url, right, caplog):
    query(url, f"REVOKE {right} FROM PUBLIC")
    async with open_service(as_new_role(url)) as (coordinator, accounts):
        if "terminate" in right:
            with server_limit(LIMIT):
                await run_in_branch(accounts, NO_IDLE_TIMEOUT)
            await until(lambda: "pg_terminate_backend" in caplog.text)
        async with coordinator.transaction():
            await (await accounts.connection()).execute(TAKE)
        assert (await coordinator.recover()).clean
    assert query(url, BALANCE) == [(99,)]


@with_limit_locks
@pytest.mark.parametrize("kind", ["psycopg", "asyncpg", "own pool"])
@pytest.mark.parametrize("holds_log", [False, True])
async def test_no_limit_lock_stays_behind_pgbouncer(url, servers, kind, holds_log):
    """A process on 0.5.0 would take it for its user's, and reject `enlist` after a read."""
    ledger = PostgreSQL("ledger", new_database(servers[13]))
    async with AsyncExitStack() as stack:
        (target,) = stack.enter_context(Pgbouncer([url], {"pool_mode": "transaction"})).urls
        accounts = PostgreSQL("accounts", target)
        log = url if holds_log else "memory:"
        coordinator = Coordinator(log, cluster="bank", participants=[accounts, ledger])
        await stack.enter_async_context(coordinator)
        if kind == "asyncpg":
            own = await asyncpg.connect(target, statement_cache_size=0)
        else:
            own = await psycopg.AsyncConnection.connect(target, prepare_threshold=None)
        stack.push_async_callback(own.close)

        for statement, has_two_phases in product((TAKE, BALANCE, "SELECT 1 / 0"), (False, True)):
            with suppress(psycopg.DataError, asyncpg.DataError):
                async with coordinator.transaction():
                    if has_two_phases:
                        await (await ledger.connection()).execute(TAKE)
                    if kind == "own pool":
                        await (await accounts.connection()).execute(statement)
                    else:
                        await accounts.enlist(own)
                        await own.execute(statement)
            locks = query(url, f"{ADVISORY_LOCKS} AND {time_limits.IS_LIMIT_LOCK}")
            assert not locks, (statement, has_two_phases)
    assert query(url, BALANCE) == [(98,)]


async def test_sweeper_with_transaction_timeout_ends_branch_without_one(servers):
    url = new_database(servers[18])
    of_sweeper = PostgreSQL("accounts", make_conninfo(url, options="-c transaction_timeout=1h"))
    accounts = PostgreSQL("accounts", url)
    settings = Settings(timeout=300, sweep_interval=3600)
    async with (
        Coordinator(url, cluster="bank", participants=[of_sweeper], settings=settings) as sweeper,
        Coordinator(url, cluster="bank", participants=[accounts], settings=settings),
    ):
        with server_limit(LIMIT):
            await run_in_branch(accounts, NO_IDLE_TIMEOUT, TAKE)
        await until(lambda: count_transactions(url, older_than=LIMIT))
        await sweeper.recover()
        await until(lambda: query(url, f"{BALANCE} FOR UPDATE SKIP LOCKED"))


@pytest.mark.parametrize("scope", ["session", "branch"])
async def test_shorter_transaction_timeout_of_user_applies(servers, scope):
    url = new_database(servers[18])
    setting = f"transaction_timeout={LIMIT}s"
    statements = [f"SET LOCAL transaction_timeout = '{LIMIT}s'"]
    if scope == "session":
        url, statements = make_conninfo(url, options=f"-c {setting}"), []
    async with open_service(url) as (_, accounts):
        await run_in_branch(accounts, TAKE, *statements)
        await until(lambda: query(url, f"{BALANCE} FOR UPDATE SKIP LOCKED"))
