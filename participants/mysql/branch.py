"""A branch on its own session, from XA START to XA COMMIT or XA ROLLBACK.

A branch that writes takes these steps:

    begin      XA START, and named locks by which other sessions find this one and its deadline
    (the application's statements)
    prepare    INSERT of the marker, XA END, XA PREPARE
    commit     XA COMMIT, and the release of the locks

The *marker* is a row from which recovery can tell whether the branch has committed; see `markers`.

The session is either *pooled*, from the adapter's own pool, or *enlisted*, from the application or
its ORM. Statements on an enlisted session can bypass the adapter, so the server's status counters
are used to detect their writes and errors. If the session is lost, `recovery` finishes the branch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from enum import Enum, auto
from typing import Any, cast
from weakref import ref

from pymysql.constants import ER

from syncpoint.adapter import (
    FINISHED,
    BranchActivity,
    BranchOutcome,
    BranchOutcomeKind,
    ConfigurationError,
    ProtocolError,
    Transaction,
    TransactionAborted,
    TransactionError,
    Verdict,
    Vote,
    VoteKind,
    Xid,
    _get_call_tables,
)

from ..orm import is_retryable
from ..orm.interface import SessionWatcher, note_statement
from ..orm.savepoint_statements import note_sql
from ..orm.writing_functions import find_writers
from .database import MySQLDatabase
from .deadlines import GRACE_SECONDS, DeadlineLocks
from .drivers import AsyncServerSession, BlockingServerSession, Rows, ServerSession
from .errors import (
    CONNECTION_LOST,
    DatabaseUnavailable,
    ReadOnlyServer,
    ServerError,
    get_error_code,
    is_connection_lost,
    is_read_only_error,
)
from .query_hook import QueryHook
from .recovery import BranchRecovery
from .sql import format_lock_name, format_one_phase_lock_name, format_xa_id, select_on_primary
from .statements import is_locking_read, is_rollback_to_savepoint, may_change_session
from .table_names import find_tables

READ_ONLY_TOKEN = b"read-only"
POLL_SECONDS = 0.2
IDLE_GRACE_SECONDS = 60
"""How long after the deadline the server ends a stalled pooled session, if no sweep has."""
_WRITES = ("Handler_write", "Handler_update", "Handler_delete")
_COMMANDS = ("Com_set_option", "Com_xa_start", "Com_create_table")
_RECOVERIES = ("Com_rollback_to_savepoint", "Com_call_procedure", "Com_compound_sql")
"""The statements that can recover from an error. A stored program does so with a handler."""
_COUNTERS = (*_WRITES, "Handler_rollback", *_COMMANDS)
_READ_COUNTERS = (  # needs no privilege; only MariaDB has some of these
    "SHOW SESSION STATUS WHERE Variable_name IN "
    f"{(*_COUNTERS, *_RECOVERIES, 'Com_create_temporary_table')}"
)
_WRITE_COMMANDS = (
    "Com_insert", "Com_insert_select", "Com_replace", "Com_replace_select", "Com_load",
    "Com_update", "Com_update_multi", "Com_delete", "Com_delete_multi",
)  # fmt: skip
_READ_MYSQL_COUNTERS = f"{_READ_COUNTERS} OR Variable_name IN {_WRITE_COMMANDS}"
"""Unlike MariaDB, MySQL counts the temporary table of a GROUP BY among the `_WRITES`."""
_RESET_POOLED = (
    "SET wait_timeout = DEFAULT, autocommit = IF(concat(@@read_only) IN ('0', 'OFF'), "
    "RELEASE_ALL_LOCKS() < LAST_INSERT_ID(0), 2)"  # the comparison gives 0
)
"""Makes a session idle in one statement. On a read-only server it fails, by an invalid value."""
_READ_SOURCES = (
    "SELECT lower(routine_name), COALESCE(routine_definition, "
    "IF(sql_data_access = 'MODIFIES SQL DATA', 'UPDATE', '')) "
    "FROM information_schema.routines WHERE lower(routine_name) IN ({})"
)
"""If the user may not read a routine's source, its declaration decides."""
_NO_SUCH_TABLE = (1049, 1051, 1146)
_ROLLED_BACK_BY_SERVER = (ER.XAER_RMFAIL, ER.XA_RBROLLBACK)


