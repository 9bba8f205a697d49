"""Fast-path votes and commits whose responses are late or lost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace
from psycopg import AsyncConnection

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.model import FINISHED, Branch, VoteKind, Xid
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.participants.postgres.sql.statements import PostgresServerInfo
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank, is_statement_running
from tests.support.participants.postgres.branches import (
    BALANCE,
    UPDATE,
    no_response_timeouts,
    retry_until_completed,
    run_in_branch,
    set_deadline,
)
from tests.support.participants.postgres.fast_path import (
    assert_participant_idle,
    other_role,
    send_and_wait,
    vote_on_fast_path,
)
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until

__all__ = ["no_response_timeouts"]

pytestmark = pytest.mark.usefixtures("no_periodic_sweeps")

PREPARE = b"PREPARE TRANSACTION"
# A lock that the transaction asks for when it is prepared, as its deferred trigger does.
SLOW_PREPARE = """
CREATE OR REPLACE FUNCTION wait_at_prepare() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_advisory_xact_lock_shared(5); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER wait_at_prepare AFTER UPDATE ON account
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait_at_prepare();
"""
# Raises the SQLSTATE of a shutdown while the session stays alive.
FAILING = """
CREATE OR REPLACE FUNCTION pretend() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN RAISE EXCEPTION 'planted' USING ERRCODE = '57P01'; END $$;
CREATE CONSTRAINT TRIGGER pretend AFTER UPDATE ON account
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pretend();
"""
TWICE = "INSERT INTO entry (note) VALUES ('x'), ('x')"


@pytest.fixture
async def proxy(postgres_server: EmbeddedServer) -> AsyncIterator[Proxy]:
    async with Proxy(postgres_server.port) as proxy:
        yield proxy
        proxy.deliver.set()


@pytest.fixture
async def faults(postgres_server: EmbeddedServer) -> AsyncIterator[Proxy]:
    async with Proxy(postgres_server.port) as proxy:
        yield proxy


@pytest.fixture
async def participant(proxy: Proxy, database: str) -> AsyncIterator[PostgreSQL]:
    """A participant that connects through the proxy that delays requests."""
    participant = PostgreSQL("accounts", proxy.url(database), pool_size=3)
    await participant.open(binding())
    yield participant
    await participant.close()


@pytest.fixture
async def faulty(faults: Proxy, database: str) -> AsyncIterator[PostgreSQL]:
    participant = PostgreSQL("accounts", faults.url(database), pool_size=3)
    await participant.open(binding())
    yield participant
    await participant.close()


@pytest.fixture
def locked(database: str) -> Callable[[], psycopg.Connection[object]]:
    """Makes every PREPARE of the database wait until the returned connection is closed."""
    query(database, SLOW_PREPARE)

    def lock() -> psycopg.Connection[object]:
        connection: psycopg.Connection[object] = psycopg.connect(database, autocommit=True)
        connection.execute("SELECT pg_advisory_lock(5)")
        return connection

    return lock


def participant_pids(url: str) -> set[object]:
    """Return the backend pids of the participants' sessions in the database."""
    rows = query(
        url,
        "SELECT pid FROM pg_stat_activity WHERE application_name = 'syncpoint' "
        "AND datname = current_database()",
    )
    return {row[0] for row in rows}


async def until_idle(bank: Bank) -> None:
    await until(lambda: not bank.coordinator._require_engine().drivers)
    assert_participant_idle(bank.accounts)
    assert_participant_idle(bank.ledger)
    assert bank.nothing_is_prepared()


# The vote.


