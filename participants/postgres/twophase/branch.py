"""One open branch of a global transaction, up to its vote or completion.

`begin` is called once, and usually leaves BEGIN to the connection's first exchange. It is followed
by `prepare` (and then perhaps `commit` or `roll_back`), by `commit_one_phase`, or by `roll_back`.
The first of these invalidates the user's connection permanently. In every case the session either
returns to its owner clean or is closed.

BEGIN sets a canary in the transaction, and the check before the vote reads it back, which reveals a
commit by the user's code. A known writer is checked and prepared in one exchange; if its canary is
gone it votes no, and its rollback removes what was prepared. If that response is lost, so is the
xid: the session is terminated first, and only then is ROLLBACK PREPARED conclusive. So the check is
a separate exchange behind a pooler, and if the role cannot see when a session began.

A rollback briefly waits for a PREPARE in progress before it cancels it, because cancelling costs
the connection, which may be the user's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from weakref import ref

from syncpoint.coordinator.errors import ProtocolError, TransactionAborted, TransactionError
from syncpoint.coordinator.model import (
    FINISHED,
    BranchOutcome,
    DecisionWrite,
    LogLocation,
    Verdict,
    Vote,
    VoteKind,
)
from syncpoint.coordinator.participant import CommitInDoubt, SendRequest
from syncpoint.coordinator.runtime.scheduling import Mutex, get_deadline_timer
from syncpoint.coordinator.transaction.stale_reads import ANY_TABLE, NEW_ROWS, CallTables
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...orm.writing_functions import find_writers
from ..connection.driver_session import AnySession, CommitGuard, DriverSession
from ..connection.server_connection import RESPONSE_TIMEOUT, ServerConnection
from ..managed.base import BranchContext
from ..managed.external import AnyManagedConnection
from ..sql import statements, table_locks, time_limits, unpreparable
from ..sql.responses import (
    DatabaseUnavailable,
    PostgresReply,
    ResponseClass,
    classify_commit,
    classify_prepare,
    is_deferred_rejection,
    is_foreign_rejection,
)
from ..sql.statements import InDoubtPrepare, PostgresServerInfo, PrecommitState, VolatileXid
from . import unprepared, votes
from .completion import PostgresBranchCompleter, confirm_commit, has_committed, resolve_lost_commit
from .connections import BranchConnection, DriverConnection, LibpqConnection, SessionOwner
from .slots import PreparedSlots
from .votes import PrecommitChecker

POOLER_WAIT_SECONDS = 1.0
STILL_OPEN = Vote(VoteKind.READY, reason="its branch must be prepared first")
"""The result of a commit that could not record the decision, and has left the branch intact."""
EXTENSION_DELAY = 0.5
"""Seconds after the deadline by which an abort has normally ended a read-only branch."""

# Only a volatile function can write. A body in standard SQL is stored as a parse tree.
_READ_SOURCES = """\
SELECT lower(proname), CASE WHEN prosrc <> '' THEN prosrc
    ELSE substring(pg_catalog.pg_get_functiondef(oid) FROM ' LANGUAGE .*') END
