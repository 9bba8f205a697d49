"""Create and complete branches on a real database, as the engine does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pytest
from msgspec.structs import force_setattr

from syncpoint.coordinator.model import Branch, BranchOutcome, Vote
from syncpoint.participants.conformance import TrialTransaction, trial
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.servers.postgres import query, reload_configuration
from tests.support.waiting import until

UPDATE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"
BALANCE = "SELECT balance FROM account WHERE id = 'alice'"


@asynccontextmanager
async def open_branch(
    participant: PostgreSQL,
) -> AsyncIterator[tuple[TrialTransaction, psycopg.AsyncConnection[Any]]]:
    """Yield a transaction and its connection."""
    manager = participant._manager
    assert manager is not None
    async with trial(manager.binding) as transaction:
        yield transaction, await participant.connection()


async def run_in_branch(participant: PostgreSQL, *statements: str) -> Branch:
    """Run statements in a new branch, and return it unprepared."""
    async with open_branch(participant) as (transaction, connection):
        for statement in statements or (UPDATE,):
            await connection.execute(statement.encode())
    return transaction.branch


async def vote_after(participant: PostgreSQL, *statements: str) -> tuple[Branch, Vote]:
    """Run statements in a new branch, and prepare it."""
    branch = await run_in_branch(participant, *statements)
    vote = await participant.prepare(branch.xid)
    return Branch(branch.xid, participant.name, vote.token), vote


async def retry_until_completed(end: Callable[[], Awaitable[BranchOutcome]]) -> BranchOutcome:
    """Retry `end` while the database is unavailable, as the engine does."""

    async def attempt() -> list[BranchOutcome]:
        try:
            return [await end()]
        except DatabaseUnavailable:
            return []

    outcome: BranchOutcome = (await until(attempt))[0]
    return outcome


def set_deadline(participant: PostgreSQL, branch: Branch, seconds: float) -> float:
    """Move the deadline of an open branch to `seconds` from now, and return it."""
    assert participant._manager is not None
    deadline = asyncio.get_running_loop().time() + seconds
    force_setattr(participant._manager.branches[branch.id]._context, "deadline", deadline)
    return deadline


@asynccontextmanager
async def missing_standby(url: str) -> AsyncIterator[None]:
    """While the block runs, every commit in the server waits for a standby that does not exist."""
    query(url, "ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
    try:
        reload_configuration(url)
        await _until_commits_wait(url)
        yield
    finally:
        query(url, "ALTER SYSTEM RESET synchronous_standby_names")
        reload_configuration(url)


async def _until_commits_wait(url: str) -> None:
    """Commit repeatedly until a commit waits, because a reload takes effect asynchronously."""
    commit_something = "SELECT pg_logical_emit_message(true, 'syncpoint', 'something')"
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as session:
        pid = session.info.backend_pid

        async def commit_waits() -> bool:
            commit = asyncio.create_task(session.execute(commit_something))
            await until(lambda: commit.done() or pid in sessions_waiting_for_standby(url))
            waits = not commit.done()
            if waits:
                await session.cancel_safe()
            await commit
            return waits

        await until(commit_waits)


def sessions_waiting_for_standby(url: str) -> list[int]:
    """Return the pids of this database's sessions that wait for a standby."""
    rows = query(
        url,
        "SELECT pid FROM pg_stat_activity "
        "WHERE wait_event = 'SyncRep' AND datname = current_database()",
    )
    return [int(str(row[0])) for row in rows]


async def interrupt_standby_wait(url: str, how: str = "pg_cancel_backend") -> None:
    """Wait until sessions wait for a standby, then signal them with the SQL function `how`."""
    await until(lambda: sessions_waiting_for_standby(url))
    for process in sessions_waiting_for_standby(url):
        query(url, f"SELECT {how}({process})")


@pytest.fixture
def no_response_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a call hang if it waits for a lost response, or for a lost cancel request."""
    for name in (
        "twophase.branch.RESPONSE_TIMEOUT",
        "twophase.completion.RESPONSE_TIMEOUT",
        "managed.async_connection.CANCEL_TIMEOUT",
    ):
        monkeypatch.setattr(f"syncpoint.participants.postgres.{name}", 3600.0)