async def test_late_prepare_cannot_follow_rollback(
    participant: PostgreSQL, proxy: Proxy, database: str
) -> None:
    """The PREPARE is in transit during the rollback, which must terminate its session."""
    branch = await run_in_branch(participant, UPDATE)
    innocent = await run_in_branch(participant, GIVE)
    manager = participant._manager
    assert manager is not None
    doomed = manager.branches[branch.id]._libpq.session
    assert doomed is not None
    proxy.hold(PREPARE)
    voting = asyncio.create_task(vote_on_fast_path(participant, branch))
    await asyncio.wait_for(proxy.held.wait(), 10)
    with pytest.raises(DatabaseUnavailable, match="not prepared yet"):
        await participant.rollback(branch)
    assert isinstance(manager.in_doubt[branch.id], PostgresServerInfo)
    with pytest.raises(DatabaseUnavailable, match="lost while it prepared"):
        await voting  # the waiter learns that no response will come
    assert await retry_until_completed(lambda: participant.rollback(branch)) == FINISHED
    proxy.deliver.set()
    await asyncio.wait_for(proxy.delivered.wait(), 10)
    assert doomed.server_info.process_id not in participant_pids(database)
    assert gids(database) == [] and query(database, BALANCE) == [(100,)]
    vote = await vote_on_fast_path(participant, innocent)
    assert vote is not None and vote.kind is VoteKind.PREPARED, "its session was terminated too"
    assert await participant.rollback(Branch(innocent.xid, "accounts", vote.token)) == FINISHED
    assert_participant_idle(participant)


async def test_invisible_session_is_not_assumed_dead(proxy: Proxy, database: str) -> None:
    """The role that sessions switch to may not see when their login role's sessions started."""

    async def configure(connection: AsyncConnection[Any]) -> None:
        await connection.execute("SET ROLE tenant")

    with other_role(database) as url:
        participant = PostgreSQL("accounts", proxy.url(url), pool_size=2, configure=configure)
        await participant.open(binding())
        try:
            branch = await run_in_branch(participant, UPDATE)
            proxy.hold(PREPARE)
            voting = asyncio.create_task(vote_on_fast_path(participant, branch))
            await asyncio.wait_for(proxy.held.wait(), 10)
            for _ in range(3):
                with pytest.raises(DatabaseUnavailable, match="not prepared yet"):
                    await participant.rollback(branch)
            with pytest.raises(DatabaseUnavailable):
                await voting
            proxy.deliver.set()  # late, and the participant could not prevent it
            await until(lambda: gids(database) == [str(branch.xid)])
            query(database, f"ROLLBACK PREPARED '{branch.xid}'")  # these sessions may not
            assert await retry_until_completed(lambda: participant.rollback(branch)) == FINISHED
            assert_participant_idle(participant)
        finally:
            await participant.close()


async def test_in_doubt_session_is_not_reused(accounts: PostgreSQL, database: str) -> None:
    """The server reports a termination but keeps the session, so the rollback terminates it."""
    query(database, FAILING)
    assert accounts._manager is not None
    (before,) = accounts._manager.pool._idle
    branch = await run_in_branch(accounts, UPDATE)
    with pytest.raises(DatabaseUnavailable, match="lost while it prepared"):
        await vote_on_fast_path(accounts, branch)
    assert before not in accounts._manager.pool._idle and not before.is_connected
    assert await retry_until_completed(lambda: accounts.rollback(branch)) == FINISHED
    assert before.server_info.process_id not in participant_pids(database)
    assert_participant_idle(accounts)


async def test_lost_response_terminates_no_other_session(
    faulty: PostgreSQL, faults: Proxy, database: str
) -> None:
    first, second = await run_in_branch(faulty, UPDATE), await run_in_branch(faulty, GIVE)
    assert faulty._manager is not None
    other = faulty._manager.branches[second.id]._libpq.session
    assert other is not None
    faults.on(PREPARE, Fault.LOSE_ANSWER)
    with pytest.raises(DatabaseUnavailable, match="lost while it prepared"):
        await vote_on_fast_path(faulty, first)
    assert faults.fired and gids(database) == [str(first.xid)]
    assert await retry_until_completed(lambda: faulty.rollback(first)) == FINISHED
    assert gids(database) == [] and query(database, BALANCE) == [(100,)]
    assert other.server_info.process_id in participant_pids(database)
    assert await faulty.rollback(second) == FINISHED
    assert_participant_idle(faulty)


