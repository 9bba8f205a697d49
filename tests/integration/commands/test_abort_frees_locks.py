"""An operator's abort frees the locks of a running function, and ends no other work."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager, suppress

import psycopg
import pytest

from syncpoint import (
    Coordinator,
    LogUnavailable,
    Sagas,
    Status,
    TransactionAborted,
    TransactionError,
)
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.detail import describe_transaction
from syncpoint._operations.admin.resolve import ResolveRejected
from syncpoint.coordinator.engine.slow_transactions import SlowTransactionWatch
from tests.integration.commands.running import run_in_thread
from tests.support.operations.aborts import abort, find_published, owner_process, waiting_client
from tests.support.operations.hanging_owner import (
    DEBIT,
    LOCK,
    create_coordinator,
    create_fence_table,
    debit,
    write_config,
)
from tests.support.participants.http.services import open_shop
from tests.support.participants.mysql.clients import balance, is_running
from tests.support.participants.postgres.clients import open_client
from tests.support.proxy import Proxy
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_log, query, temporary_role
from tests.support.servers.signals import resume, suspend_process
from tests.support.waiting import until

BOUND = 5.0
BALANCE = "SELECT balance FROM account WHERE id = 'alice'"


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path}/log.db"


async def abort_and_expect_free(operator, transaction, *waiters):
    async with asyncio.timeout(BOUND):
        resolution = await abort(operator, transaction)
        await asyncio.gather(*waiters)
        async with operator.lock(LOCK, wait=BOUND):
            pass
    assert (resolution.left, resolution.holders) == ("", [])
    assert (await take_snapshot(operator)).views == []


@pytest.fixture
def unwatched(monkeypatch):
    """Make the owners in this process ignore a recorded abort, as a frozen one would."""

    async def ignore(self, candidate):
        pass

    monkeypatch.setattr(SlowTransactionWatch, "_end_if_aborted", ignore)


async def test_function_that_awaits_is_cancelled(log, database):
    async with create_coordinator(log, database) as operator, owner_process(log, database) as owner:
        transaction = await find_published(operator)
        async with waiting_client(database) as waiter:
            await abort_and_expect_free(operator, transaction, waiter)
        assert b"an operator has aborted it" in await owner.stdout.readline()
    assert query(database, BALANCE) == [(90,)]


@pytest.mark.parametrize("statement", ["SELECT 1", "SELECT pg_sleep(280)"])
async def test_owner_releases_blocked_thread_and_keeps_enclosing_lock(log, database, statement):
    """Only the abort is recorded, so the owner does all of it."""
    owner, proceed = create_coordinator(log, database), threading.Event()
    (accounts,) = owner.participants

    @owner.transactional(timeout=280, lock=lambda: LOCK)
    def hang():
        connection = accounts.blocking.connection()
        connection.execute(DEBIT)
        with suppress(psycopg.Error):
            connection.execute(statement)
        proceed.wait()
        with suppress(psycopg.Error, TransactionError):
            connection.execute(DEBIT)
        accounts.blocking.connection().execute(DEBIT)

    def run():
        with (
            owner.blocking.lock("enclosing", ttl=280),
            pytest.raises(TransactionAborted, match="an abort was recorded"),
        ):
            hang()

    async with owner, create_coordinator(log, database) as operator:
        await create_fence_table(accounts)
        thread = asyncio.create_task(asyncio.to_thread(run))
        try:
            transaction = await find_published(operator)
            async with waiting_client(database) as waiter, asyncio.timeout(BOUND):
                assert await operator.abort(transaction) is Status.ABORTED
                await waiter
                async with operator.lock(LOCK, wait=BOUND):
                    pass
        finally:
            proceed.set()
            await thread  # raises LockLost if the enclosing lock was freed
    assert query(database, BALANCE) == [(90,)]


@pytest.mark.usefixtures("unwatched")
async def test_session_of_frozen_owner_is_ended(log, database):
    owner, proceed = create_coordinator(log, database), asyncio.Event()
    (accounts,) = owner.participants

    @owner.transactional(timeout=280, attempts=1)
    async def hang():
        await accounts.enlist(client.target)
        await client.execute(DEBIT)
        await proceed.wait()

    async with (
        owner,
        create_coordinator(log, database) as operator,
        open_client("psycopg AsyncSession", database) as client,
    ):
        hanging = asyncio.create_task(hang())
        try:
            transaction = await find_published(operator)
            async with waiting_client(database) as waiter:
                await abort_and_expect_free(operator, transaction, waiter)
        finally:
            proceed.set()
        with pytest.raises(TransactionAborted):
            await hanging
    assert query(database, BALANCE) == [(90,)]


@pytest.mark.parametrize("is_callee_frozen", [False, True])
async def test_called_service_rolls_back(
    tmp_path, database, second_database, request, is_callee_frozen
):
    if is_callee_frozen:
        request.getfixturevalue("unwatched")
    proceed = asyncio.Event()
    async with open_shop(tmp_path, (database, second_database)) as shop:

        async def write_and_hang():
            await debit(shop.payments.ledger)
            await proceed.wait()

        @shop.coordinator.transactional(timeout=20)
        async def pay():
            await shop.call()

        shop.payments.before = write_and_hang
        paying = asyncio.create_task(pay())
        try:
            operator = shop.payments.coordinator
            transaction = await find_published(operator)
            async with waiting_client(second_database) as waiter:
                await abort_and_expect_free(operator, transaction, waiter)
        finally:
            proceed.set()
        with pytest.raises(TransactionAborted):
            await paying
        assert await shop.settled() == (100, 90)


async def test_transactional_step_is_rolled_back_and_repeated(log, database):
    owner = create_coordinator(log, database)
    sagas, attempts = Sagas(owner), []

    @sagas.step(transactional=True, pivot=True, timeout=280)
    async def charge() -> None:
        attempts.append(None)
        await debit(*owner.participants)
        if len(attempts) == 1:
            await asyncio.Event().wait()

    @sagas.saga
    async def order() -> None:
        await charge()

    async with owner, create_coordinator(log, database) as operator:
        running = asyncio.create_task(order())
        transaction = await find_published(operator)
        async with waiting_client(database) as waiter, asyncio.timeout(BOUND):
            assert not (await abort(operator, transaction)).left
            await waiter
        await running
    assert (len(attempts), query(database, BALANCE)) == (2, [(80,)])


@pytest.mark.parametrize("is_frozen", [False, True])
async def test_mysql_branch_is_rolled_back(log, mysql_database, is_frozen):
    url = mysql_database.url
    async with create_coordinator(log, url) as operator, owner_process(log, url) as owner:
        transaction = await find_published(operator)
        if is_frozen:
            suspend_process(owner.pid)
        waiter = asyncio.create_task(asyncio.to_thread(mysql_database.query, DEBIT))
        await until(lambda: is_running(mysql_database, DEBIT))
        await abort_and_expect_free(operator, transaction, waiter)
    assert balance(mysql_database) == 90


async def test_frozen_owner_loses_its_session_and_lock(log, database):
    async with create_coordinator(log, database) as operator, owner_process(log, database) as owner:
        transaction = await find_published(operator)
        suspend_process(owner.pid)
        async with waiting_client(database) as waiter:
            await abort_and_expect_free(operator, transaction, waiter)
        resume([owner.pid])
        assert b"an operator has aborted it" in await owner.stdout.readline()
    assert query(database, BALANCE) == [(90,)]


async def test_owner_that_is_presumed_dead_stays_listed_until_its_abort(database, postgres_server):
    """The process that aborts has never seen the owner's heartbeat."""
    log = new_log(postgres_server)
    async with create_coordinator(log, database) as peer, owner_process(log, database) as owner:
        transaction = await find_published(peer)
        suspend_process(owner.pid)

        async def is_presumed_dead():
            return [view for view in (await take_snapshot(peer)).views if not view.owner_alive]

        (view,) = await until(is_presumed_dead)
        assert view.transaction == transaction and view.holders[0].session
        async with (
            create_coordinator(log, database) as operator,
            waiting_client(database) as waiter,
        ):
            await abort_and_expect_free(operator, transaction, waiter)
    assert query(database, BALANCE) == [(90,)]