FROM pg_catalog.pg_proc WHERE lower(proname) IN ({}) AND provolatile = 'v'
    AND pronamespace <> 'pg_catalog'::regnamespace
    AND pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"""

VoteCallback = Callable[[Vote | Exception], None]


class PostgresBranch:
    """An open branch, bound to one event loop. `lock` serializes its state changes.

    The protocol needs only `_connection`. The fast path and the other savings use `_libpq`, which
    is the same object on psycopg and has no session on other drivers.
    """

    _tables: CallTables | None = None
    _table_column = ""
    """In a called service, adds the branch's tables to the row of the query before its vote."""

    def __init__(
        self,
        owner: SessionOwner,
        context: BranchContext,
        connection_class: type[AnyManagedConnection],
        checker: PrecommitChecker,
    ) -> None:
        self.xid = context.xid
        self.lock = Mutex()
        self.is_read_only = False
        self.in_doubt: InDoubtPrepare | None = None
        """Set while a PREPARE has no response; identifies what may still prepare the branch."""
        self.pinned_session: ServerConnection | None = None
        """A pooler connection reserved for completing the prepared branch, if one is needed. It
        must be returned to `owner` afterwards.
        """
        self._libpq = LibpqConnection(owner, context, connection_class)
        self._connection: BranchConnection = self._libpq
        self._name = context.participant
        self._context = context
        self._checker = checker
        self._is_called = False
        """True in a called service, whose caller decides the outcome."""
        self._has_declined_delegation = False
        """True if it is prepared only because no work was found that prevents that."""
        self._log_table = ""
        """After a READY vote, the table in which the commit records the decision."""
        self._commit_check = b""
        """The SQL that verifies a READY vote which relied on an earlier branch's answer."""
        self._needs_staged_write = False
        """True if the decision takes several messages; see `unprepared.stage_decision`."""
        self._has_cursors = False
        """True if WITH HOLD cursors are open; they may call writing functions at COMMIT."""
        self._release_task: asyncio.Task[None] | None = None
        """Kept because the event loop holds only weak references to its tasks."""
        self._extension_task: asyncio.Task[None] | None = None
        if context.savepoints is not None:
            context.savepoints.inspectors[self._name] = ref(self)

    async def begin(
        self,
        session: ServerConnection,
        options: statements.BeginOptions,
        unreachable_error: Callable[[Exception], TransactionAborted] | None = None,
        *,
        pooler_deadline: float | None = None,
    ) -> AnyManagedConnection:
        """Return the user's connection, after BEGIN unless that can be deferred.

        A dead session is replaced once. BEGIN is deferred only with `unreachable_error`, which
        explains a later failure to do that.

        Takes ownership of the session, even on failure. Connection errors propagate.

        Raises:
            TransactionAborted: The server rejected BEGIN.
            TransactionError: The branch was ended in the meantime.
            TimeoutError: A pooler had no server connection before `pooler_deadline`.
        """
        self._is_called = options.is_called
        if session.is_external:
            session.verified_log = self._find_expected_log(session)
        return await self._libpq.begin(
            self.lock, session, options, unreachable_error, pooler_deadline
        )

    async def begin_on_driver(
        self,
        session: DriverSession,
        options: statements.BeginOptions,
        transaction: RunningTransaction,
        completer: PostgresBranchCompleter,
    ) -> None:
        """Like `begin`, in the transaction that asyncpg or psycopg2 has opened.

        If the session is found dead, the branch can still begin on another connection.
        """
        self._is_called = options.is_called
        self._connection = connection = DriverConnection(session, transaction, completer)
        try:
            await connection.begin(
                self.lock, self._context, options, self._find_expected_log(session)
            )
        finally:
            if session.found_dead:
                self._connection = self._libpq

    def report_tables(self, tables: CallTables) -> None:
        """Make the branch of a called service note the tables that it has used, when it ends."""
        self._tables = tables
        self._locks_before_rollbacks: list[str] = []
        listed = table_locks.READS_AND_WRITES if tables.follows_call else table_locks.WRITES
        self._table_column = f", {listed}"
        tables.readers.append(self._read_tables)

    async def _read_tables(self) -> None:
        """Invalidate the user's connection, and note the tables, or that the reads are unknown.

        A failed statement and a rollback to a savepoint release the locks that show them.
        """
        server_info = self.backend
        is_complete = False
        try:
            async with self.lock:
                if self._connection.end() and (session := self._connection.session) is not None:
                    reply = await session.execute(f"SELECT {table_locks.READS_AND_WRITES}".encode())
                    if reply.succeeded:
                        self._note_tables(reply.rows[0][0], session.server_info)
                        ledger = self._context.savepoints
                        rollbacks = 0 if ledger is None else ledger.rollbacks.get(self._name, 0)
                        is_complete = rollbacks == len(self._locks_before_rollbacks)
        finally:
            if server_info is not None:
                self._note_hidden_reads(server_info, is_complete=is_complete)

    def _note_hidden_reads(self, server_info: PostgresServerInfo, *, is_complete: bool) -> None:
        """Add the reads before each rollback. Unless that `is_complete`, add the possible ones."""
        changes = self._context.row_changes
        if self._tables is None or changes is None:
            return
        database = _identify_database(server_info)
        hidden = self._tables.hidden_reads
        for used in map(table_locks.parse, self._locks_before_rollbacks):
            hidden.add(database, used.reads)
            hidden.add(database, changes.list_missed(used.writes), NEW_ROWS)
        if not is_complete:
            tables = [ANY_TABLE] if changes.may_have_read_any else changes.checked_tables
            hidden.add(database, tables)
            hidden.add(database, changes.list_missed_names(), NEW_ROWS)

    def note_reads_before_rollback(self, value: str) -> None:
        """Note `table_locks.READS_AND_WRITES` from just before a rollback to a savepoint."""
        self._locks_before_rollbacks.append(value)

    def note_tables_so_far(self, value: str | None) -> None:
        """Note the value of `table_locks.READS_AND_WRITES` from just before a reload."""
        if (server_info := self.backend) is not None:
            self._note_tables(value, server_info, precedes_reload=True)

    def _note_tables(
        self, value: str | None, server_info: PostgresServerInfo, *, precedes_reload: bool = False
    ) -> None:
        if self._tables is not None and value is not None:
            database = _identify_database(server_info)
            used = table_locks.parse(value)
            if precedes_reload or not self._tables.is_reloading(self._name):
                self._tables.reads.add(database, used.reads)
            self._tables.writes.add(database, used.writes)
            if (changes := self._context.row_changes) is not None and not precedes_reload:
                self._tables.reads.add(database, changes.list_missed(used.writes), NEW_ROWS)
                self._tables.writes.add(database, changes.list_inserted(used.writes), NEW_ROWS)
            # Row locks and undone writes make a branch prepare. Otherwise it has changed a catalog.
            ledger = self._context.savepoints
            is_explained = used.has_row_locks or (ledger is not None and ledger.is_used)
            if is_explained and not (used.has_changes or precedes_reload):
                self._tables.unchanged_branches.add(self.xid.branch)

    def _find_expected_log(self, session: AnySession) -> LogLocation | None:
        """Return the decision log that the branch can probably write to, if any."""
        log = self._checker.expected_log
        if log is None or self._is_called or not session.server_info.holds_log(log):
            return None
        return log

    @property
    def managed(self) -> AnyManagedConnection | None:
        """The user's connection, once the branch has begun on psycopg."""
        return self._libpq.managed

    @property
    def owner(self) -> SessionOwner:
        """The owner of the session that is passed to `begin`."""
        return self._libpq.owner

    @owner.setter
    def owner(self, owner: SessionOwner) -> None:
        self._libpq.owner = owner

    @property
    def is_on_driver(self) -> bool:
        """True if the branch runs on asyncpg or psycopg2."""
        return self._connection is not self._libpq

    @property
    def backend(self) -> PostgresServerInfo | None:
        """The backend that runs the branch, or None if it has no session."""
        session = self._connection.session
        return None if session is None else session.server_info

    @property
    def is_lost(self) -> bool:
        """True if the branch's session is closed."""
        session = self._connection.session
        return session is not None and session.closed

    @property
    def process_id(self) -> int:
        """The backend's process id, or 0 if there is no session or a pooler hides it."""
        session = self._connection.session
        return 0 if session is None or session.is_pooled else session.server_info.process_id

    @property
    def running_statement(self) -> str | None:
        """The text of the statement that the server is running, if any."""
        text = self._connection.running_statement
        if text != "":
            return text
        return "COMMIT" if self.in_doubt is None or self._log_table else "PREPARE TRANSACTION"

    @property
    def activity(self) -> tuple[str | None, int]:
        """The `statement` and `number` of the branch's `BranchActivity`."""
        session = self._connection.session
        text = self.running_statement
        if not isinstance(session, DriverSession):
            return text, 0 if self.managed is None else self.managed.statement_number
        # asyncpg does not reveal a running statement, so only SQLAlchemy's are seen.
        is_tracked = session.statement_number and not (session.end_reason or session.has_stream)
        may_be_running = text is not None or (session.driver.is_async and not is_tracked)
        return session.statement if may_be_running else None, session.statement_number

    async def prepare(self, slots: PreparedSlots, log_location: LogLocation | None = None) -> Vote:
        """Prepare the branch and return its vote.

        The branch stays open after a READ_ONLY vote, and after READY, which means that its commit
        can record the decision at `log_location`. Preparing takes a slot, which is released when
        the branch completes.

        Raises:
            DatabaseUnavailable: The response was lost; see `in_doubt`.
        """
        try:
            session = self._connection.end_for_commit()
        except BaseException as error:
            return await self._vote_no_or_raise(error)
        if (vote := await self._prepare_driver_writer(session, slots, log_location)) is not None:
            return vote
        try:
            checked = await self._check_before_vote(session, log_location)
            if isinstance(checked, Vote):
                return checked
            try:
                await slots.acquire(self.xid.branch, self._context.wait_deadline)
            except TimeoutError as error:
                reason = f"{self._name}: {error}"
                raise votes.BranchRejected(reason, str(error), retryable=True) from None
        except BaseException as error:
            return await self._vote_no_or_raise(error)
        # Set before PREPARE is sent, so that a rollback never trusts a missing branch too early.
        self.in_doubt = VolatileXid.from_server(checked.xid8 or 0, session.server_info)
        # Transactions that wait for this branch's locks may hold all other pooler connections.
        is_own = not isinstance(session, DriverSession) and not session.is_external
        pins = session.is_pooled and is_own and not self._is_called
        to_pin = self._libpq.session if pins else None
        execute = session.execute if to_pin is None else partial(to_pin.execute, pin=True)
        try:
            reply = await execute(statements.prepare(self.xid), self._commit_timeout)
            if reply.sqlstate and reply.is_proxy_error:
                session.close()
            vote = self._parse_vote(reply, checked, session.server_info)
            if to_pin is not None and to_pin.is_pinned and vote.kind is VoteKind.PREPARED:
                self.pinned_session = to_pin
                self._libpq.session = None  # so that the release below does not return it
            return vote
        finally:
            await self._connection.release()

    async def vote_as_last_resource(
        self,
        completer: PostgresBranchCompleter,
        location: LogLocation | None,
        *,
        prefers_prepare: bool,
    ) -> Vote | None:
        """Stay open for `commit_one_phase`, or return None if `prepare` must follow.

        Only a writer stays open, if it cannot record the decision at `location`. With
        `prefers_prepare`, it must also have work that cannot be prepared.
        """
        try:
            session = self._connection.end_for_commit()
            if self._libpq.is_unused:
                return None
            # Only the login role records a decision.
            may_record = location is not None and session.server_info.holds_log(location)
            state = await self._run_precommit_check(session, keeps_role=not may_record)
            if state.xid8 is None:
                return None
            if location and await self._can_record_decision(session, location):
                return None
            if prefers_prepare and not await self._has_unpreparable_work(session, state):
                self._has_declined_delegation = True
                return None
            server = session.server_info
            timeout = self._context.seconds_left / 2
            if session.is_pooled:  # its other connections may all wait for this branch's locks
                timeout = min(timeout, POOLER_WAIT_SECONDS)
            is_durable = await completer.persist_xids(server, timeout)
            # A crash before that could have reassigned the xid, but would have ended the session.
            if not (reply := await session.execute(unprepared.HAS_XID)).succeeded:
                raise votes.reject_failed_check(self._name, reply)
        except BaseException as error:
            return await self._vote_no_or_raise(error)
        token = statements.LastResourceToken(
            state.xid8,
            server.system_identifier,
            server.timeline,
            server.incarnation,
            has_foreign_servers=bool(state.foreign_servers),
            stats_reset_us=None if is_durable else server.stats_reset_us,
        )
        return Vote(VoteKind.PREPARED, token.encode())

    async def _has_unpreparable_work(self, session: AnySession, state: PrecommitState) -> bool:
        """Return True if PREPARE would fail. May raise `BranchRejected`."""
        sender = session if isinstance(session, DriverSession) else self.managed
        if sender is not None and sender._has_unpreparable_statement:
            return True
        if state.has_cursors:
            return True
        reply = await session.execute(unpreparable.BEGIN_SEARCH, self._commit_timeout)
        if reply.succeeded:
            reply = await session.execute(unpreparable.NEEDS_SEARCH, self._commit_timeout)
        if reply.succeeded:
            if reply.rows[0][0] != "t":
                return False
            reply = await session.execute(unpreparable.SEARCH, self._commit_timeout)
        if reply.succeeded:
            return unpreparable.parse_search(reply.rows[0])
        if reply.connected and (await session.execute(unpreparable.UNDO_SEARCH)).succeeded:
            return False
        raise votes.reject_failed_check(self._name, reply)

    async def _prepare_driver_writer(
        self, session: AnySession, slots: PreparedSlots, location: LogLocation | None
    ) -> Vote | None:
        """Like `prepare_nowait`, on other drivers. Return None if a separate check is needed."""
        info = session.server_info
        if (
            not isinstance(session, DriverSession)
            or not (session.driver.merges_messages and session.has_sent_write)
            or session.is_pooled
            or not (info.backend_start_us and info.max_prepared_transactions)
            or (location is not None and location.identity == info.identity)  # may vote READY
            or not slots.try_acquire(self.xid.branch)
        ):
            return None

        def prepare(role: bytes) -> Awaitable[PostgresReply | None]:
            text = b"; ".join((role, statements.REPLICATE, statements.prepare(self.xid)))
            canary = statements.has_canary(self.xid)
            return session.prepare_writer(text, canary, self._table_column, self._commit_timeout)

        # The xid arrives only with the reply. Until then, the backend identifies the PREPARE.
        self.in_doubt = info
        needs_check = False
        try:
            reply = await self._execute_as_login_role(session, prepare)
            if reply is not None:
                return self._parse_vote(reply, None, info)
            self.in_doubt = None
            needs_check = True
            slots.release(self.xid.branch)
            return None
        finally:
            if self.in_doubt is info:
                session.close()  # the rollback will terminate its backend
            if not needs_check:
                await self._connection.release()

    async def _check_before_vote(
        self, session: AnySession, location: LogLocation | None
    ) -> Vote | PrecommitState:
        """Return the vote of a branch that needs no PREPARE, or else its state.

        Raises:
            BranchRejected: The branch cannot commit. The caller must roll it back.
        """
        connection = self._connection
        if self._libpq.is_unused:
            self._libpq.release_nowait()
            return self._vote_read_only(session)
        can_prepare = session.server_info.max_prepared_transactions > 0
        asks_first = can_prepare and connection.may_record_unchecked
        if (
            location is not None
            and asks_first
            and await self._can_record_decision(session, location, is_checked=False)
        ):  # its commit makes the remaining checks, in the same message
            return self._vote_ready(session, location)
        expects_prepare = can_prepare and connection.has_probably_written
        state = await self._run_precommit_check(session, expects_prepare=expects_prepare)
        if state.xid8 is None and state.has_cursors and not _is_enlisted(session):
            # Only the owner of an enlisted session could still read these cursors later.
            state = await self._run_precommit_check(session, first=statements.DRAIN_CURSORS)
        # A writer that cannot prepare is atomic with the others only if it commits the decision.
        if state.xid8 is not None and not can_prepare:
            if location is None:
                raise unprepared.reject_writer(self._name, is_called=self._is_called)
            self._needs_staged_write = await unprepared.needs_staged_write(
                self._name, session, state, location
            )
            return self._vote_ready(session, location)
        if asks_first and state.login_role:  # the check has changed nothing about the answer
            location = None
        if location is not None and await self._can_record_decision(session, location):
            return self._vote_ready(session, location)
        if state.xid8 is not None:
            return state
        # Before the vote, because a late write would commit unprepared after the decision.
        await connection.reject_late_writes(has_cursors=state.has_cursors)
        self._has_cursors = state.has_cursors
        timer = get_deadline_timer(self._context.loop)
        timer.set(self, self._context.deadline + EXTENSION_DELAY, self._start_extension)
        return self._vote_read_only(session)

    def _start_extension(self) -> None:
        self._extension_task = self._context.loop.create_task(self._extend_limit())

    async def _extend_limit(self) -> None:
        """Keep a read-only branch's locks and notifications for a decision after the deadline."""
        async with self.lock:
            if (session := self._connection.session) is not None:
                info = session.server_info
                await session.execute(  # the commit reports a failure
                    time_limits.extend_limit(
                        info.transaction_timeout, uses_limit_locks=info.uses_limit_locks
                    )
                )

    def cancel_extension(self) -> None:
        """Stop the timer and the task of a read-only branch that has ended."""
        get_deadline_timer(self._context.loop).clear(self)
        if self._extension_task is not None:
            self._extension_task.cancel()

    def _vote_read_only(self, session: AnySession) -> Vote:
        self.is_read_only = True
        return Vote(VoteKind.READ_ONLY, votes.encode_token(0, session.server_info))

    def _vote_ready(self, session: AnySession, location: LogLocation) -> Vote:
        self._log_table = location.table
        return Vote(VoteKind.READY, votes.encode_token(0, session.server_info))

    async def _vote_no_or_raise(self, error: BaseException) -> Vote:
        """Roll back after a failure before PREPARE or COMMIT; raise unless it is a rejection."""
        await self._connection.release()  # before the vote, after which the branch is forgotten
        if not isinstance(error, votes.BranchRejected):
            raise error
        votes.log_rejection(self._name, self.xid, error.log_reason)
        return error.vote

    async def has_xid(self) -> bool:
        """Invalidate the user's connection, and ask the server whether the branch has written."""
        async with self.lock:
            if not self._connection.end() or (session := self._connection.session) is None:
                return False  # it is unused, or the vote reports the failure
            reply = await session.execute(unprepared.HAS_XID)
            return reply.succeeded and reply.rows[0][0] == "t"

    async def find_writing_functions(self, names: set[str]) -> set[str]:
        """Invalidate the user's connection; see `FunctionInspector`."""
        async with self.lock:
            if not self._connection.end() or (session := self._connection.session) is None:
                return set()  # the vote reports the failure, as it does that of the query

            async def read(literals: str) -> Sequence[Sequence[str | None]]:
                return (await session.execute(_READ_SOURCES.format(literals).encode())).rows

            return await find_writers(names, "postgresql", read)

    async def _can_record_decision(
        self, session: AnySession, log_location: LogLocation, *, is_checked: bool = True
    ) -> bool:
        """Ask the server; `is_checked` tells whether the pre-commit check has run."""
        if not session.server_info.holds_log(log_location):
            return False
        conditions = log_location.may_write
        if not is_checked:
            canary = statements.has_canary(self.xid)
            conditions = f"{statements.if_login_role(conditions)}, {canary}"
        reply = await session.execute(statements.can_record_decision(conditions))
        if not reply.connected and not is_checked:
            raise votes.reject_failed_check(self._name, reply)
        can_record = reply.succeeded and set(reply.rows[0]) == {"t"}
        self._checker.expected_log = log_location if can_record and not is_checked else None
        if can_record and self._libpq.session is not None and self._libpq.has_default_modes:
            self._libpq.session.verified_log = log_location
        return can_record

    def defer_prepare_nowait(self, home: LogLocation) -> Vote | None:
        """Vote READY without a round trip if the branch is idle and its session was checked."""
        session = self._connection.session
        if (
            session is None
            or session.verified_log != home
            or not session.server_info.max_prepared_transactions  # a rejection has no fallback
            or self.lock.is_locked
            or not self._connection.end_if_unchanged()
        ):
            return None
        # The application may have changed its connection since `verified_log` was set.
        if isinstance(session, DriverSession) or session.is_external:
            self._commit_check = statements.require_can_record(self.xid, home.may_write)
        return self._vote_ready(session, home)

    async def commit_with_decision(
        self, write: DecisionWrite, completer: PostgresBranchCompleter
    ) -> BranchOutcome | Vote:
        """Commit and record the decision atomically; raise if the outcome is unknown.

        Returns `STILL_OPEN` if the branch must be prepared instead.
        """
        self._connection.end()
        session = self._connection.session
        if session is None:
            return Vote(VoteKind.ABORTED, reason=f"the connection to {self._name} was lost")

        def commit(statement: bytes) -> Awaitable[PostgresReply]:
            # A pooler's backend may soon serve another client, so it must not be terminated.
            self.in_doubt = None if session.is_pooled else session.server_info
            return session.execute(statement, self._commit_timeout)

        is_open = False
        try:
            if self._needs_staged_write or write.compares_locks:
                role = self._leave_role(session)
                statement = await unprepared.stage_decision(
                    self._name, session, completer, write, role, self._commit_timeout
                )
                reply = await commit(statement)
            else:
                reply = await self._execute_as_login_role(
                    session, lambda role: commit(self._decision_sql(session, write, role))
                )
            # The check runs in a savepoint, so its failure leaves the user's work fit for PREPARE.
            if self._has_failed_commit_check(reply):
                reply = await session.execute(statements.UNDO_REQUIRE_CAN_RECORD)
                is_open = reply.succeeded
            if reply.sqlstate:
                _close_if_unusable(session, reply)
        except votes.BranchRejected as rejection:
            return rejection.vote
        finally:
            if not is_open:
                await self._connection.release()
        return self._withdraw_vote() if is_open else self._parse_decision_reply(session, reply)

    def _has_failed_commit_check(self, reply: PostgresReply) -> bool:
        return statements.CANNOT_RECORD in reply.message and reply.connected

    def _withdraw_vote(self) -> Vote:
        """Take back a READY vote, and make the next enlisted branch check before it votes."""
        self.in_doubt = None
        self._log_table = ""
        self._checker.expected_log = None
        return STILL_OPEN

    def commit_with_decision_nowait(
        self, write: DecisionWrite, on_end: Callable[[PostgresBranch], None]
    ) -> SendRequest | None:
        """Return a function that does `commit_with_decision` in one message, if that is possible.

        `on_end` is called with the branch just before a result other than `STILL_OPEN`.
        """
        session = self._libpq.session
        if (
            session is None
            or self.managed is None
            or self.lock.is_locked
            or self._needs_staged_write
            or write.compares_locks
            or session.is_pooled
            or not session.is_connected
        ):
            return None

        def deliver(callback: Callable[[object], None], reply: PostgresReply) -> None:
            result: BranchOutcome | Vote | Exception
            try:
                result = self._parse_decision_reply(session, reply)
            except TransactionError as error:
                result = error
            on_end(self)
            callback(result)

        def on_commit(callback: Callable[[object], None], reply: PostgresReply) -> None:
            if reply.sqlstate:
                _close_if_unusable(session, reply)
            self._release_then(session, partial(deliver, callback), reply)

        def send(callback: Callable[[object], None]) -> None:
            self.in_doubt = session.server_info
            on_reply = partial(on_commit, callback)
            if self._commit_check:
                on_reply = partial(self._on_checked_commit, session, callback, on_reply)
            self._send_as_login_role(session, partial(self._decision_sql, session, write), on_reply)

        return send

    def _on_checked_commit(
        self,
        session: ServerConnection,
        on_open: VoteCallback,
        on_end: Callable[[PostgresReply], None],
        reply: PostgresReply,
    ) -> None:
        """Pass the reply to `on_end`, unless only the check has failed and that can be undone."""
        if not self._has_failed_commit_check(reply):
            on_end(reply)
            return

        def on_undone(undone: PostgresReply) -> None:
            if undone.succeeded:
                on_open(self._withdraw_vote())
            else:
                on_end(undone)

        session.send(statements.UNDO_REQUIRE_CAN_RECORD, on_undone, RESPONSE_TIMEOUT)

    def _leave_role(self, session: AnySession) -> bytes:
        return statements.leave_role(self._connection.login_role, session.server_info)

    async def _execute_as_login_role[Reply: PostgresReply | None](
        self, session: AnySession, execute: Callable[[bytes], Awaitable[Reply]]
    ) -> Reply | PostgresReply:
        """Like `_send_as_login_role`. A message that closes a guard cannot be tried first."""
        role = self._leave_role(session)
        is_cheap = role == self._connection.login_role
        can_repeat = (
            isinstance(session, DriverSession) and session.guard is CommitGuard.INTERCEPTION
        )
        if can_repeat and not (is_cheap or self._checker.has_seen_other_role):
            reply = await execute(statements.REQUIRE_LOGIN_ROLE)
            if reply is None or not reply.connected or statements.ROLE_CHANGED not in reply.message:
                return reply
            self._checker.has_seen_other_role = True
            if not (undone := await session.execute(statements.UNDO_REQUIRE_LOGIN_ROLE)).succeeded:
                return undone
        return await execute(role)

    def _send_as_login_role(
        self,
        session: ServerConnection,
        build: Callable[[bytes], bytes],
        on_reply: Callable[[PostgresReply], None],
    ) -> None:
        """Send the message that `build` makes around the SQL that returns to the login role.

        Before PostgreSQL 18 that SQL is costly. So until a branch is seen in another role, the
        message only asserts the login role, in a savepoint, and is repeated if that fails.
        """
        role = self._leave_role(session)
        timeout = self._commit_timeout
        is_cheap = role == self._connection.login_role
        if is_cheap or session.set_role or self._checker.has_seen_other_role:
            session.send(build(role), on_reply, timeout)
            return

        def on_undone(reply: PostgresReply) -> None:
            if reply.succeeded:
                session.send(build(role), on_reply, timeout)
            else:
                on_reply(reply)

        def on_attempt(reply: PostgresReply) -> None:
            if not reply.connected or statements.ROLE_CHANGED not in reply.message:
                on_reply(reply)
                return
            self._checker.has_seen_other_role = True
            # A separate message, since its tag would count as the end of the transaction.
            undo = statements.UNDO_REQUIRE_LOGIN_ROLE
            session.send(undo, on_undone, timeout)

        session.send(build(statements.REQUIRE_LOGIN_ROLE), on_attempt, timeout)

    def _decision_sql(self, session: AnySession, write: DecisionWrite, role: bytes) -> bytes:
        if self._commit_check:
            role += b"; " + self._commit_check
        # After an error, a pooler could pass the backend on before a reset has closed the cursor.
        closes_cursor = session.is_pooled or _is_enlisted(session)
        return statements.commit_with_decision(self.xid, role, write, closes_cursor=closes_cursor)

    def _parse_decision_reply(
        self, session: AnySession, reply: PostgresReply
    ) -> BranchOutcome | Vote:
        response = classify_commit(reply)
        # A failover could lose a decision that no standby has confirmed, so it stays unknown.
        if response is ResponseClass.DONE and not reply.replication_unconfirmed:
            self.in_doubt = None
            return FINISHED
        if reply.is_lost or response in (ResponseClass.DONE, ResponseClass.UNEXPECTED):
            raise DatabaseUnavailable(f"{self._name} was lost at the commit ({reply})")
        if not reply.is_proxy_error:
            self.in_doubt = None
        # The earlier check may be outdated, so the next branch must ask the server again.
        session.verified_log = None
        self._checker.expected_log = None
        vote = self._explain_failed_decision(reply)
        if response is ResponseClass.IN_DOUBT:
            raise CommitInDoubt(vote)
        return vote

    def _explain_failed_decision(self, reply: PostgresReply) -> Vote:
        if votes.is_log_denied(reply, self._log_table):  # a retry prepares instead
            votes.log_rejection(self._name, self.xid, f"SQLSTATE {reply.sqlstate}")
            return Vote(VoteKind.ABORTED, reason=f"{self._name}: {reply}", retryable=True)
        if reply.table == self._log_table:
            reason = votes.decision_rejected_reason(self._name)
            return Vote(VoteKind.ABORTED, reason=reason, retryable=True)
        return votes.no_vote(self._name, self.xid, reply)

    def prepare_nowait(
        self, slots: PreparedSlots, on_end: Callable[[PostgresBranch], None]
    ) -> SendRequest | None:
        """Return a function that checks and prepares the branch in one round trip.

        Returns None unless the branch is idle, is known to have written and gets a slot; the user's
        connection may have been invalidated by then. A raw COMMIT is detected only after the
        PREPARE. The branch then votes no, and its rollback removes the prepared transaction.

        `on_end` is called with the branch just before the vote is delivered.
        """
        libpq = self._libpq
        session = libpq.session
        if (
            session is None
            or self.lock.is_locked
            or not libpq.has_probably_written
            # After a lost reply, the rollback must be able to identify and terminate the backend.
            or session.is_pooled
            or not session.server_info.backend_start_us
            or not session.server_info.max_prepared_transactions
            or not libpq.end_if_committable()
            or not slots.try_acquire(self.xid.branch)  # last, since nothing here would release it
        ):
            return None

        def deliver(on_vote: VoteCallback, result: Vote | Exception) -> None:
            on_end(self)
            if isinstance(result, Vote) and result.kind is VoteKind.ABORTED:
                slots.release(self.xid.branch)
            on_vote(result)

        def send(on_vote: VoteCallback) -> None:
            self.in_doubt = session.server_info
            on_reply = partial(self._on_prepare_reply, session, partial(deliver, on_vote))
            build = partial(statements.check_and_prepare, self.xid, self._table_column)
            self._send_as_login_role(session, build, on_reply)

        return send

    def _on_prepare_reply(
        self, session: ServerConnection, on_vote: VoteCallback, reply: PostgresReply
    ) -> None:
        result: Vote | Exception
        try:
            result = self._parse_vote(reply, None, session.server_info)
        except TransactionError as error:
            result = error
        if not isinstance(result, Vote) or result.kind is not VoteKind.PREPARED:
            session.needs_reset = session.reset_plan is not None  # e.g. state left by a raw COMMIT
        if isinstance(self.in_doubt, PostgresServerInfo):
            session.close()  # the rollback will terminate its backend, so it must not be reused
        self._release_then(session, on_vote, result)

    def _release_then[T](
        self, session: ServerConnection, callback: Callable[[T], None], result: T
    ) -> None:
        """Release the session, in a task if it needs a reset, and then deliver `result`."""
        if session.is_clean or not session.is_connected:
            self._libpq.release_nowait()
            callback(result)
            return

        async def release_and_deliver() -> None:
            try:
                await self._libpq.release()
            finally:
                callback(result)

        self._release_task = asyncio.get_running_loop().create_task(release_and_deliver())

    def _parse_vote(
        self, reply: PostgresReply, state: PrecommitState | None, server_info: PostgresServerInfo
    ) -> Vote:
        """Interpret the reply to PREPARE, which includes the check unless `state` is given."""
        response = classify_prepare(reply)
        if response is ResponseClass.REJECTED:
            # If only the standby's confirmation is missing, the branch votes no but is prepared. It
            # stays in doubt, so that its rollback knows the xid. Likewise after a proxy's error,
            # since the server may still prepare it. After the server's own error that is settled,
            # and ROLLBACK PREPARED removes a branch that was prepared before a cancellation.
            if not (reply.replication_unconfirmed or reply.is_proxy_error):
                self.in_doubt = None
            elif reply.replication_unconfirmed and state is None:
                self.in_doubt = VolatileXid.from_server(int(reply.rows[0][1] or 0), server_info)
            vote = votes.no_vote(self._name, self.xid, reply)
            if self._has_declined_delegation and votes.prepare_error_hint(reply):
                reason = f"{self._name}: {reply}: {votes.SLOW_PREPARE_HINT}"
                return Vote(VoteKind.ABORTED, reason=reason)
            return vote
        if response is ResponseClass.UNEXPECTED:
            raise ProtocolError(f"{self._name} answered PREPARE of {self.xid}: {reply}")
        if response is not ResponseClass.DONE:
            raise DatabaseUnavailable(
                f"{self._name} was lost while it prepared branch {self.xid}: {reply}"
            )
        self.in_doubt = None
        canary, xid8 = reply.rows[0][:2] if state is None else (state.canary, state.xid8)
        if canary != statements.format_gid(self.xid):
            # The rollback that follows removes the prepared branch.
            votes.log_rejection(self._name, self.xid, votes.RAW_COMMIT)
            return Vote(VoteKind.ABORTED, reason=votes.raw_commit_reason(self._name))
        if self._table_column and state is None:
            self._note_tables(reply.rows[0][2], server_info)
        return Vote(VoteKind.PREPARED, votes.encode_token(int(xid8 or 0), server_info))

    async def commit(self) -> BranchOutcome:
        """Commit a read-only branch after the decision, which sends its notifications."""
        if self._libpq.is_unused:
            return FINISHED
        self._connection.end()
        reply = PostgresReply(connected=False)
        if (session := self._connection.session) is not None:
            try:
                reply = await session.execute(statements.COMMIT)
            finally:
                await self._connection.release()
        if classify_commit(reply) is ResponseClass.DONE:
            return FINISHED
        return votes.failed_read_only_outcome(
            self._name, self.xid, reply, has_cursors=self._has_cursors
        )

    async def commit_one_phase(
        self, completer: PostgresBranchCompleter
    ) -> tuple[Verdict, str, bool]:
        """Commit without preparing. If the response proves nothing, look up the outcome.

        Raises:
            DatabaseUnavailable: The outcome cannot be determined.
        """
        try:
            session = self._connection.end_for_commit()
            if self._libpq.is_unused:
                self._libpq.release_nowait()
                return Verdict.COMMIT, "", False
            # Only the xid can tell the outcome of a lost COMMIT, so an earlier exchange reads it.
            managed = self._libpq.managed
            if managed and (xid8 := managed._checked_xid):
                state = PrecommitState(str(self.xid), xid8, replicated=True, login_role=False)
            else:  # the role may stay, since no prepared branch will need an owner
                state = await self._run_precommit_check(session, keeps_role=True, is_one_phase=True)
        except BaseException as error:
            vote = await self._vote_no_or_raise(error)
            return Verdict.ABORT, vote.reason, vote.retryable
        # Read before the release, after which another transaction may change them.
        pooled = session.is_pooled
        server_info = session.server_info
        try:
            reply = await session.execute(statements.COMMIT_ONE_PHASE, self._commit_timeout)
            response = classify_commit(reply)
            # In these cases the lookup may terminate the backend, so it must not be reused.
            if response is ResponseClass.IN_DOUBT and (reply.is_proxy_error or not state.xid8):
                session.close()
        finally:
            await self._connection.release()
        match response:
            case ResponseClass.DONE:
                if reply.replication_unconfirmed:
                    votes.log_unconfirmed(self._name, self.xid)
                    await confirm_commit(completer, self._name, self.xid, server_info)
                return Verdict.COMMIT, "", False
            case ResponseClass.IN_DOUBT:
                event = "was lost" if reply.is_lost else "reported an error"
                failure = f"{self._name} {event} at the commit ({reply})"
                if reply.is_lost or not state.xid8:
                    return await resolve_lost_commit(
                        completer, self.xid, state, server_info, failure, pooled=pooled
                    )
                token = VolatileXid.from_server(state.xid8, server_info)
                if await has_committed(completer, token, self.xid, failure):
                    return Verdict.COMMIT, "", False
        vote = votes.no_vote(self._name, self.xid, reply)
        # Foreign servers commit one by one, before the local one. An error proves an abort only if
        # it came before the first of those commits.
        rejected_by_only_server = state.foreign_servers == 1 and is_foreign_rejection(reply)
        if state.has_foreign_writes and not (
            rejected_by_only_server or is_deferred_rejection(reply)
        ):
            raise DatabaseUnavailable(f"{vote.reason}, and {votes.FOREIGN_WRITES_WARNING}")
        return Verdict.ABORT, vote.reason, vote.retryable

    async def roll_back(self) -> None:
        """Send ROLLBACK if the session is idle; otherwise close it, which also rolls back."""
        self._connection.end()  # first, so that no statement of the user can follow the ROLLBACK
        if isinstance(session := self._connection.session, DriverSession):
            votes.log_reset(self._name, self.xid, session)
        await self._connection.release()

    def abandon(self, reason: str) -> None:
        """Close the session immediately; the server rolls back unprepared work."""
        self._connection.abandon(reason)

    @property
    def _commit_timeout(self) -> float:
        """Seconds to wait for COMMIT or PREPARE. The deadline itself is enforced elsewhere."""
        return max(self._context.deadline - self._context.loop.time() + 1.0, RESPONSE_TIMEOUT)

    async def _run_precommit_check(
        self,
        session: AnySession,
        first: bytes = b"",
        *,
        expects_prepare: bool = False,
        keeps_role: bool = False,
        is_one_phase: bool = False,
    ) -> PrecommitState:
        """Run the SQL `first`, then make the branch ready to commit, or raise `BranchRejected`."""
        try:
            state = await self._checker.check(
                session,
                self._context,
                b"" if keeps_role else self._leave_role(session),
                table_column=self._table_column,
                timeout=self._commit_timeout,
                first=first,
                expects_prepare=expects_prepare,
                is_one_phase=is_one_phase,
            )
        except votes.BranchRejected as rejection:
            raise self._connection.explain(rejection) from None
        if state.tables:
            self._note_tables(state.tables, session.server_info)
        return state


def _close_if_unusable(session: AnySession, reply: PostgresReply) -> None:
    """Close a session whose deciding commit has failed, if it may be busy or keep the cursor.

    A failed COMMIT leaves the session idle and without the cursor. An error after COMMIT AND CHAIN
    leaves it in the next transaction, and the cursor would make every later decision there fail.
    """
    is_in_doubt = classify_commit(reply) is ResponseClass.IN_DOUBT
    has_cursor = statements.DECISION_CURSOR in reply.message
    may_keep_cursor = _is_enlisted(session) and (
        has_cursor or (is_in_doubt and not session.is_idle)
    )
    if reply.is_proxy_error or may_keep_cursor:
        session.close()


def _is_enlisted(session: AnySession) -> bool:
    """Return True if the session returns to its owner without a reset."""
    return isinstance(session, DriverSession) or session.keeps_state


def _identify_database(server_info: PostgresServerInfo) -> str:
    # Only the incarnation distinguishes servers that were restored from one backup.
    return f"{server_info.identity}:{server_info.incarnation}"
