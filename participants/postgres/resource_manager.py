"""The state of an open PostgreSQL participant: its pools and open branches.

All of it belongs to one event loop. Threads of synchronous transactions only read existing state
and run everything else on the loop.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import msgspec
import psycopg

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.locks.lock import LockHandle
from syncpoint.coordinator.model import Branch, BranchId, LogLocation, TransactionId
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.coordinator.runtime.log_setup import log_transaction
from syncpoint.coordinator.runtime.outages import note_use
from syncpoint.coordinator.runtime.scheduling import Mutex
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from .connection import capacity
from .connection.driver_session import AnySession, DriverSession
from .connection.factory import ConnectionFactory
from .connection.pool import POOLER_IDLE_TIMEOUT, BackendLimit, PostgresPool
from .connection.server_connection import ServerConnection
from .diagnostics.lock_waits import describe_wait
from .managed.async_connection import ManagedAsyncConnection
from .managed.base import BranchContext
from .managed.external import AnyManagedConnection, ExternalConnection, check_role, check_server
from .managed.sync_connection import ManagedSyncConnection
from .sql import statements
from .sql.incarnations import IdentityCache, IncarnationTracker, find_clone
from .sql.responses import DatabaseUnavailable
from .sql.row_changes import RowChanges
from .sql.statements import BeginOptions, InDoubtPrepare, PostgresServerInfo
from .twophase import votes
from .twophase.branch import PostgresBranch
from .twophase.completion import COMPLETION_CONNECTIONS, PostgresBranchCompleter
from .twophase.connections import SessionOwner
from .twophase.slots import PreparedSlots
from .twophase.votes import PrecommitChecker

if TYPE_CHECKING:
    from .participant import PostgreSQL

logger = logging.getLogger("syncpoint.postgres")

MAX_IN_DOUBT = 10_000
RELOAD_SECONDS = 0.1
"""The time that a reload of the configuration may take to reach every session."""
POOLER_WAIT_RANGE = (1.0, 2.0)


class PostgresResourceManager:
    """Pools, open branches and completion for one participant, from `open` to `close`.

    `first` is the connection used for the preflight checks, and `begin` holds the options of each
    branch's BEGIN.
    """

    def __init__(
        self,
        participant: PostgreSQL,
        binding: ParticipantBinding,
        factory: ConnectionFactory,
        begin: BeginOptions,
        first: ServerConnection,
        *,
        releases_early: bool,
    ) -> None:
        self.binding = binding
        self.loop = asyncio.get_running_loop()
        self.process = os.getpid()
        self.branches: dict[BranchId, PostgresBranch] = {}
        self.in_doubt: dict[BranchId, InDoubtPrepare] = {}
        pool_limit = BackendLimit(participant.name, participant._pool_size, self.connect)
        completion_limit = BackendLimit(participant.name, COMPLETION_CONNECTIONS, self.connect)
        (completion_limit if first.is_pooled else pool_limit).track(first)
        limits = participant._pool_limits
        self.pool = PostgresPool(
            pool_limit.connect,
            participant._pool_size,
            participant.idle_timeout,
            max_lifetime=limits.recycle if limits.reuses_connections else 0,
        )
        min_idle = int(first.is_pooled)  # other clients might exhaust the pooler
        idle_timeout = participant.idle_timeout
        if releases_early:  # not `enable_pooler_mode`, which would also close the last connection
            idle_timeout = min(idle_timeout, POOLER_IDLE_TIMEOUT)
        self.completion_pool = completion_pool = PostgresPool(
            completion_limit.connect,
            COMPLETION_CONNECTIONS,
            idle_timeout,
            min_idle=min_idle,
            max_lifetime=limits.recycle,
        )
        self.reader_pool = PostgresPool(
            self.connect,
            participant._pool_size,
            participant.idle_timeout,
            max_lifetime=limits.recycle if limits.reuses_connections else 0,
        )
        """The connections of snapshots, which must not keep transactions waiting."""
        self.pool.expects_traffic = False
        completion_pool.expects_traffic = False
        if first.is_pooled:
            self.pool.enable_pooler_mode(releases_early=releases_early)
            self.reader_pool.enable_pooler_mode(releases_early=releases_early)
        (completion_pool if first.is_pooled else self.pool).adopt(first)
        self.completer = PostgresBranchCompleter(
            participant.name,
            self.pool,
            completion_pool,
            first.server_info.system_identifier,
            self.forget,
            self._accept_server,
        )
        self.completer.incarnations.observe(first.server_info)
        max_prepared = first.server_info.max_prepared_transactions
        self.slots = PreparedSlots(max_prepared, self._count_sharers, self.recover)
        self.clones: dict[str, IncarnationTracker] = {}
        """Incarnation trackers of participants on clones of this server, by participant name."""
        self._participant = participant
        self.fences = participant._fences
        self._name = participant.name
        self._factory = factory
        self._begin_options = begin
        self._checker = PrecommitChecker(participant.name, self.completer.identify)
        self._identities = IdentityCache(self.completer.incarnations)
        self.server_info = first.server_info
        self._user = first.pgconn.user
        self._session_user = first.pgconn.parameter_status(b"session_authorization") or self._user
        # Keyed by object: reading a transaction's id forces its commit to be logged.
        self._entries: dict[RunningTransaction, Enlistment] = {}
        self._transactions: dict[BranchId, RunningTransaction] = {}

    def _count_sharers(self) -> int:
        return self.binding.sharers() * len(self._participant._colocated.group)

    def server_key(self) -> tuple[object, ...]:
        """Return a key that is equal for databases on one server and differs between clones."""
        present = self.completer.incarnations.current or self._factory.dsn.address
        return self.server_info.system_identifier, present

    def find_open(self, transaction: RunningTransaction) -> Enlistment | None:
        """Return the transaction's enlistment if its branch is open, on any driver. Thread-safe."""
        entry = self._entries.get(transaction)
        return entry if entry is not None and entry.is_open else None

    async def get_connection(
        self, transaction: RunningTransaction, lock: LockHandle | None = None, *, lends: bool = True
    ) -> AnyManagedConnection:
        """Return the transaction's connection, opening the branch and checking fences as needed."""
        entry = self._entries.get(transaction)
        if entry is None or entry.managed is None:
            entry = await self._open_once(transaction, self._open_branch)
        if entry.driver is not None:
            raise self.second_connection_error(entry)
        assert entry.branch is not None and entry.branch.managed is not None
        if lock is not None or transaction.contents.fencing_locks:
            await self.fences.check_tokens(transaction, entry, lock)
        entry.is_used = True
        entry.is_lent |= lends
        return entry.branch.managed

    async def _open_branch(self, transaction: RunningTransaction, entry: Enlistment) -> None:
        session = self.pool.acquire_idle(check_age=True)
        deadline = None
        if session is None:
            deadline = self._connection_deadline(transaction)
            session = await self._acquire(transaction, deadline)
        await self._begin(transaction, entry, session, self.pool, deadline)

    def _connection_deadline(self, transaction: RunningTransaction) -> float:
        """Return the loop time until which the transaction may wait for a connection.

        Behind a pooler, all connections may be held by transactions that wait for locks which this
        one holds elsewhere. A transaction with other branches therefore gives up early enough for a
        retry.
        """
        if not self.pool.is_behind_pooler or not (transaction.has_branches or transaction.outer):
            return transaction.waits_end
        now = self.loop.time()
        seconds = random.uniform(*POOLER_WAIT_RANGE)  # jitter, so that one waiter gives up first
        return now + min(seconds, (transaction.waits_end - now) / 2)

    def get_sync_connection(
        self, transaction: RunningTransaction, lock: LockHandle | None = None, *, lends: bool = True
    ) -> ManagedSyncConnection[Any]:
        """Return a synchronous transaction's connection; called in one of its threads."""
        entry = self._entries.get(transaction)
        if entry is None or entry.managed is None:
            entry = transaction.run(self._open_once(transaction, self._open_branch))
        if entry.driver is not None:
            raise self.second_connection_error(entry)
        if lock is not None or transaction.contents.fencing_locks:
            self.fences.check_tokens_blocking(transaction, entry, lock)
        entry.is_used = True
        entry.is_lent |= lends
        managed = entry.managed
        assert isinstance(managed, ManagedSyncConnection)
        return managed

    def is_enlisted(
        self, transaction: RunningTransaction, raw: psycopg.BaseConnection[Any]
    ) -> bool:
        """Return True if the transaction's branch already runs on this connection. Thread-safe.

        Raises:
            TransactionError: The branch runs on another connection.
        """
        entry = self.find_open(transaction)
        if entry is None or entry.branch is None:
            return False
        owner = entry.branch.owner
        if not isinstance(owner, ExternalConnection) or owner.raw is not raw:
            raise self.second_connection_error(entry)
        return True

    def second_connection_error(self, entry: Enlistment) -> TransactionError:
        """Explain why a transaction whose branch is open gets no other connection."""
        name = self._name
        engine = self._factory.engine
        if entry.driver is not None:
            fix = (
                f"it is on {entry.driver.driver.name}, and connection() is on psycopg. Run all "
                f"statements through {name}.session() or the enlisted connection"
            )
        elif engine is not None and engine.dialect.driver != "psycopg":
            fix = (
                "connection() is on psycopg, and session() on the driver of the engine. Use only "
                "one of them, or enlist before the first use"
            )
        else:
            fix = f"use {name}.connection() or session(), or enlist before the first use"
        return TransactionError(
            f"{name} has a connection in this transaction already, and can have only one: {fix}"
        )

    async def enlist(self, transaction: RunningTransaction, external: ExternalConnection) -> None:
        """Open a branch on a caller-owned connection, whose lock the caller holds.

        Raises `TransactionError` or `ConfigurationError` if the connection is unsuitable.
        """

        async def open_branch(transaction: RunningTransaction, entry: Enlistment) -> None:
            async with self.limit_pooler_wait(transaction):
                session = await external.validate(
                    self._name, self.server_info, self._user, self._identities
                )
            try:
                await self._reject_clone(session.server_info)
            except BaseException:
                external.release(session)
                raise
            managed = await self._begin(transaction, entry, session, external)
            external.attach(managed, transaction)

        await self._open_once(transaction, open_branch)
        self.is_enlisted(transaction, external.raw)  # raises if another connection came first

    async def enlist_driver(
        self, transaction: RunningTransaction, session: DriverSession
    ) -> Enlistment:
        """Open a branch on an idle connection of asyncpg or psycopg2; see `enlist`."""

        async def open_branch(transaction: RunningTransaction, entry: Enlistment) -> None:
            seconds = self._connection_deadline(transaction) - self.loop.time()
            await session.open_transaction(self._name, max(seconds, 0.0), self._identities)
            check_server(self._name, session.server_info, self.server_info)
            check_role(self._name, session.user, self._session_user.decode())
            await self._reject_clone(session.server_info)
            self._identities.add(session.driver.identity_key, session.server_info)
            context = await self._enlist_branch(transaction, entry)
            entry.driver = session
            session.row_changes = context.row_changes
            branch = self._create_branch(transaction, entry, context)
            try:
                options = self._options_for(transaction)
                await branch.begin_on_driver(session, options, transaction, self.completer)
            except TransactionAborted:
                if session.found_dead:  # the branch can still begin on another connection
                    entry.driver = None
                raise

        entry = await self._open_once(transaction, open_branch)
        if entry.driver is not session:
            raise self.second_connection_error(entry)
        return entry

    def limit_pooler_wait(
        self, transaction: RunningTransaction, *, has_own_timeout: bool = False
    ) -> AbstractAsyncContextManager[None]:
        """Limit the first queries on the application's connection, which may wait in a pooler."""
        if not self.pool.is_behind_pooler:
            return nullcontext()
        deadline = None if has_own_timeout else self._connection_deadline(transaction)
        return self._detect_exhausted_pooler(transaction, deadline)

    @asynccontextmanager
    async def _detect_exhausted_pooler(
        self, transaction: RunningTransaction, deadline: float | None
    ) -> AsyncIterator[None]:
        """Lower the concurrency if the block is slow, and explain its timeout."""
        try:
            with self.pool.capacity.detect_exhaustion(self._count_in_use):
                async with asyncio.timeout_at(deadline):
                    yield
        except (TimeoutError, TransactionAborted) as error:
            timeout = error if isinstance(error, TimeoutError) else error.__cause__
            if isinstance(timeout, TimeoutError):
                raise self._no_connection_error(transaction) from timeout
            raise

    # Opening a branch.

    async def _open_once(
        self,
        transaction: RunningTransaction,
        open_branch: Callable[[RunningTransaction, Enlistment], Awaitable[None]],
    ) -> Enlistment:
        """Return the transaction's enlistment; the first task to arrive opens the branch."""
        if transaction.log_id != self.binding.log:
            raise ConfigurationError(
                f"{self._name} was opened by a different coordinator than the one that runs this "
                "transaction: use one coordinator for both"
            )
        while (entry := self._entries.get(transaction)) is not None and entry.is_opening:
            await entry.wait_for_opening()
        if entry is None:
            entry = self._entries[transaction] = Enlistment()
        elif entry.is_open:
            return entry
        entry.is_opening = True
        try:
            if transaction.admission.slot is None:
                await transaction.admit()
            await open_branch(transaction, entry)
        except (psycopg.Error, DatabaseUnavailable) as error:
            raise self._unreachable_error(transaction, error) from error
        finally:
            # Without a branch, `drop` would never be called to remove the entry.
            if entry.branch is None:
                self._entries.pop(transaction, None)
            if entry.opening_ended is not None:
                entry.opening_ended.set()
            entry.is_opening = False
            entry.opening_ended = None
        return entry

    async def _begin(
        self,
        transaction: RunningTransaction,
        entry: Enlistment,
        session: ServerConnection,
        owner: SessionOwner,
        deadline: float | None = None,
    ) -> AnyManagedConnection:
        """Enlist and send BEGIN. Takes ownership of the session, even on failure.

        `deadline` is the `_connection_deadline`, if the wait for a connection has already begun.
        """
        if session.is_pooled and deadline is None:  # it depends on the branches so far
            deadline = self._connection_deadline(transaction)
        if entry.branch is None:
            try:
                context = await self._enlist_branch(transaction, entry)
            except BaseException:
                owner.release(session)
                raise
            entry.branch = self._create_branch(transaction, entry, context)
        entry.branch.owner = owner
        try:
            begin = self._options_for(transaction)
            unreachable = partial(self._unreachable_error, transaction)
            if not session.is_pooled:
                can_defer = owner.defers_begin
                return await entry.branch.begin(session, begin, unreachable if can_defer else None)
            with self.pool.capacity.detect_exhaustion(self._count_in_use):
                return await entry.branch.begin(session, begin, pooler_deadline=deadline)
        except TimeoutError as error:
            raise self._no_connection_error(transaction) from error
        except TransactionAborted as error:
            votes.log_rejection(self._name, entry.branch.xid, str(error))
            raise

    async def _enlist_branch(
        self, transaction: RunningTransaction, entry: Enlistment
    ) -> BranchContext:
        """Add a branch to the transaction, unless an earlier attempt to begin has done so."""
        if entry.branch is None:
            xid = await transaction.enlist(self._participant, one_phase=True)
        elif transaction.is_over:
            raise TransactionError(f"{self._name}: the transaction of {entry.branch.xid} is over")
        else:
            xid = entry.branch.xid
        row_changes = None
        if isinstance(transaction, CalleeTransaction):
            row_changes = RowChanges(follows_call=transaction.tables.follows_call)
        return BranchContext(
            self._name,
            xid,
            transaction.deadline,
            transaction.waits_end,
            transaction.loop,
            transaction.admission.slot,
            None if transaction.blocking else transaction.hooks.await_tracker,
            transaction.savepoints,
            row_changes,
        )

    def _create_branch(
        self, transaction: RunningTransaction, entry: Enlistment, context: BranchContext
    ) -> PostgresBranch:
        kind = ManagedSyncConnection if transaction.blocking else ManagedAsyncConnection
        entry.branch = branch = PostgresBranch(self.pool, context, kind, self._checker)
        if isinstance(transaction, CalleeTransaction):
            branch.report_tables(transaction.tables)
        self.pool.expects_traffic = True
        self.completion_pool.expects_traffic = True
        self.branches[context.xid.branch] = branch
        self._transactions[context.xid.branch] = transaction
        return branch

    def _options_for(self, transaction: RunningTransaction) -> BeginOptions:
        if isinstance(transaction, CalleeTransaction):
            remaining = transaction.deadline - transaction.loop.time()
            return self._begin_options.for_call(remaining + transaction.shortened_by)
        return self._begin_options

    async def _acquire(self, transaction: RunningTransaction, deadline: float) -> ServerConnection:
        nested = transaction.outer is not None
        note_use(self._name)
        try:
            return await self.pool.acquire(deadline, nested=nested)
        except TimeoutError as error:
            raise self._no_connection_error(transaction) from error

    def _unreachable_error(
        self, transaction: RunningTransaction, error: Exception
    ) -> TransactionAborted:
        dsn = self._factory.dsn
        reason = (
            f"cannot be reached at {dsn}: {dsn.redact(str(error)) or 'the deadline has passed'}"
        )
        self._log(transaction, "unreachable", reason)
        return TransactionAborted(f"{self._name} {reason}", retryable=True)

    def _no_connection_error(self, transaction: RunningTransaction) -> TransactionAborted:
        ids = [each.xid.transaction for each in self.branches.values() if each.managed is not None]
        holders = ", ".join(ids[:3]) + (f" and {len(ids) - 3} more" if len(ids) > 3 else "")
        holders = holders or "others"
        if self.pool.is_behind_pooler:
            reason = capacity.no_connection_message(self._name, self._count_in_use(), holders)
        elif self.pool.is_exhausted:
            reason = (
                f"no connection to {self._name} came free before the deadline; all "
                f"{self.pool.size} are held by {holders}: make those transactions shorter, or "
                "raise pool_size"
            )
        else:
            reason = (
                f"{self._name} did not accept a connection at {self._factory.dsn} before the "
                "deadline: check the server and the network, or raise the timeout"
            )
        self._log(transaction, "no-connection", reason)
        return TransactionAborted(reason, retryable=True)

    def _count_in_use(self) -> int:
        """Count the connections that currently occupy a server connection of the pooler."""
        return self.completer.pinned_count + sum(
            branch.is_on_driver or (branch.owner is self.pool and branch.managed is not None)
            for branch in self.branches.values()
        )

    def _log(self, transaction: RunningTransaction, event: str, reason: str) -> None:
        if isinstance(transaction, RunningTransaction):  # the conformance suite uses a stand-in
            fields = {"participant": self._name, "reason": reason}
            name = transaction.id_in_logs
            message = "{participant}: {reason}"
            log_transaction(logger, logging.DEBUG, name, event, message, **fields)

    async def waits_of(self, transaction: TransactionId, seconds: float) -> Sequence[str]:
        """Describe what the transaction's running statements are waiting for."""
        branches = self.branches.values()
        execute = self.completer.execute
        by_pid = {str(branch.process_id): branch.xid.transaction for branch in branches}
        waits = [
            describe_wait(self._name, text, branch.process_id or None, execute, seconds, by_pid)
            for branch in branches
            if branch.xid.transaction == transaction and (text := branch.running_statement)
        ]
        return await asyncio.gather(*waits)

    def find_branches(self, transaction: TransactionId | None) -> list[PostgresBranch]:
        """Return the open branches of a transaction."""
        return [each for each in self.branches.values() if each.xid.transaction == transaction]

    async def was_read_only(self, since: float, transaction: TransactionId | None) -> bool:
        """Ask the server why it refused a write; see `OutageProbe`.

        A session that has outlasted its database's read-only setting is closed, so that its pool
        replaces it.
        """
        reply = await self.completer.execute(statements.READ_ONLY_STATE)
        if not reply.succeeded:
            return reply.is_transient
        ((is_read_only, reload_age),) = reply.rows
        if is_read_only == "t":
            return True
        for branch in self.find_branches(transaction):
            if branch.backend is not None and branch.backend.began_read_only:
                branch.abandon("its session began while the database was read-only")
                return True
        # A reload may just have lifted the setting. If not, the next attempt settles the question.
        elapsed = asyncio.get_running_loop().time() - since
        return float(reload_age or "inf") < elapsed + RELOAD_SECONDS

    # Completion.

    def drop(self, open_branch: PostgresBranch) -> None:
        """Remove an open branch, and remember it if a PREPARE may still take effect."""
        branch = open_branch.xid.branch
        self.branches.pop(branch, None)
        transaction = self._transactions.pop(branch, None)
        if transaction is not None:
            self._entries.pop(transaction, None)
        if open_branch.is_read_only:
            open_branch.cancel_extension()
        if open_branch.pinned_session is not None:
            self.completer.pin(branch, open_branch.pinned_session)
        if open_branch.in_doubt is not None:
            self.in_doubt[branch] = open_branch.in_doubt
            if len(self.in_doubt) > MAX_IN_DOUBT:
                del self.in_doubt[next(iter(self.in_doubt))]

    def forget(self, branch: BranchId) -> None:
        """Release the state and the slot of a branch that is complete on the server."""
        self.in_doubt.pop(branch, None)
        self.slots.release(branch)

    async def recover(self) -> Collection[Branch]:
        """List the prepared branches, and release the slots of those completed elsewhere."""
        # Chosen before the query: a branch that prepares during it may be missing from the list,
        # and must keep its slot.
        unsettled = self.branches.keys() | self.in_doubt.keys()
        held = {branch for branch, _ in self.slots.holders()} - unsettled
        prepared = await self.completer.recover(self.binding.log)
        for branch in held - {listed.id for listed in prepared}:
            self.slots.release(branch)
        return prepared

    async def may_carry(self, home: LogLocation) -> bool:
        """Return True if commits in this database can write to the decision log."""
        reply = await self.completer.execute(statements.can_record_decision(home.may_write))
        return reply.succeeded and set(reply.rows[0]) == {"t"}

    def close(self) -> None:
        for branch in list(self.branches.values()):
            branch.abandon(f"{self._name} was closed")
            self.drop(branch)
        self.pool.close()
        self.reader_pool.close()
        self.completer.close()

    async def wait_closed(self) -> None:
        """Wait, after `close`, until no task is left on the event loop."""
        await self.pool.wait_closed()
        await self.reader_pool.wait_closed()
        await self.completer.wait_closed()

    async def connect(self) -> ServerConnection:
        """Open a connection and verify that it leads to the server that was first opened."""
        session = await self._factory.connect()
        self._accept_server(session)
        return session

    def _accept_server(self, session: AnySession) -> None:
        """Record the session's server, or close the session and raise if it is the wrong one."""
        info = session.server_info
        if info.system_identifier != self.server_info.system_identifier:
            session.close()
            raise ConfigurationError(
                f"{self._name} now leads to a different PostgreSQL cluster than when it was "
                f"opened (system identifier {info.system_identifier}, not "
                f"{self.server_info.system_identifier}): point its url back, or restart"
            )
        if other := find_clone(info.incarnation, self.clones):
            session.close()
            raise ConfigurationError(
                f"{self._name} now leads to the server of {other!r}, which is a clone of its own "
                "server: point their urls to separate servers again"
            )
        if info.in_recovery:
            session.close()
            raise DatabaseUnavailable(f"{self._name} is currently a standby: waiting for a primary")
        self.completer.incarnations.observe(info)
        self.slots.total = info.max_prepared_transactions

    async def fetch_incarnation(self) -> int:
        """Connect and return the server's current incarnation."""
        session = await self.connect()
        session.close()
        return session.server_info.incarnation

    async def _reject_clone(self, info: PostgresServerInfo) -> None:
        """Reject a connection to a clone, such as another shard, where recovery would not look."""
        current = self.completer.incarnations.current
        if (
            current
            and info.incarnation not in (0, current)
            and info.incarnation != await self.fetch_incarnation()
        ):
            raise ConfigurationError(
                f"the connection leads to another server than participant {self._name!r}, made "
                "from the same backup: enlist it with the participant of its own server"
            )