async def test_reused_pid_is_not_terminated(accounts: PostgreSQL) -> None:
    """Pids are reused: a backend with a different start time is a different session."""
    manager = accounts._manager
    assert manager is not None
    (session,) = manager.pool._idle
    server_info = session.server_info
    assert server_info.backend_start_us > 1_500_000_000_000_000
    branch = Branch(await _new_xid(accounts), "accounts")
    earlier = replace(server_info, backend_start_us=server_info.backend_start_us - 1)
    manager.in_doubt[branch.id] = earlier
    assert await accounts.rollback(branch) == FINISHED
    assert (await session.execute(b"SELECT 1")).succeeded


async def _new_xid(accounts: PostgreSQL) -> Xid:
    branch = await run_in_branch(accounts, "SELECT 1")
    await accounts.rollback(branch)
    return branch.xid


async def test_rollback_interrupts_running_prepare(
    database: str, second_database: str, locked: Callable[[], psycopg.Connection[object]]
) -> None:
    """The caller gets the other branch's no vote immediately, and no driver remains."""
    bank = Bank((database, second_database))
    lock = locked()
    async with bank.coordinator:
        with pytest.raises(TransactionAborted, match="duplicate key"):
            async with (
                asyncio.timeout(PATIENCE),
                bank.coordinator.transaction(timeout=2 * PATIENCE),
            ):
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(TWICE)
        await until_idle(bank)
        assert not is_statement_running(database, "PREPARE")
        lock.close()
        assert bank.balances() == (100, 100)
        with clock_held():  # closing must not wait for `drain_timeout`
            await bank.coordinator.close()


async def test_prepare_response_during_rollback_is_rolled_back(
    database: str, second_database: str, locked: Callable[[], psycopg.Connection[object]]
) -> None:
    """The branch is prepared after all, and rolled back."""
    bank = Bank((database, second_database))
    lock = locked()
    async with bank.coordinator:
        releasing = asyncio.create_task(_close_when_running(database, lock))
        with pytest.raises(TransactionAborted, match="duplicate key"):
            async with bank.coordinator.transaction(timeout=20):
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(TWICE)
        await releasing
        await until_idle(bank)
        assert bank.balances() == (100, 100)


async def _close_when_running(url: str, lock: psycopg.Connection[object]) -> None:
    await until(lambda: is_statement_running(url, "PREPARE"))
    lock.close()


@pytest.mark.usefixtures("no_response_timeouts")
async def test_deadline_aborts_prepare_in_black_hole(
    database: str, second_database: str, faults: Proxy
) -> None:
    bank = Bank((database, second_database), (faults.url(database), second_database))
    async with bank.coordinator:
        faults.on(PREPARE, Fault.BLACK_HOLE)
        started = time.monotonic()
        with (
            clock_held(until=lambda: faults.fired),
            pytest.raises(TransactionAborted, match="deadline of 1 s") as aborted,
        ):
            # timing: the clock is held until PREPARE is sent
            async with bank.coordinator.transaction(timeout=1):
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(GIVE)
        assert time.monotonic() - started > 0.9 and aborted.value.retryable
        await until_idle(bank)
        assert bank.balances() == (100, 100)


