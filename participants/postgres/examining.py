"""The pre-commit check, which reads a branch's state and readies it for PREPARE or COMMIT.

If the database has foreign tables, the branch's locks are read too, because nothing else reveals
writes to other databases. Otherwise that query is skipped: it costs more than all the rest.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.postgres import statements, votes
from syncpoint.participants.postgres.connection import ServerConnection
from syncpoint.participants.postgres.leased import BranchContext
from syncpoint.participants.postgres.replies import DatabaseUnavailable, is_retryable
from syncpoint.participants.postgres.statements import PrecommitState


class PrecommitChecker:
    """Pre-commit checks for the branches of one participant.

    Nothing sent here can commit, so every failure is a definite no and raises `BranchRejected`.
    `identify` is `BranchCompleter.identify`.
    """

    def __init__(
        self, participant: str, identify: Callable[[ServerConnection], Awaitable[None]]
    ) -> None:
        self._name = participant
        self._identify = identify
        self._has_foreign_tables = False
        """True once a check has found foreign tables in the database."""

    async def check(
        self,
        session: ServerConnection,
        terms: BranchContext,
        login_role: bytes,
        *,
        is_called: bool,
        timeout: float,
        first: bytes = b"",
    ) -> PrecommitState:
        """Run the SQL `first`, then return the state of the session's open branch.

        Afterwards the login role is the current role, and the commit will wait for synchronous
        standbys. `timeout` limits deferred work such as constraint triggers, in seconds.
        """
        if first:
            await self._execute(session, first, timeout)
        seconds = max(terms.seconds_left, 1.0)
        with_locks = is_called or self._has_foreign_tables
        state = await self._query_state(session, with_locks=with_locks, seconds=seconds)
        if state.foreign_servers is None:
            self._has_foreign_tables = True
            state = await self._query_state(session, with_locks=True, seconds=seconds)
        if state.marker != str(terms.xid):
            raise votes.BranchRejected(votes.raw_commit_reason(self._name), votes.RAW_COMMIT)
        # Deferred constraints must fail here before foreign servers commit.
        if not state.login_role or state.has_foreign_writes:
            await self._execute(session, statements.CHECK_CONSTRAINTS + login_role, timeout)
        if not state.is_same_server:
            try:
                await self._identify(session)
            except (DatabaseUnavailable, ConfigurationError) as error:
                retryable = isinstance(error, DatabaseUnavailable)
                raise votes.BranchRejected(str(error), str(error), retryable=retryable) from error
        if not state.replicated:
            await session.execute(statements.REPLICATE)
        return state

    async def _execute(self, session: ServerConnection, statement: bytes, timeout: float) -> None:
        reply = await session.execute(statement, timeout)
        if not reply.succeeded:
            raise votes.BranchRejected(
                f"{self._name}: {reply}",
                retryable=not reply.connected or is_retryable(reply.sqlstate),
            )

    async def _query_state(
        self, session: ServerConnection, *, with_locks: bool, seconds: float
    ) -> PrecommitState:
        statement = statements.precommit_check(session.server_info, with_locks=with_locks)
        reply = await session.execute(statement, seconds)
        if not reply.succeeded:
            raise votes.BranchRejected(
                f"{self._name} was lost before it prepared: {reply}",
                retryable=not reply.connected or is_retryable(reply.sqlstate),
            )
        return PrecommitState.from_reply(reply)