class Enlistment(msgspec.Struct, eq=False, dict=True):
    """A transaction's state in this database."""

    branch: PostgresBranch | None = None
    driver: DriverSession | None = None
    """The branch's session if it runs on asyncpg or psycopg2; `managed` is then None."""
    checked_locks: set[LockHandle] = msgspec.field(default_factory=set)
    """Locks whose fencing tokens were checked, which must precede any user statement."""
    is_used: bool = False
    """True once user code has received the connection."""
    is_lent: bool = False
    """True once `connection()` or an outbox has received it, whose statements bypass an ORM."""
    is_opening: bool = False
    """True while a task opens the branch. Other tasks must `wait_for_opening`."""
    opening_ended: asyncio.Event | None = None
    """Exists only while a task waits for that attempt."""
    thread_lock: threading.Lock = msgspec.field(default_factory=threading.Lock)

    @cached_property
    def lock(self) -> Mutex:
        """Serializes fence checks on the event loop."""
        return Mutex()

    async def wait_for_opening(self) -> None:
        """Wait until the current attempt to open the branch has succeeded or failed."""
        if self.opening_ended is None:
            self.opening_ended = asyncio.Event()
        await self.opening_ended.wait()

    @property
    def is_open(self) -> bool:
        """True once the branch has a connection, on any driver."""
        return self.driver is not None or (
            self.branch is not None and self.branch.managed is not None
        )

    @property
    def managed(self) -> AnyManagedConnection | None:
        return self.branch.managed if self.branch is not None else None