async def test_command_frees_locks_of_the_only_process(tmp_path, database, postgres_server, capsys):
    """Nobody is running when the owner freezes, and an earlier command presumes it dead."""
    log = new_log(postgres_server)
    config = str(write_config(tmp_path, log, database))
    async with owner_process(log, database) as owner:
        async with create_coordinator(log, database) as observer:
            transaction = await find_published(observer)
        suspend_process(owner.pid)
        await run_in_thread("list", "--config", config)
        assert transaction in capsys.readouterr().out
        async with waiting_client(database) as waiter:
            command = "resolve", transaction, "abort", "--reason", "stuck", "--config", config
            aborting = asyncio.create_task(run_in_thread(*command))
            await asyncio.wait_for(waiter, BOUND)
            assert await aborting == 0
        async with create_coordinator(log, database) as other, other.lock(LOCK):
            pass


async def test_killed_owner_holds_nothing(log, database):
    async with create_coordinator(log, database) as operator, owner_process(log, database) as owner:
        transaction = await find_published(operator)
        async with waiting_client(database) as waiter:
            owner.kill()
            await abort_and_expect_free(operator, transaction, waiter)
    assert query(database, BALANCE) == [(90,)]


@pytest.mark.parametrize("is_log_shared", [False, True])
async def test_statement_of_killed_owner_is_ended(log, database, postgres_server, is_log_shared):
    """The server notices a lost client only after the statement. The operator starts later."""
    log = new_log(postgres_server) if is_log_shared else log
    async with (
        create_coordinator(log, database) as peer,
        owner_process(log, database, "SELECT pg_sleep(280)") as owner,
    ):
        transaction = await find_published(peer)
        owner.kill()
        await owner.wait()
        (view,) = (await take_snapshot(peer)).views
        assert not view.owner_alive and [bool(each.session) for each in view.holders] == [True]
    async with create_coordinator(log, database) as operator, waiting_client(database) as waiter:
        await abort_and_expect_free(operator, transaction, waiter)
    assert query(database, BALANCE) == [(90,)]


