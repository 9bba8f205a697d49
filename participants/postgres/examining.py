"""The pre-commit check, which reads a branch's state and readies it for PREPARE or COMMIT.

If the database has foreign tables, the branch's locks are read too, because nothing else reveals
writes to other databases. Otherwise that query is skipped: it costs more than all the rest.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.postgres import statements, votes
from syncpoint.participants.postgres.connection import ServerConnection
from syncpoint.participants.postgres.leased import Terms
from syncpoint.participants.postgres.replies import DatabaseUnavailable, is_retryable
from syncpoint.participants.postgres.statements import Examination


class Examiner:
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

    async def examine(
        self,
        session: ServerConnection,
        terms: Terms,
        login_role: bytes,
        *,
        is_called: bool,
        patience: float,
        first: bytes = b"",
    ) -> Examination:
        """Run the SQL `first`, then return the state of the session's open branch.

        Afterwards the login role is the current role, and the commit will wait for synchronous
        standbys. `timeout` limits deferred work such as constraint triggers, in seconds.
        """
        if first:
            await self._do(session, first, patience)
        seconds = max(terms.seconds_left, 1.0)
        with_locks = is_called or self._has_foreign_tables
        state = await self._look(session, closely=with_locks, seconds=seconds)
        if state.foreign_servers is None:
            self._has_foreign_tables = True
            state = await self._look(session, closely=True, seconds=seconds)
        if state.marker != str(terms.xid):
            raise votes.Refused(votes.raw_commit(self._name), votes.RAW_COMMIT)
        # Deferred constraints must fail here before foreign servers commit.
        if not state.login_role or state.writes_elsewhere:
            await self._do(session, statements.SETTLE + login_role, patience)
        if not state.is_same_server:
            try:
                await self._identify(session)
            except (DatabaseUnavailable, ConfigurationError) as error:
                retryable = isinstance(error, DatabaseUnavailable)
                raise votes.Refused(str(error), str(error), retryable=retryable) from error
        if not state.replicated:
            await session.ask(statements.REPLICATE)
        return state

    async def _do(self, session: ServerConnection, statement: bytes, timeout: float) -> None:
        reply = await session.ask(statement, timeout)
        if not reply.succeeded:
            raise votes.Refused(
                f"{self._name}: {reply}",
                retryable=not reply.connected or is_retryable(reply.sqlstate),
            )

    async def _look(
        self, session: ServerConnection, *, closely: bool, seconds: float
    ) -> Examination:
        statement = statements.examine(session.greeting, closely=closely)
        reply = await session.ask(statement, seconds)
        if not reply.succeeded:
            raise votes.Refused(
                f"{self._name} was lost before it prepared: {reply}",
                retryable=not reply.connected or is_retryable(reply.sqlstate),
            )
        return Examination.read(reply)
