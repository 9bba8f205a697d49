"""A primary with a standby that is lost or promoted while a branch is in doubt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from syncpoint import HeuristicOutcome, Status, TransactionAborted
from syncpoint.coordinator.model import BranchOutcomeKind, Outcome
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.participants.postgres.branches import (
    interrupt_standby_wait,
    sessions_waiting_for_standby,
)
from tests.support.participants.postgres.confirmations import confirming
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import (
    DATABASE,
    clean_database,
    gids,
    query,
    set_synchronous_standby,
)
from tests.support.servers.replicas import STANDBY, Standby, once_at_failpoint
from tests.support.waiting import until


class Pair:
    """A primary and its standby, and a bank whose `accounts` are wherever the primary is."""

    def __init__(self, primary: EmbeddedServer, standby: Standby, bank: DurableBank) -> None:
        self.primary = primary
        self.standby = standby
        self.bank = bank
        self.on_primary = primary.url(DATABASE)
        self.on_standby = standby.url(DATABASE)

    async def transfer_while(self, act: Callable[[], None]) -> None:
        """A transfer during which something happens between the decision and the commits."""
        with once_at_failpoint("commit:before", act) as reached:
            await self.bank.transfer()
        assert reached


@pytest.fixture
async def pair(tmp_path: Path, database: str) -> AsyncIterator[Pair]:
    """A primary with an asynchronous standby, and an open coordinator."""
    with PrivateServer() as primary:
        clean_database(primary)
        with Standby(primary) as standby:
            await until(standby.follows)
            bank = DurableBank(tmp_path, standby.url_of_either(DATABASE), database)
            async with bank.coordinator:
                yield Pair(primary, standby, bank)


@asynccontextmanager
async def synchronous(pair: Pair) -> AsyncIterator[Pair]:
    set_synchronous_standby(pair.on_primary, STANDBY)
    state = f"SELECT sync_state FROM pg_stat_replication WHERE application_name = '{STANDBY}'"
    await until(lambda: query(pair.on_primary, state) == [("sync",)])
    yield pair


async def test_sync_standby_down_at_prepare_aborts(pair: Pair) -> None:
    async with synchronous(pair):
        await asyncio.to_thread(pair.standby.stop)
        transfer = asyncio.create_task(pair.bank.transfer())

        def cancel_waits() -> bool:  # PREPARE waits, and then ROLLBACK PREPARED
            for process in sessions_waiting_for_standby(pair.on_primary):
                query(pair.on_primary, f"SELECT pg_cancel_backend({process})")
            return transfer.done()

        await until(cancel_waits)
        with pytest.raises(TransactionAborted, match="no synchronous standby") as raised:
            await transfer
        assert raised.value.retryable
        assert pair.bank.balances() == (100, 100) and pair.bank.in_doubt() == []
        await asyncio.to_thread(pair.standby.start)
        await pair.bank.transfer()
    assert pair.bank.balances() == (70, 130)


async def test_sync_standby_down_at_commit_keeps_decision(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    """It is committed on the primary only; the standby, promoted, has it prepared still."""
    async with synchronous(pair):
        stopped: list[bool] = []

        def stop() -> None:
            pair.standby.stop()
            stopped.append(True)

        transfer = asyncio.create_task(pair.transfer_while(stop))
        await until(lambda: stopped)  # from now on it is COMMIT PREPARED that waits
        await interrupt_standby_wait(pair.on_primary)
        await until(lambda: transfer.done() or confirming(pair.on_primary))
        assert not transfer.done()
        assert "no synchronous standby has confirmed it" in caplog.text
        assert query(pair.on_primary, "SELECT balance FROM account WHERE id = 'alice'") == [(70,)]
        await asyncio.to_thread(pair.standby.replace_origin)
        await transfer
        await until(lambda: gids(pair.on_standby) == [])
    assert pair.bank.balances() == (70, 130)
    assert await pair.bank.incidents() == []


async def test_sync_standby_promoted_in_doubt_commits(pair: Pair) -> None:
    async with synchronous(pair):
        await pair.transfer_while(pair.standby.replace_origin)
    assert query(pair.on_standby, "SELECT pg_is_in_recovery()") == [(False,)]
    assert pair.bank.balances() == (70, 130) and pair.bank.in_doubt() == []
    assert await pair.bank.incidents() == []


async def test_async_standby_promoted_in_doubt_may_lose_branch(pair: Pair) -> None:
    """The acknowledged PREPARE is lost. The caller and the log both receive the evidence."""
    await pair.standby.catch_up()
    await asyncio.to_thread(pair.standby.stop)
    with pytest.raises(HeuristicOutcome, match="accounts: heuristic hazard") as raised:
        await pair.transfer_while(pair.standby.replace_origin)
    error = raised.value
    assert error.outcome is Outcome.COMMITTED
    ((branch, outcome),) = error.endings
    assert branch.participant == "accounts" and outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert "pg_xact_status" in outcome.evidence and "timeline 1 to 2" in outcome.evidence
    assert pair.bank.balances() == (100, 130)
    (incident,) = await pair.bank.incidents()
    assert (incident.gid, incident.evidence) == (str(branch.xid), outcome.evidence)
    assert await pair.bank.coordinator.status(error.transaction_id) is Status.COMMITTED


async def test_async_standby_promoted_after_commit_commits_again(pair: Pair) -> None:
    """The acknowledged COMMIT PREPARED is lost, and is repeated as long as its record exists."""
    with ThreadPoolExecutor(1) as thread:

        def stop_up_to_date() -> None:
            thread.submit(asyncio.run, pair.standby.catch_up()).result()
            pair.standby.stop()

        await pair.transfer_while(stop_up_to_date)
    assert pair.bank.balances() == (70, 130)
    await asyncio.to_thread(pair.standby.replace_origin)
    await until(lambda: pair.bank.balances() == (70, 130) and not pair.bank.in_doubt())
    assert await pair.bank.incidents() == []


async def test_manual_rollback_of_committed_branch_is_reported(
    tmp_path: Path, database: str, second_database: str
) -> None:
    bank = DurableBank(tmp_path, database, second_database)

    def roll_back_by_hand() -> None:
        (gid,) = gids(database)
        query(database, f"ROLLBACK PREPARED '{gid}'")

    async with bank.coordinator:
        with (
            once_at_failpoint("commit:before", roll_back_by_hand),
            pytest.raises(HeuristicOutcome, match="heuristic rollback") as raised,
        ):
            await bank.transfer()
        ((branch, outcome),) = raised.value.endings
        assert branch.participant == "accounts" and "is aborted" in outcome.evidence
        (incident,) = await bank.incidents()
        assert incident.kind is BranchOutcomeKind.HEURISTIC_ROLLBACK
        assert incident.gid == str(branch.xid)
    assert bank.balances() == (100, 130)