class XAState(Enum):
    """The branch's state on the server. PREPARED includes a prepare whose response is missing."""

    ACTIVE = auto()
    IDLE = auto()
    PREPARED = auto()


class MySQLBranch:
    """One transaction's work in one database. The caller holds `lock` around each coroutine."""

    def __init__(
        self, transaction: Transaction, xid: Xid, database: MySQLDatabase, recovery: BranchRecovery
    ) -> None:
        self.transaction = transaction
        self.xid = xid
        self.name = database.name
        self.lock = asyncio.Lock()
        self.session: ServerSession | None = None
        self._last_session: ServerSession | None = None
        self.connection: Any = None
        """The object on which the application runs its statements."""
        self.proxy: Any = None
        """A wrapper of the session's connection, which runs each statement under `guard`."""
        self.is_lent = False
        """True once a statement has run through `proxy`, and so perhaps past an ORM."""
        self.is_in_orm = False
        self.is_demoted = False
        """True once the server was found read-only, so that its sessions must not be reused."""
        self.statement_lock: AbstractContextManager[object] | None = None
        self.watcher: SessionWatcher | None = None
        self.is_provided = False
        """True on a connection of a `ParticipantPool`, whose state must not outlive the branch."""
        self.has_written = False
        """True once a write is certain. Until then, only the session's counters can tell."""
        self.counters_query = _READ_COUNTERS if database.is_mariadb else _READ_MYSQL_COUNTERS
        self._database = database
        self._recovery = recovery
        self._call_tables = _get_call_tables(transaction)
        self._xa_id = format_xa_id(xid, database.schema)
        self._xa_start = f"XA START {self._xa_id}"
        self._get_lock = f"GET_LOCK({format_lock_name(xid)}, 0)"
        self._deadline_locks = DeadlineLocks(xid.log)
        self._exemption: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._state = XAState.ACTIVE
        self._has_voted_prepared = False
        self._is_pooled = False
        self._has_changed_session = False
        self._has_locking_read = False
        self._session_id = ""
        self._statement_count = 0
        self._is_describing = False
        self._running: str | None = None
        self._failure: BaseException | None = None
        self._rollback_outcome: BranchOutcome | None = FINISHED
        """None from XA START until the result of a rollback is known."""

    async def begin(self, connection: Any = None, fix: str = "") -> None:
        """Start the branch on a connection of the application, or by default on a pooled one.

        Raises:
            ConfigurationError: The connection is unsuitable. `fix` is for one in a transaction.
            TransactionAborted: The server is unreachable, or no connection became free.
        """
        try:
            if connection is None:
                await self._begin_pooled()
            else:
                await self._begin_enlisted(connection, fix)
        except (DatabaseUnavailable, ServerError) as error:
            raise self._explain(error) from error
        self._rollback_outcome = None
        self._last_session = self.session
        cast(Any, self.transaction).savepoints.inspectors[self.name] = ref(self)

    async def _begin_pooled(self) -> None:
        pool = self._database.pool
        try:
            async with asyncio.timeout_at(self.transaction.waits_end):
                self.session, _ = await pool.acquire(
                    self._start_pooled, blocking=self.transaction.blocking
                )
        except TimeoutError as error:
            reason = f"{self.name} did not respond before the deadline"
            if pool.in_use >= pool.size:
                reason = (
                    f"no connection to {self.name} came free before the deadline; all {pool.size} "
                    "are in use: make transactions shorter, or raise pool_size"
                )
            raise TransactionAborted(
                reason, transaction_id=self.xid.transaction, retryable=True
            ) from error
        self._is_pooled = True

    @property
    def _remaining_seconds(self) -> float:
        return self.transaction.deadline - asyncio.get_running_loop().time()

    async def _start_pooled(self, session: ServerSession) -> None:
        session.connection.summaries = None
        remaining = max(self._remaining_seconds, 0)
        # By default, the branch of a stalled process would keep its locks for eight hours.
        limit = f"SET wait_timeout = {int(remaining + IDLE_GRACE_SECONDS)}"
        locks = self._get_lock, self._deadline_locks.format_acquire(remaining)
        start = limit, self._xa_start, select_on_primary(*locks, "connection_id()")
        previous = session.counters
        results: list[Rows] = []
        try:
            # A reset is cheaper than reading the counters. It is not sent behind XA COMMIT, where
            # it would also run after a failure, and release the lock of a prepared branch.
            if previous and session.setup:
                rows = await session.execute(*session.setup, *start, reset=True)
                session.counters = dict.fromkeys(previous, 0)
            else:
                await session.execute(*start, self.counters_query, results=results)
                rows = results[-2]
                session.counters = _parse_counters(session, results[-1])
                # The adapter's own two changes are this limit and the removal of the previous one.
                if previous and _count_changes(session.counters) != _count_changes(previous) + 2:
                    # The next session needs the id and the lock, which a disconnection frees later.
                    undo = f"XA END {self._xa_id}", f"XA ROLLBACK {self._xa_id}"
                    await session.execute(*undo, "DO RELEASE_ALL_LOCKS()")
                    raise DatabaseUnavailable("a trigger or function has changed the session")
            _, _, self._session_id = session.check_primary(rows)
        except BaseException:
            session.close()
            raise

    async def _begin_enlisted(self, connection: Any, fix: str) -> None:
        database = self._database
        refusal = f"{self.name} cannot enlist the connection"
        kind = BlockingServerSession if self.transaction.blocking else AsyncServerSession
        session = kind(self.name, connection)
        # If the caller leaves while XA START is unanswered, `_give_back` must close the connection.
        # Otherwise the caller's next statements would run in the branch.
        self.session = session
        session.is_enlisted = True
        session.is_direct = not database.has_proxy
        self.transaction.after_end(lambda _: self._give_back(session), first=True)
        expiry = self._deadline_locks.format_acquire(max(self._remaining_seconds, 0))
        select = select_on_primary(self._get_lock, "database(), user(), connection_id()", expiry)
        results: list[Rows] = []
        try:
            await session.execute(self._xa_start, select, self.counters_query, results=results)
            self._deadline_locks.expiry = results[1][0][-1]
            _, schema, user, self._session_id, _ = session.check_primary(results[1])
            # The lock is visible only on the same server, and only the same user may KILL.
            owner = await database.find_lock_owner(format_lock_name(self.xid))
            expected = database.schema, database.user, self._session_id
            if (schema, user.rpartition("@")[0], owner) != expected:
                await session.require_primary()  # a switchover may have come between the two
                fix = f"connect as {database.user!r} to {database.url}"
                raise ConfigurationError(f"{refusal}: its server, database or user differs: {fix}")
            session.counters = _parse_counters(session, results[2])
        except BaseException as error:
            if not results:  # XA START was rejected, or the session is closed
                self.session = None
                if isinstance(error, ServerError):
                    problem = f"{refusal}: it is in a transaction. Fix: {fix}"
                    raise ConfigurationError(problem) from error
                raise
            self.is_demoted = isinstance(error, ReadOnlyServer)
            if not self._deadline_locks.expiry:  # its locks cannot be released by name
                self.release(close=True)
            await self._end_on_session(f"XA END {self._xa_id}", f"XA ROLLBACK {self._xa_id}")
            raise
        self._watch_driver(session)

    def _watch_driver(self, session: ServerSession) -> None:
        """Record the application's statements that no ORM or proxy reports."""

        def is_wanted() -> bool:
            return self._running is None and not session.lock.locked()

        def announce(statement: str) -> None:
            if self._call_tables is not None:  # one that fails may have read them too
                self._note_tables(statement)

        if self.is_active:  # otherwise the callback might never run
            hook = QueryHook(session.connection, is_wanted, announce, self._note_sql)
            self.transaction.after_end(lambda _: hook.remove(), first=True)

    def _give_back(self, session: ServerSession) -> None:
        """Close an enlisted connection unless its branch has finished on it."""
        if session is self.session or session.is_closed:
            session.disconnect()

    @property
    def is_active(self) -> bool:
        """True while the application may use the branch."""
        return self.session is not None and not self.transaction.is_over and self._database.is_open

    @property
    def awaits_decision(self) -> bool:
        """True if the branch is prepared, and no request for it is running."""
        return self._has_voted_prepared and not self.lock.locked()

    @property
    def is_lost(self) -> bool:
        """True if the branch's connection has been closed, or its engine's pool must close it."""
        if self.is_provided and self._has_changed_session:
            return True
        return self._last_session is None or self._last_session.is_closed

    def describe(self) -> BranchActivity | None:
        """See `LockWaitReporter.describe_branch`."""
        if self.session is None or not self._session_id:
            return None
        is_hidden = self._state is XAState.ACTIVE and not (self._is_pooled or self.is_in_orm)
        session = self._database.name_session(self._session_id)
        return BranchActivity(session, "" if is_hidden else self._running, self._statement_count)

    def has_changed_rows(self, counters: Rows) -> bool:
        """Return False if a result of `counters_query` shows that the branch has only read."""
        if (session := self.session) is None:
            return True
        now = _parse_counters(session, counters)
        if now["Com_xa_start"] == 0:  # FLUSH STATUS has hidden any writes
            return True
        names = _WRITES if self._database.is_mariadb else _WRITE_COMMANDS
        return any(now[name] != session.counters[name] for name in names)

    def ensure_active(self) -> None:
        """Raise `TransactionError` unless `is_active`."""
        if not self.is_active:
            raise TransactionError(
                f"this connection to {self.name} belongs to transaction {self.xid.transaction}, "
                "which is over or runs in another process: get a connection in each transaction"
            )

    @contextmanager
    def guard(self, statement: str | None) -> Iterator[None]:
        """Run a statement of the application, or with None read its result, on the branch.

        As in PostgreSQL, an error aborts the branch until it is rolled back to a savepoint.
        """
        self.is_lent = True
        self.before_statement(statement)
        if self.watcher is not None and statement is not None:
            self.watcher.note_statement(statement, None)
        try:
            yield
        except BaseException as error:
            self.note_error(error)
            raise
        self.after_statement(statement)

    def ensure_begun(self) -> None:
        """Do nothing: XA START is not deferred."""

    def before_statement(self, statement: str | None) -> None:
        """Raise `TransactionError` unless the application may run the statement now."""
        failure = self._failure
        if failure is not None and statement is not None and not self.transaction.is_over:
            can_recover = self.session is not None and is_rollback_to_savepoint(statement)
            if not can_recover:
                raise self._explain(failure) from failure
        self.ensure_active()
        self._statement_count += 1
        self._running = statement or ""
        if statement is not None:
            note_statement(statement, "mysql")
            self._is_describing = statement.startswith("DESCRIBE ")
            if self._is_pooled or self.is_provided:
                self._has_changed_session |= may_change_session(statement)
            if self._call_tables is not None:
                self._note_tables(statement)

    def _note_tables(self, statement: str) -> None:
        """Note the tables that a called service uses, for its caller to compare, and its locks."""
        assert self._call_tables is not None
        self._has_locking_read |= is_locking_read(statement)
        reads, writes = find_tables(statement, self._database.schema)
        database = f"mysql:{self._database.identity}"
        if not self._call_tables.is_reloading(self.name):
            self._call_tables.reads.add(database, reads)
        self._call_tables.writes.add(database, writes)

    def note_error(self, error: BaseException) -> None:
        """Record the failure of an application's statement, unless it was never sent.

        Raises:
            TransactionAborted: The server has become read-only. Retryable.
        """
        self._running = None
        if self._is_describing and get_error_code(error) in _NO_SUCH_TABLE:
            return  # SQLAlchemy's has_table() expects this error
        if is_read_only_error(error):
            self._failure = self._explain(ReadOnlyServer(self.name))
            self.transaction.doom(self._failure)  # a rollback to a savepoint cannot help
            raise self._failure from error
        is_interrupted = isinstance(error, TransactionAborted) or not isinstance(error, Exception)
        if is_interrupted or get_error_code(error):
            self._failure = self._failure or error
        if self.is_active and get_error_code(error) in CONNECTION_LOST:
            # This attributes the driver's error to a participant, which makes it retryable.
            self.transaction.doom(self._explain(error))

    def after_statement(self, statement: str | None, rowcount: int = -1) -> None:
        """Record a statement's success. A rollback to a savepoint clears an earlier failure."""
        self._running = None
        if statement:
            self._note_sql(statement)
        if self._failure is not None and statement and is_rollback_to_savepoint(statement):
            self._failure = None

    def _note_sql(self, statement: str) -> None:
        note_sql(cast(Any, self.transaction).savepoints, self.name, statement, "mysql")

    def _explain(self, error: BaseException) -> TransactionAborted:
        """Convert the failure of any statement. An application's errors may quote its data."""
        if isinstance(error, TransactionAborted):
            return error
        self.is_demoted |= isinstance(error, ReadOnlyServer)
        if isinstance(error, ServerError):
            reason = str(error)
            retryable = error.code in _ROLLED_BACK_BY_SERVER or is_retryable(error)
        elif isinstance(error, DatabaseUnavailable):
            reason = str(error)
            retryable = True
        elif is_connection_lost(error):
            reason = f"a statement in {self.name} was interrupted"
            retryable = True
        else:
            retryable = is_retryable(error)
            reason = self._describe_swallowed(f"failed with error {get_error_code(error)}")
        return TransactionAborted(reason, transaction_id=self.xid.transaction, retryable=retryable)

    def _describe_swallowed(self, event: str) -> str:
        return (
            f"a statement in {self.name} {event}, which aborts the transaction: let the exception "
            "propagate, or roll back to a savepoint"
        )

    async def find_writing_functions(self, names: set[str]) -> set[str]:
        """See `FunctionInspector`. It takes `lock` itself."""
        async with self.lock:
            if (session := self.session) is None or self._failure is not None:
                return set()  # the vote reports the failure
            try:
                if not self.has_changed_rows(await session.execute(self.counters_query)):
                    return set()
                return await find_writers(
                    names, "mysql", lambda each: session.execute(_READ_SOURCES.format(each))
                )
            except (DatabaseUnavailable, ServerError) as error:
                self._failure = error
                return set()

    async def _end_work(self, *, prepare: bool = False) -> bool:
        """Send XA END, and return True if the branch has written.

        It then has its marker, and with `prepare` it is prepared.
        """
        session = self.session
        if session is None:
            unstarted = TransactionAborted(f"{self.name} could not start its branch")
            raise self._explain(self._failure or unstarted)
        changed: set[str] = set()
        # Reading the counters is slow, but it also waits for a statement that is still running.
        if not self.has_written or session.lock.locked():
            counters = _parse_counters(session, await session.execute(_READ_COUNTERS))
            changed = {name for name in counters if counters[name] != session.counters[name]}
            # On MySQL, FLUSH STATUS in any session resets the counters, which hides earlier writes.
            was_flushed = counters["Com_xa_start"] == 0
            if was_flushed or not changed.isdisjoint(_WRITES):
                self.has_written = True
        # A call's read-only branch ends with the response. A prepared one keeps its row locks.
        if self._call_tables is not None and self._has_locking_read and not self.has_written:
            self._call_tables.unchanged_branches.add(self.xid.branch)
            self.has_written = True  # its marker is the write
        # After most errors the server undoes only the failed statement, and would commit the rest.
        if self._failure is not None:
            raise self._explain(self._failure)
        # The statements of an enlisted connection are not visible here, but the server counts them.
        is_swallowed = (
            not self._is_pooled
            and "Handler_rollback" in changed
            and changed.isdisjoint(_RECOVERIES)
        )
        # The marker is the branch's last write, so it commits or rolls back with the others.
        marker = [self._database.markers.format_insert(self.xid)] if self.has_written else []
        end = [*marker, f"XA END {self._xa_id}"]
        results: list[Rows] = []
        if prepare and self.has_written and not is_swallowed:
            # Set before sending, because the server may prepare even if its response is lost.
            self._state = XAState.PREPARED
            # A demoted primary accepts XA PREPARE, but the new primary may lack the branch.
            check = select_on_primary(self._deadline_locks.format_exempt())
            following = [f"XA PREPARE {self._xa_id}", check]
        else:  # by this lock, `list_in_doubt` recognizes a one-phase commit on MySQL
            self._state = XAState.IDLE
            lock = f"DO GET_LOCK({format_one_phase_lock_name(self.xid)}, 0)"
            following = [] if self._database.is_mariadb else [lock]
        try:
            rows = await session.execute(*end, *following, results=results)
        finally:  # the server stops at a rejected statement; a missing response proves nothing
            if len(results) < len(end) and not session.is_closed:
                self._state = XAState.ACTIVE
        if self._state is XAState.PREPARED:
            session.check_primary(rows)
        if is_swallowed:
            raise TransactionAborted(self._describe_swallowed("failed"))
        return self.has_written

    async def prepare(self) -> Vote:
        """Prepare the branch if it has written. A read-only one stays open, and keeps its locks."""
        try:
            if not await self._end_work(prepare=True):
                loop = asyncio.get_running_loop()
                self._exemption = loop.call_at(self.transaction.deadline, self._exempt_reader)
                return Vote(VoteKind.READ_ONLY, READ_ONLY_TOKEN)
        except TransactionError as error:
            aborted = self._explain(error)
            # This is safe even if XA PREPARE took effect: `roll_back` or a sweep undoes it.
            return Vote(VoteKind.ABORTED, reason=str(aborted), retryable=aborted.retryable)
        self._has_voted_prepared = True
        return Vote(VoteKind.PREPARED)

    def _exempt_reader(self) -> None:
        """Keep a read-only branch's locks for a late decision, since this process is alive."""

        async def exempt() -> None:
            async with self.lock:
                if self.session is not None:
                    with suppress(TransactionError):
                        await self.session.execute(f"DO {self._deadline_locks.format_exempt()}")

        self._exemption = asyncio.create_task(exempt())

    async def commit(self) -> BranchOutcome:
        """Commit a branch that has voted."""
        if self._state is XAState.ACTIVE:
            raise ProtocolError(f"branch {self.xid} was not asked for its vote")
        if self._state is XAState.IDLE:
            # It voted read-only, so a failure loses nothing.
            await self._commit_unprepared()
        elif await self._end_on_session(f"XA COMMIT {self._xa_id}") is None:
            # The commit may or may not have happened. Recovery repeats it and reads the marker.
            return await self._recovery.commit(self.xid)
        return FINISHED

    async def commit_one_phase(self) -> tuple[Verdict, str, bool]:
        """Commit without preparing. If the response is lost, wait until the marker can be read."""
        try:
            has_written = await self._end_work()
            # After a stall of the server, the commit would come long after the caller gave up.
            if asyncio.get_running_loop().time() >= self.transaction.waits_end:
                raise DatabaseUnavailable(f"{self.name} did not respond before the deadline")
            # `OpenBranches.join` avoids one phase on such a server, but may have checked before a
            # new connection revealed the setting.
            if has_written and self._database.loses_one_phase_commits:
                raise DatabaseUnavailable(f"{self.name} has been restarted with a binary log")
        except TransactionError as error:
            aborted = self._explain(error)
        else:
            response = await self._commit_unprepared()
            if response is not None or not has_written or await self._wait_for_marker():
                return Verdict.COMMIT, "", False
            aborted = TransactionAborted(f"the commit in {self.name} failed", retryable=True)
        outcome = await self.roll_back()
        if outcome != FINISHED:
            # Some writes may remain, so ABORT would be untrue.
            raise TransactionError(f"{aborted}; {outcome.evidence}")
        return Verdict.ABORT, str(aborted), aborted.retryable

    async def _commit_unprepared(self) -> Rows | None:
        return await self._end_on_session(f"XA COMMIT {self._xa_id} ONE PHASE")

    async def _wait_for_marker(self) -> bool:
        """Return whether an unconfirmed one-phase commit took effect, once the server can tell."""
        while self._database.is_open:
            with suppress(DatabaseUnavailable):
                # This ends the branch's session first, so that a delayed commit cannot follow.
                has_committed = await self._recovery.finish(self.xid, "ROLLBACK")
                if has_committed is None:
                    break  # the marker may have been purged, so waiting cannot help
                return has_committed
            await asyncio.sleep(POLL_SECONDS)
        raise DatabaseUnavailable(f"the response of {self.name} to the commit was lost")

    async def roll_back(self) -> BranchOutcome:
        """Roll back the branch in any state. Raises `TransactionError` while it is in doubt."""
        # After XA ROLLBACK, a body that still runs would use its own connection in autocommit.
        is_in_use = not (self._is_pooled or self.transaction.is_left)
        # So would the endpoint of an interrupted call. A conformance trial lacks the attribute.
        if not (self._is_pooled or self.is_in_orm):
            is_in_use |= getattr(self.transaction, "is_interrupted", False)
        # A running statement would delay XA ROLLBACK, so `abandon` kills its session instead.
        is_in_use |= self._running is not None  # an ORM's statement does not take the lock
        if self.session is not None and (is_in_use or self.session.lock.locked()):
            self.release(close=True)
        await self._roll_back_on_session()
        if self._rollback_outcome is not None:
            return self._rollback_outcome
        # Only a prepared branch outlives its session.
        if self._state is XAState.PREPARED:
            return await self._recovery.roll_back(self.xid, has_run=True)
        return await self._recovery.abandon(self.xid)

    async def _roll_back_on_session(self) -> None:
        is_observed = True
        if self.session is not None and self._state is XAState.ACTIVE:
            try:
                await self.session.execute(f"XA END {self._xa_id}")
            except TransactionError:  # the server has already rolled back, as after a deadlock
                is_observed = False
        # XA ROLLBACK succeeds even if it cannot undo a write, and reports that only as a warning.
        warnings = await self._end_on_session(f"XA ROLLBACK {self._xa_id}", "SHOW WARNINGS")
        if any(int(code) == ER.WARNING_NOT_COMPLETE_ROLLBACK for _, code, _ in warnings or ()):
            evidence = "it wrote to a non-transactional table, and that write was not rolled back"
            self._rollback_outcome = BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, evidence)
        elif warnings is not None and is_observed:
            self._rollback_outcome = FINISHED

    async def recycle_session(self) -> None:
        """Return a pooled session for reuse, after another process has finished the branch."""
        if self._is_pooled and not self._database.is_mariadb:  # there, the session has been killed
            await self._end_on_session("DO 0")

    async def _end_on_session(self, *statements: str) -> Rows | None:
        """Run the final statements and release the session. Return the rows, or None on failure.

        A demoted MySQL server still finishes a prepared branch, although the new primary has taken
        it over. The result therefore counts only if the reset then finds the server writable.
        """
        session = self.session
        results: list[Rows] = []
        is_clean = False
        is_prepared = self._state is XAState.PREPARED
        if self._is_pooled:
            reset = _RESET_POOLED
        else:
            if self.is_provided:
                release = "RELEASE_ALL_LOCKS(), LAST_INSERT_ID(0)"
            else:  # the application may hold named locks of its own
                locks = format_lock_name(self.xid), format_one_phase_lock_name(self.xid)
                release = f"RELEASE_LOCK({locks[0]}), RELEASE_LOCK({locks[1]})"
                release += f", {self._deadline_locks.format_release()}"
            reset = select_on_primary(release) if is_prepared else f"DO {release}"
        try:
            if session is not None:
                # A failure skips the reset, so recovery can still find the session by its lock.
                rows = await session.execute(*statements, reset, results=results)
                if is_prepared and not self._is_pooled:  # `_RESET_POOLED` has its own check
                    session.check_primary(rows)
                # A reset does not undo SET ROLE. An engine's pool closes its own connections.
                is_clean = self.is_provided or not self._has_changed_session
                # The KILL of a sweep may be under way, and must not reach the session's next user.
                is_overdue = not is_prepared and self._remaining_seconds < -GRACE_SECONDS
                if is_overdue and (self._is_pooled or self.is_provided):
                    is_clean = False
        except TransactionError as error:
            self.is_demoted |= isinstance(error, ReadOnlyServer)
            if is_prepared:
                return None
        finally:
            self.release(close=not is_clean)
        # If only the reset has failed, an unprepared branch has still ended.
        return results[len(statements) - 1] if len(results) >= len(statements) else None

    def release(self, *, close: bool) -> None:
        """Give up the session, if the branch still has one."""
        if self._exemption is not None:
            self._exemption.cancel()
        session, self.session = self.session, None
        if session is None:
            return
        if close or self.is_demoted:
            session.close()
        if self.is_demoted:
            self._database.drop_sessions()
        if self._is_pooled:
            self._database.pool.release(session)


def _count_changes(counters: Mapping[str, int]) -> int:
    return sum(counters[name] for name in counters if name.startswith(("Com_set", "Com_create")))


def _parse_counters(session: ServerSession, rows: Rows) -> dict[str, int]:
    counters = {name: int(value) for name, value in rows}
    if not counters.keys() >= set(_COUNTERS):
        raise TransactionAborted(f"{session.name} did not return {', '.join(_COUNTERS)}")
    counters["Com_set_option"] -= session.option_changes
    return counters