async def test_response_timeout_fails_prepare_in_black_hole(
    faulty: PostgreSQL, faults: Proxy, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint.participants.postgres.twophase.branch.RESPONSE_TIMEOUT", 0.2)
    branch = await run_in_branch(faulty, UPDATE)
    set_deadline(faulty, branch, -1)
    faults.on(PREPARE, Fault.BLACK_HOLE)
    with pytest.raises(DatabaseUnavailable, match=r"no answer within 0\.2 s"):
        await vote_on_fast_path(faulty, branch)
    assert await retry_until_completed(lambda: faulty.rollback(branch)) == FINISHED
    assert gids(database) == []
    assert_participant_idle(faulty)


async def test_cancellation_during_prepare_leaves_nothing(
    database: str, second_database: str, locked: Callable[[], psycopg.Connection[object]]
) -> None:
    bank = Bank((database, second_database))
    lock = locked()
    async with bank.coordinator:

        async def transfer() -> None:
            async with bank.coordinator.transaction(timeout=20):
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(GIVE)

        caller = asyncio.create_task(transfer())
        await until(lambda: is_statement_running(database, "PREPARE"))
        caller.cancel()
        with pytest.raises(asyncio.CancelledError):
            await caller
        await until_idle(bank)
        lock.close()
    assert bank.balances() == (100, 100)


# The commit.


async def test_commit_survives_server_crash_after_vote(
    accounts: PostgreSQL, database: str, postgres_server: EmbeddedServer
) -> None:
    branch = await run_in_branch(accounts, UPDATE)
    vote = await vote_on_fast_path(accounts, branch)
    assert vote is not None
    await asyncio.to_thread(postgres_server.kill)
    branch = Branch(branch.xid, "accounts", vote.token)
    send = accounts.commit_at_once(branch)
    assert send is not None and await send_and_wait(send) is None
    await asyncio.to_thread(postgres_server.start)
    assert await retry_until_completed(lambda: accounts.commit(branch)) == FINISHED
    assert gids(database) == [] and query(database, BALANCE) == [(99,)]
    assert_participant_idle(accounts)


@pytest.mark.usefixtures("no_response_timeouts")
async def test_commit_in_black_hole_returns_at_deadline(
    database: str, second_database: str, faults: Proxy
) -> None:
    """The decision is recorded, so the caller sees a commit."""
    bank = Bank((database, second_database), (faults.url(database), second_database))
    async with bank.coordinator:
        faults.on(b"COMMIT PREPARED", Fault.BLACK_HOLE)
        started = time.monotonic()
        with clock_held(until=lambda: faults.fired):
            # timing: the clock is held until COMMIT PREPARED is sent
            async with bank.coordinator.transaction(timeout=0.5):
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(GIVE)
        assert faults.fired and time.monotonic() - started > 0.45
        faults.heal()
        await until_idle(bank)
    assert bank.balances() == (99, 101)


async def test_close_interrupts_in_flight_commit(
    faulty: PostgreSQL, faults: Proxy, database: str
) -> None:
    branch = await run_in_branch(faulty, UPDATE)
    vote = await vote_on_fast_path(faulty, branch)
    manager = faulty._manager
    assert vote is not None and manager is not None
    faults.on(b"COMMIT PREPARED", Fault.BLACK_HOLE)
    branch = Branch(branch.xid, "accounts", vote.token)
    send = faulty.commit_at_once(branch)
    assert send is not None
    completion = asyncio.create_task(send_and_wait(send))
    await until(lambda: faults.fired)
    (in_flight,) = manager.completer._in_flight
    await faulty.close()
    assert in_flight.pgconn.status == psycopg.pq.ConnStatus.BAD
    async with asyncio.timeout(5):
        assert await completion is None  # the regular path must resolve it later
    assert gids(database) == [str(branch.xid)]
    await faulty.open(manager.binding)
    assert await retry_until_completed(lambda: faulty.commit(branch)) == FINISHED


async def test_lost_commit_is_retried(database: str, second_database: str, faults: Proxy) -> None:
    bank = Bank((database, second_database), (faults.url(database), second_database))
    async with bank.coordinator:
        for fault in (Fault.LOSE_ANSWER, Fault.LOSE_REQUEST):
            faults.on(b"COMMIT PREPARED", fault)
            async with bank.coordinator.transaction(timeout=20):
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(GIVE)
            await until_idle(bank)
        assert faults.fired == [Fault.LOSE_ANSWER, Fault.LOSE_REQUEST]
    assert bank.balances() == (98, 102)