async def test_killed_owner_is_not_listed_where_its_database_is_missing(log, database):
    async with Coordinator(log, cluster="shop") as peer, owner_process(log, database) as owner:
        await find_published(peer)
        owner.kill()
        await owner.wait()
        assert (await take_snapshot(peer)).views == []


async def test_new_process_does_not_wait_for_a_sign_of_life(database, postgres_server, monkeypatch):
    log = new_log(postgres_server)
    async with create_coordinator(log, database) as peer, owner_process(log, database) as owner:
        transaction = await find_published(peer)
        suspend_process(owner.pid)
        async with (
            waiting_client(database) as waiter,
            create_coordinator(log, database) as operator,
        ):
            # The usual two seconds are too few to measure on a busy machine.
            members = operator._require_engine().members
            monkeypatch.setattr(members, "_remaining_join_wait", lambda: BOUND)
            await abort_and_expect_free(operator, transaction, waiter)


@asynccontextmanager
async def debiting(owner):
    """Hold a debit open, and commit it at the end of the block."""
    has_debited, proceed = asyncio.Event(), asyncio.Event()

    async def run():
        async with owner.transaction(timeout=280):
            await debit(*owner.participants)
            has_debited.set()
            await proceed.wait()

    task = asyncio.create_task(run())
    await has_debited.wait()
    try:
        yield
    finally:
        proceed.set()
        await task


async def test_delayed_termination_spares_the_next_transaction_of_the_session(
    log, database, postgres_server, unwatched
):
    holder = "SELECT pid FROM pg_stat_activity WHERE state = 'idle in transaction'"
    async with (
        Proxy(postgres_server.port) as proxy,
        create_coordinator(log, database) as owner,
        create_coordinator(log, proxy.url(database)) as operator,
    ):
        proxy.hold(b"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid")
        with pytest.raises(TransactionAborted):
            async with debiting(owner):
                aborting = asyncio.create_task(abort(operator, await find_published(operator)))
                await until(proxy.held.is_set)
                session = query(database, holder)
        async with debiting(owner):
            assert query(database, holder) == session
            proxy.deliver.set()
            assert not (await aborting).left
    assert query(database, BALANCE) == [(90,)]


async def test_session_without_published_start_is_ended_after_later_heartbeats(
    log, database, monkeypatch
):
    """An owner on 0.9.0 neither reads its abort nor publishes when its branch began."""
    monkeypatch.setattr(SlowTransactionWatch, "check", lambda self: None)
    async with create_coordinator(log, database) as owner:
        with pytest.raises(TransactionAborted):
            async with debiting(owner), waiting_client(database) as waiter:
                transaction = await find_published(owner, is_identified=False)
                await abort_and_expect_free(owner, transaction, waiter)
    assert query(database, BALANCE) == [(90,)]


async def test_missing_privilege_is_reported_with_the_session(log, database, unwatched):
    async with create_coordinator(log, database) as owner:
        with temporary_role(database) as url, pytest.raises(TransactionAborted):
            async with debiting(owner), create_coordinator(log, url) as operator:
                transaction = await find_published(operator)
                resolution = await abort(operator, transaction)
                (holder,) = resolution.holders
                assert f"session {holder.session} of accounts" in resolution.left
                assert "pg_signal_backend" in resolution.left
                detail = (await describe_transaction(operator, transaction)).detail
                assert detail.view.keeps_locks and resolution.left in detail.next.text


async def test_session_behind_pooler_is_reported_and_not_ended(log, database, unwatched):
    with Pgbouncer([database], {"pool_mode": "transaction"}) as pooler:
        async with create_coordinator(log, pooler.urls[0]) as owner:
            with pytest.raises(TransactionAborted):
                async with debiting(owner), waiting_client(database) as waiter:
                    resolution = await abort(owner, await find_published(owner))
                    assert "may not be free" in resolution.left
                    assert "a connection pooler hides" in resolution.left
                    assert not waiter.done()


async def test_outage_after_the_record_is_reported_with_the_abort(log, database, monkeypatch):
    async def fail(claim):
        raise LogUnavailable("the log is down")

    async with create_coordinator(log, database) as operator, owner_process(log, database):
        transaction = await find_published(operator)
        monkeypatch.setattr(operator._require_engine().log, "read_key", fail)
        resolution = await abort(operator, transaction)
    assert "abort is recorded" in resolution.summary
    assert resolution.left == "it is unknown whether its locks are free: the log is down"


async def test_abort_after_commit_changes_nothing(log, database):
    async with create_coordinator(log, database) as owner:
        async with debiting(owner):
            transaction = await find_published(owner)
        async with debiting(owner):
            with pytest.raises(ResolveRejected, match="is committed"):
                await abort(owner, transaction)
    assert query(database, BALANCE) == [(80,)]
