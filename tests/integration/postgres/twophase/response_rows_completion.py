"""Response table rows for COMMIT PREPARED and ROLLBACK PREPARED.

Not covered, since a single machine cannot produce them on purpose: 53100 and 58030, and 40001,
40P01 and 55P03 (these statements run no user code). They and the unexpected tag ROLLBACK are tested
with synthetic replies next to the planted classifier bugs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import psycopg
import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcome, BranchOutcomeKind, VoteKind
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.participants.postgres.branches import (
    UPDATE,
    interrupt_standby_wait,
    missing_standby,
    retry_until_completed,
    sessions_waiting_for_standby,
    vote_after,
)
from tests.support.participants.postgres.branches import run_in_branch as begun
from tests.support.participants.postgres.confirmations import confirming
from tests.support.participants.postgres.reply_harness import ReplyHarness, ReplyTable
from tests.support.servers.postgres import query
from tests.support.waiting import until

FINISH = ReplyTable()

Finish = Callable[[ReplyHarness, str], Awaitable[None]]


def for_commit_and_rollback(name: str) -> Callable[[Finish], Finish]:
    """Register a row for both COMMIT PREPARED and ROLLBACK PREPARED."""

    def add(row: Finish) -> Finish:
        for command in ("COMMIT", "ROLLBACK"):

            @FINISH.row(f"{command}: {name}")
            async def run_row(harness: ReplyHarness, command: str = command) -> None:
                await row(harness, command)
                assert harness.balance() == (99 if command == "COMMIT" else 100)

        return row

    return add


@asynccontextmanager
async def prepared(
    harness: ReplyHarness, url: str = ""
) -> AsyncIterator[tuple[PostgreSQL, Branch]]:
    """A participant with a branch that it has prepared."""
    async with harness.participant(url) as participant:
        branch, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.PREPARED, vote
        yield participant, branch


def end(participant: PostgreSQL, branch: Branch, command: str) -> Awaitable[BranchOutcome]:
    return participant.commit(branch) if command == "COMMIT" else participant.rollback(branch)


async def assert_finishes(participant: PostgreSQL, branch: Branch, command: str) -> None:
    assert await retry_until_completed(lambda: end(participant, branch, command)) == FINISHED


@for_commit_and_rollback("success tag: done")
async def success(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):
        assert await end(participant, branch, command) == FINISHED
        assert not harness.is_prepared(branch)


@FINISH.row("COMMIT: success tag with warning 01000: done once replication is confirmed")
async def warning_at_commit(harness: ReplyHarness) -> None:
    async with prepared(harness) as (participant, branch):
        async with missing_standby(harness.url):
            outcome = asyncio.ensure_future(participant.commit(branch))
            await interrupt_standby_wait(harness.url)
            await until(lambda: outcome.done() or confirming(harness.url))
            assert not outcome.done() and harness.balance() == 99
        assert await outcome == FINISHED


@FINISH.row("ROLLBACK: success tag with warning 01000: done")
async def warning_at_rollback(harness: ReplyHarness) -> None:
    async with prepared(harness) as (participant, branch):
        async with missing_standby(harness.url):
            outcome = asyncio.ensure_future(participant.rollback(branch))
            await interrupt_standby_wait(harness.url)
            assert await outcome == FINISHED
        assert not harness.is_prepared(branch)


# 42704: the branch does not exist.


def missing_branch(command: str, by_hand: str, kind: BranchOutcomeKind, part: str) -> None:
    status = "committed" if by_hand == "COMMIT" else "aborted"

    @FINISH.row(f"{command}: 42704, pg_xact_status {status}: {kind}")
    async def row(harness: ReplyHarness) -> None:
        async with prepared(harness) as (participant, branch):
            query(harness.url, f"{by_hand} PREPARED '{branch.xid}'")
            outcome = await end(participant, branch, command)
            assert outcome.kind is kind and part in outcome.evidence, outcome
            assert await end(participant, branch, command) == outcome


missing_branch("COMMIT", "COMMIT", BranchOutcomeKind.FINISHED, "")
missing_branch("COMMIT", "ROLLBACK", BranchOutcomeKind.HEURISTIC_ROLLBACK, "aborted")
missing_branch("ROLLBACK", "COMMIT", BranchOutcomeKind.HEURISTIC_COMMIT, "committed")
missing_branch("ROLLBACK", "ROLLBACK", BranchOutcomeKind.FINISHED, "")


@FINISH.row("COMMIT: 42704, null, in the future, no number, or another timeline: hazard")
async def gone_and_unknown(harness: ReplyHarness) -> None:
    async with prepared(harness) as (participant, branch):
        token = PostgresBranchToken.decode(branch.token)
        assert token is not None
        assert await participant.commit(branch) == FINISHED
        forgotten = PostgresBranchToken(3, token.system_identifier, token.timeline)
        ((status,),) = query(harness.url, "SELECT pg_xact_status('3')")
        assert status is None
        future = PostgresBranchToken(
            token.xid8 + 1_000_000, token.system_identifier, token.timeline
        )
        promoted = PostgresBranchToken(token.xid8, token.system_identifier, token.timeline + 1)
        for bad in (forgotten.encode(), future.encode(), promoted.encode(), b""):
            outcome = await participant.commit(Branch(branch.xid, "accounts", bad))
            assert outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD and outcome.evidence, outcome


@FINISH.row("ROLLBACK: 42704, null or no number: done")
async def rolled_back_and_unknown(harness: ReplyHarness) -> None:
    async with prepared(harness) as (participant, branch):
        token = PostgresBranchToken.decode(branch.token)
        assert token is not None
        assert await participant.rollback(branch) == FINISHED
        forgotten = PostgresBranchToken(3, token.system_identifier, token.timeline)
        for bad_token in (forgotten.encode(), b""):
            assert await participant.rollback(Branch(branch.xid, "accounts", bad_token)) == FINISHED


def in_progress(command: str) -> None:
    @FINISH.row(f"{command}: 42704, in progress: not ended yet")
    async def row(harness: ReplyHarness) -> None:
        async with harness.participant() as participant:
            branch = await begun(participant)
            # The open branch is gone, so the participant searches the prepared ones.
            assert await participant.rollback(branch) == FINISHED
            session = psycopg.connect(harness.url)
            try:
                current = session.execute(
                    "SELECT pg_current_xact_id(), system_identifier FROM pg_control_system()"
                ).fetchone()
                assert current is not None
                late = Branch(
                    branch.xid,
                    "accounts",
                    PostgresBranchToken(int(current[0]), current[1], 1).encode(),
                )
                with pytest.raises(DatabaseUnavailable):
                    await end(participant, late, command)
                if command == "ROLLBACK":  # the session was terminated, so no PREPARE can follow
                    await assert_finishes(participant, late, command)
                    with pytest.raises(psycopg.OperationalError):
                        session.execute("SELECT 1")
            finally:
                session.close()


in_progress("COMMIT")
in_progress("ROLLBACK")


# Transient errors.


@for_commit_and_rollback("55000 busy with another session: again soon")
async def busy(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):
        async with missing_standby(harness.url), harness.session() as session:
            finish = f"{command} PREPARED '{branch.xid}'"
            other = asyncio.create_task(session.execute(finish.encode()))
            await until(lambda: sessions_waiting_for_standby(harness.url))
            try:
                with pytest.raises(DatabaseUnavailable, match="55000"):
                    await end(participant, branch, command)
            finally:
                await interrupt_standby_wait(harness.url)
                await other
        await assert_finishes(participant, branch, command)


@for_commit_and_rollback("42704 in five of six sessions that end it at once: done in all")
async def six_at_once(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):

        def attempt() -> Awaitable[BranchOutcome]:
            return retry_until_completed(lambda: end(participant, branch, command))

        outcomes = await asyncio.gather(*(attempt() for _ in range(6)))
        assert outcomes == [FINISHED] * 6


@for_commit_and_rollback("53300 no connection left: again, for ever")
async def no_connection(harness: ReplyHarness, command: str) -> None:
    with harness.role() as url:
        async with prepared(harness, url) as (participant, branch):
            query(harness.url, "ALTER ROLE app CONNECTION LIMIT 0")
            await lose_sessions(harness, participant, branch, command)
            with pytest.raises(DatabaseUnavailable, match="too many connections"):
                await end(participant, branch, command)
            query(harness.url, "ALTER ROLE app CONNECTION LIMIT -1")
            await assert_finishes(participant, branch, command)


async def lose_sessions(
    harness: ReplyHarness, participant: PostgreSQL, branch: Branch, command: str
) -> None:
    """The next attempt finds its pooled session dead (57P01, 08xxx); then new ones are opened."""
    await harness.end_sessions()
    with pytest.raises(DatabaseUnavailable):
        await end(participant, branch, command)


@for_commit_and_rollback("57P01 during it, and the answer lost: again soon, and then it is done")
async def terminated(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):
        async with missing_standby(harness.url):
            outcome = asyncio.ensure_future(end(participant, branch, command))
            await interrupt_standby_wait(harness.url, "pg_terminate_backend")
            with pytest.raises(DatabaseUnavailable):
                await outcome
        assert not harness.is_prepared(branch)
        await assert_finishes(participant, branch, command)


@for_commit_and_rollback("57P03 and 08xxx, the server shuts down and is gone: again soon")
async def shut_down(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):
        await lose_sessions(harness, participant, branch, command)
        async with (
            harness.session()
        ):  # a smart shutdown waits for this session and rejects new ones
            stopping = asyncio.create_task(asyncio.to_thread(harness.server.stop, "smart"))
            await until(lambda: is_shutting_down(harness.url))
            with pytest.raises(DatabaseUnavailable, match="shutting down"):
                await end(participant, branch, command)
        await stopping
        with pytest.raises(DatabaseUnavailable, match="cannot be reached"):
            await end(participant, branch, command)
        await asyncio.to_thread(harness.server.start)
        assert harness.is_prepared(branch)
        await assert_finishes(participant, branch, command)


def is_shutting_down(url: str) -> bool:
    try:
        query(url, "SELECT 1")
    except psycopg.OperationalError as error:
        return "shutting down" in str(error)
    return False


# Errors that need an operator.


@for_commit_and_rollback("42501 not the owner: slowly, and the fix is named")
async def not_the_owner(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):
        with harness.role() as url:
            async with harness.participant(url) as other_role:
                with pytest.raises(ConfigurationError, match=r"42501.*the user who prepared it"):
                    await end(other_role, branch, command)
        await assert_finishes(participant, branch, command)


@for_commit_and_rollback("0A000 wrong database: slowly, and the fix is named")
async def wrong_database(harness: ReplyHarness, command: str) -> None:
    async with prepared(harness) as (participant, branch):
        async with harness.participant(harness.server.url()) as elsewhere:
            with pytest.raises(ConfigurationError, match=r"0A000.*branch's own database"):
                await end(elsewhere, branch, command)
        await assert_finishes(participant, branch, command)


def rejected_login(code: str, change: str, back: str, part: str) -> None:
    @for_commit_and_rollback(f"{code} {part}: slowly, and the fix is named")
    async def row(harness: ReplyHarness, command: str) -> None:
        with harness.role() as url:
            async with prepared(harness, url) as (participant, branch):
                query(harness.url, f"ALTER ROLE app {change}")
                await lose_sessions(harness, participant, branch, command)
                with pytest.raises(ConfigurationError, match=f"{part}.*Fix the role"):
                    await end(participant, branch, command)
                query(harness.url, f"ALTER ROLE app {back}")
                await assert_finishes(participant, branch, command)


rejected_login("28P01", "PASSWORD 'other'", "PASSWORD 'app'", "password authentication failed")
rejected_login("28000", "NOLOGIN", "LOGIN", "not permitted to log in")


@for_commit_and_rollback("3D000 no such database: slowly, and the fix is named")
async def no_such_database(harness: ReplyHarness, command: str) -> None:
    """A database with a branch in it cannot be dropped: the url leads to another one."""
    gone = harness.server.create_database("gone")
    async with prepared(harness) as (participant, branch):
        elsewhere = PostgreSQL("accounts", gone)
        await elsewhere.open(binding())
        query(harness.url, "DROP DATABASE gone WITH (FORCE)")
        try:
            with pytest.raises(DatabaseUnavailable):
                await end(elsewhere, branch, command)
            with pytest.raises(ConfigurationError, match=r'"gone" does not exist.*Fix'):
                await end(elsewhere, branch, command)
        finally:
            await elsewhere.close()
        await assert_finishes(participant, branch, command)
