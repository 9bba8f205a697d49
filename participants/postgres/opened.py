"""The state of an open PostgreSQL participant: its pools and open branches.

All of it belongs to one event loop. Threads of synchronous transactions only read existing state
and run everything else on the loop.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import psycopg

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.extras import to_install
from syncpoint.coordinator.locks.lock import Held
from syncpoint.coordinator.model import Branch, BranchId, Home, TransactionId
from syncpoint.coordinator.participant import Binding
from syncpoint.coordinator.runtime import fork
from syncpoint.coordinator.runtime.logs import log_transaction
from syncpoint.coordinator.runtime.mutex import Mutex
from syncpoint.coordinator.transaction.called import CalledTransaction
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.postgres import copies, poolers, statements, votes
from syncpoint.participants.postgres.backend_limit import BackendLimit
from syncpoint.participants.postgres.blocking_lease import BlockingLease
from syncpoint.participants.postgres.connection import ServerConnection
from syncpoint.participants.postgres.examining import Examiner
from syncpoint.participants.postgres.finishing import Finisher
from syncpoint.participants.postgres.guest import Guest, kind_of
from syncpoint.participants.postgres.lease import Lease
from syncpoint.participants.postgres.leased import Terms
from syncpoint.participants.postgres.lives import Lives
from syncpoint.participants.postgres.pool import Pool
from syncpoint.participants.postgres.psycopg_objects import convert_connection
from syncpoint.participants.postgres.replies import DatabaseUnavailable
from syncpoint.participants.postgres.slots import Slots
from syncpoint.participants.postgres.sources import Source
from syncpoint.participants.postgres.statements import Begin, Greeting, InDoubt
from syncpoint.participants.postgres.waiting import what_holds_up
from syncpoint.participants.postgres.work import AnyLease, SessionOwner, Work

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    from syncpoint.participants.postgres.participant import PostgreSQL
    from syncpoint.participants.postgres.sessions import Sessions

logger = logging.getLogger("syncpoint.postgres")

FINISHING_CONNECTIONS = 4
IN_DOUBT_MAX = 10_000
WAITS_SECONDS = (1.0, 2.0)


class _Entry:
    """A transaction's state in this database. `lock` lets only one task open the branch."""

    __slots__ = ("fences", "is_used", "lock", "session", "thread_lock", "work")

    def __init__(self) -> None:
        self.lock = Mutex()
        self.thread_lock = threading.Lock()
        self.work: Work | None = None
        self.session: Any = None
        """The SQLAlchemy session on the managed connection, if one was requested."""
        self.fences: set[Held] = set()
        """Locks whose fencing tokens were checked, which must precede any user statement."""
        self.is_used = False
        """True once user code has received the connection."""

    @property
    def lease(self) -> AnyLease | None:
        return self.work.lease if self.work is not None else None


class OpenedPostgreSQL:
    """Pools, open branches and completion for one participant, from `open` to `close`.

    `first` is the connection used for the preflight checks, and `begin` holds the options of each
    branch's BEGIN.
    """

    def __init__(
        self,
        participant: PostgreSQL,
        binding: Binding,
        factory: Source,
        begin: Begin,
        first: ServerConnection,
    ) -> None:
        self.binding = binding
        self.loop = asyncio.get_running_loop()
        self.process = fork.number
        self.by_branch: dict[BranchId, Work] = {}
        self.in_doubt: dict[BranchId, InDoubt] = {}
        pool_limit = BackendLimit(participant.name, participant.pool_size, self.connect)
        completion_limit = BackendLimit(participant.name, FINISHING_CONNECTIONS, self.connect)
        (completion_limit if first.is_pooled else pool_limit).track(first)
        self.pool = Pool(pool_limit.connect, participant.pool_size, participant.idle_timeout)
        min_idle = int(first.is_pooled)  # other clients might exhaust the pooler
        completion_pool = Pool(
            completion_limit.connect, FINISHING_CONNECTIONS, participant.idle_timeout, kept=min_idle
        )
        if first.is_pooled:
            self.pool.lend()
        (completion_pool if first.is_pooled else self.pool).adopt(first)
        self.finisher = Finisher(
            participant.name,
            self.pool,
            completion_pool,
            first.greeting.system_identifier,
            self.forget,
            self._accept_server,
        )
        self.finisher.lives.saw(first.greeting)
        max_prepared = first.greeting.max_prepared_transactions
        self.slots = Slots(max_prepared, self._sharers, self.recover)
        self.copies: dict[str, Lives] = {}
        """Incarnation trackers of participants on clones of this server, by participant name."""
        self._participant = participant
        self.fences = participant.fences
        self._name = participant.name
        self._source = factory
        self._begin_statement = begin
        self._examiner = Examiner(participant.name, self.finisher.identify)
        self.greeting = first.greeting
        self._user = first.pgconn.user
        # Keyed by object: reading a transaction's id forces its commit to be logged.
        self._entries: dict[GlobalTransaction, _Entry] = {}
        self._transactions: dict[BranchId, GlobalTransaction] = {}
        self._made_sessions: Sessions | None = None
        self._sessions_lock = threading.Lock()

    def _sharers(self) -> int:
        return self.binding.sharers() * len(self._participant.neighbours.all)

    def server(self) -> tuple[object, ...]:
        """Return a key that is equal for databases on one server and differs between clones."""
        present = self.finisher.lives.present or self._source.location.address
        return self.greeting.system_identifier, present

    def entry_of(self, transaction: GlobalTransaction) -> _Entry | None:
        """Return the transaction's enlistment if its branch is open. Thread-safe."""
        entry = self._entries.get(transaction)
        return entry if entry is not None and entry.lease is not None else None

    async def lease(self, transaction: GlobalTransaction, lock: Held | None = None) -> AnyLease:
        """Return the transaction's connection, opening the branch and checking fences as needed."""
        entry = await self._leased(transaction)
        if lock is not None or transaction.guarding:
            await self.fences.pass_through(transaction, entry, lock)
        entry.is_used = True
        managed = entry.lease
        assert managed is not None
        return managed

    async def _leased(self, transaction: GlobalTransaction) -> _Entry:
        entry = self._entries.get(transaction)
        if entry is None or entry.work is None or entry.work.lease is None:
            entry = await self._in_turn(transaction, self._open_branch)
        return entry

    async def _open_branch(self, transaction: GlobalTransaction, entry: _Entry) -> None:
        deadline = self._waits_until(transaction)
        session = self.pool.acquire_idle() or await self._acquire(transaction, deadline)
        connection_class: type[AnyLease] = BlockingLease if transaction.blocking else Lease
        await self._begin(transaction, entry, session, self.pool, connection_class, deadline)

    def _waits_until(self, transaction: GlobalTransaction) -> float:
        """Return the loop time until which the transaction may wait for a connection.

        Behind a pooler, all connections may be held by transactions that wait for locks which this
        one holds elsewhere. A transaction with other branches therefore gives up early enough for a
        retry.
        """
        if not self.pool.is_lent or not (transaction.has_branches or transaction.outer):
            return transaction.waits_end
        now = self.loop.time()
        seconds = random.uniform(*WAITS_SECONDS)  # jitter, so that one waiter gives up first
        return now + min(seconds, (transaction.waits_end - now) / 2)

    def blocking_lease(
        self, transaction: GlobalTransaction, lock: Held | None = None
    ) -> BlockingLease[Any]:
        """Return a synchronous transaction's connection; called in one of its threads."""
        entry = self.entry_of(transaction) or transaction.run(self._leased(transaction))
        if lock is not None or transaction.guarding:
            self.fences.pass_through_blocking(transaction, entry, lock)
        entry.is_used = True
        managed = entry.lease
        assert isinstance(managed, BlockingLease)
        return managed

    def is_enlisted(self, transaction: GlobalTransaction, raw: psycopg.BaseConnection[Any]) -> bool:
        """Return True if the transaction's branch already runs on this connection. Thread-safe.

        Raises:
            TransactionError: The branch runs on another connection.
        """
        entry = self.entry_of(transaction)
        if entry is None or entry.work is None:
            return False
        owner = entry.work.home
        if not isinstance(owner, Guest) or owner.raw is not raw:
            raise TransactionError(
                f"{self._name} has a connection in this transaction already, and can have only "
                f"one: use {self._name}.connection() or session(), or enlist before the first use"
            )
        return True

    async def enlist(self, transaction: GlobalTransaction, external: Guest) -> None:
        """Open a branch on a caller-owned connection, whose lock the caller holds.

        Raises `TransactionError` or `ConfigurationError` if the connection is unsuitable.
        """
        connection_class = kind_of(external.raw, blocking=transaction.blocking)

        async def open_branch(transaction: GlobalTransaction, entry: _Entry) -> None:
            session = await external.greet(self._name, self.greeting, self._user)
            try:
                await self._refuse_copy(session.greeting)
            except BaseException:
                external.release(session)
                raise
            deadline = self._waits_until(transaction)
            managed = await self._begin(
                transaction, entry, session, external, connection_class, deadline
            )
            external.lend(managed, transaction)

        await self._in_turn(transaction, open_branch)
        self.is_enlisted(transaction, external.raw)

    # SQLAlchemy sessions.

    async def session(
        self, transaction: GlobalTransaction, lock: Held | None = None
    ) -> AsyncSession:
        """Return the transaction's SQLAlchemy session, which all of its tasks share."""
        if self._made_sessions is None:  # importing SQLAlchemy takes a second or two
            await asyncio.to_thread(self._sessions)
        sessions = self._sessions()
        managed = await self.lease(transaction, lock)
        entry = self._entry(transaction)
        async with entry.lock:
            if entry.session is None:
                assert isinstance(managed, Lease)
                entry.session = await sessions.open_session(
                    managed, transaction, lambda: self._spare(psycopg.AsyncConnection)
                )
        session: AsyncSession = entry.session
        return session

    def blocking_session(self, transaction: GlobalTransaction, lock: Held | None = None) -> Session:
        """Return a synchronous transaction's SQLAlchemy session; called in its thread."""
        sessions = self._sessions()
        managed = self.blocking_lease(transaction, lock)
        entry = self._entry(transaction)
        with entry.thread_lock:
            if entry.session is None:
                entry.session = sessions.open_blocking_session(
                    managed, transaction, lambda: transaction.run(self._spare(psycopg.Connection))
                )
        session: Session = entry.session
        return session

    def _entry(self, transaction: GlobalTransaction) -> _Entry:
        entry = self._entries.get(transaction)
        if entry is None:
            raise TransactionError(f"{self._name}: the transaction is over")
        return entry

    def _sessions(self) -> Sessions:
        with self._sessions_lock:
            if self._made_sessions is None:
                self._made_sessions = self._make_sessions()
            return self._made_sessions

    def _make_sessions(self) -> Sessions:
        try:
            from syncpoint.participants.postgres.sessions import Sessions
        except ImportError as error:
            raise ConfigurationError(
                f"{self._name}: sessions need SQLAlchemy: {to_install('sqlalchemy')} ({error})"
            ) from error
        return Sessions(self._name, self._source.engine)

    async def _spare(self, connection_class: type[psycopg.BaseConnection[Any]]) -> ServerConnection:
        """Open a connection outside the pool to initialize a dialect; the caller closes it."""
        session = await self.connect()
        session.raw = await convert_connection(session.raw, connection_class)
        return session

    # Opening a branch.

    async def _in_turn(
        self,
        transaction: GlobalTransaction,
        open_branch: Callable[[GlobalTransaction, _Entry], Awaitable[None]],
    ) -> _Entry:
        """Return the transaction's enlistment; the first task to arrive opens the branch."""
        if transaction.log_id != self.binding.log:
            raise ConfigurationError(
                f"{self._name} was opened by a different coordinator than the one that runs this "
                "transaction: use one coordinator for both"
            )
        entry = self._entries.setdefault(transaction, _Entry())
        if not entry.lock.take():
            await entry.lock.turn()
        try:
            if entry.lease is None:
                if transaction.token is None:
                    await transaction.admit()
                await open_branch(transaction, entry)
        except (psycopg.Error, DatabaseUnavailable) as error:
            dsn = self._source.location
            reason = f"cannot be reached at {dsn}: {dsn.for_people(str(error))}"
            self._say(transaction, "unreachable", reason)
            raise TransactionAborted(f"{self._name} {reason}", retryable=True) from error
        finally:
            if entry.work is None:
                self._entries.pop(transaction, None)
            entry.lock.give()
        return entry

    async def _begin(
        self,
        transaction: GlobalTransaction,
        entry: _Entry,
        session: ServerConnection,
        owner: SessionOwner,
        connection_class: type[AnyLease],
        deadline: float,
    ) -> AnyLease:
        """Enlist and send BEGIN. Takes ownership of the session, even on failure."""
        if entry.work is None:
            try:
                xid = await transaction.enlist(self._participant, one_phase=True)
                if transaction.is_over:
                    raise TransactionError(f"{self._name}: the transaction of {xid} is over")
            except BaseException:
                owner.release(session)
                raise
            terms = Terms(
                self._name,
                xid,
                transaction.deadline,
                transaction.waits_end,
                transaction.loop,
                transaction.token,
                None if transaction.blocking else transaction.hooks.handed_out,
            )
            entry.work = Work(owner, xid, terms, connection_class, self._examiner)
            self.by_branch[xid.branch] = entry.work
            self._transactions[xid.branch] = transaction
        entry.work.home = owner  # an earlier attempt may have failed with another owner
        try:
            begin = self._begin_statement
            if isinstance(transaction, CalledTransaction):
                begin = begin.for_call(transaction.deadline - transaction.loop.time())
            is_pooled = session.is_pooled
            with self.pool.room.expecting(self._begun) if is_pooled else nullcontext():
                return await entry.work.begin(session, begin, deadline)
        except TimeoutError as error:
            raise self._no_connection(transaction) from error
        except TransactionAborted as error:
            votes.refused(self._name, entry.work.xid, str(error))
            raise

    async def _acquire(self, transaction: GlobalTransaction, deadline: float) -> ServerConnection:
        nested = transaction.outer is not None
        try:
            return await self.pool.acquire(deadline, nested=nested)
        except TimeoutError as error:
            raise self._no_connection(transaction) from error

    def _no_connection(self, transaction: GlobalTransaction) -> TransactionAborted:
        if self.pool.is_lent:
            reason = poolers.no_connection(self._name, self._begun(), self._holders())
        else:
            reason = (
                f"no connection to {self._name} came free before the deadline; all "
                f"{self.pool.size} are held by {self._holders()}: make those transactions shorter, "
                "or raise pool_size"
            )
        self._say(transaction, "no-connection", reason)
        return TransactionAborted(reason, retryable=True)

    def _begun(self) -> int:
        """Count the pool connections that currently occupy a server connection of the pooler."""
        pooled = (branch for branch in self.by_branch.values() if branch.home is self.pool)
        return sum(branch.lease is not None for branch in pooled) + self.finisher.places

    def _say(self, transaction: GlobalTransaction, event: str, reason: str) -> None:
        if isinstance(transaction, GlobalTransaction):  # the conformance suite uses a stand-in
            fields = {"participant": self._name, "reason": reason}
            name, message = transaction.id_in_logs, "%s: %s"
            log_transaction(logger, logging.DEBUG, name, event, message, *fields.values(), **fields)

    async def waits_of(self, transaction: TransactionId, seconds: float) -> Sequence[str]:
        """Describe what the transaction's running statements are waiting for."""
        branches = [
            branch for branch in self.by_branch.values() if branch.xid.transaction == transaction
        ]
        running = [statement for branch in branches if (statement := branch.at_work) is not None]
        queries = (self._holdup(session, text, seconds) for session, text in running)
        return await asyncio.gather(*queries)

    async def _holdup(self, session: ServerConnection, statement: str, seconds: float) -> str:
        process_id = None if session.is_pooled else session.greeting.process_id
        transactions_by_pid = {
            str(branch.process_id): branch.xid.transaction for branch in self.by_branch.values()
        }
        execute = self.finisher.ask
        return await what_holds_up(
            self._name, statement, process_id, execute, seconds, transactions_by_pid
        )

    # Completion.

    def drop(self, open_branch: Work) -> None:
        """Remove an open branch, and remember it if a PREPARE may still take effect."""
        branch = open_branch.xid.branch
        self.by_branch.pop(branch, None)
        transaction = self._transactions.pop(branch, None)
        if transaction is not None:
            self._entries.pop(transaction, None)
        if open_branch.place is not None:
            self.finisher.keep_place(branch, open_branch.place)
        if open_branch.in_doubt is not None:
            self.in_doubt[branch] = open_branch.in_doubt
            if len(self.in_doubt) > IN_DOUBT_MAX:
                del self.in_doubt[next(iter(self.in_doubt))]

    def forget(self, branch: BranchId) -> None:
        """Release the state and the slot of a branch that is complete on the server."""
        self.in_doubt.pop(branch, None)
        self.slots.give(branch)

    async def recover(self) -> Collection[Branch]:
        """List the prepared branches, and release the slots of those completed elsewhere."""
        unsettled = self.by_branch.keys() | self.in_doubt.keys()
        held = {branch for branch, _ in self.slots.holders()} - unsettled
        prepared = await self.finisher.recover(self.binding.log)
        for branch in held - {listed.id for listed in prepared}:
            self.slots.give(branch)
        return prepared

    async def may_carry(self, home: Home) -> bool:
        """Return True if commits in this database can write to the decision log."""
        reply = await self.finisher.ask(statements.can_carry(home.may_write))
        return reply.succeeded and set(reply.rows[0]) == {"t"}

    def close(self) -> None:
        for branch in list(self.by_branch.values()):
            branch.lose(f"{self._name} was closed")
            self.drop(branch)
        self.pool.close()
        self.finisher.close()

    async def wait_closed(self) -> None:
        """Wait, after `close`, until no task is left on the event loop."""
        await self.pool.wait_closed()
        await self.finisher.wait_closed()

    async def connect(self) -> ServerConnection:
        """Open a connection and verify that it leads to the server that was first opened."""
        session = await self._source.connect()
        self._accept_server(session)
        return session

    def _accept_server(self, session: ServerConnection) -> None:
        """Record the session's server, or close the session and raise if it is the wrong one."""
        info = session.greeting
        if info.system_identifier != self.greeting.system_identifier:
            session.close()
            raise ConfigurationError(
                f"{self._name} now leads to a different PostgreSQL cluster than when it was "
                f"opened (system identifier {info.system_identifier}, not "
                f"{self.greeting.system_identifier}): point its url back, or restart"
            )
        if other := copies.at(info.life, self.copies):
            session.close()
            raise ConfigurationError(
                f"{self._name} now leads to the server of {other!r}, which is a clone of its own "
                "server: point their urls to separate servers again"
            )
        if info.in_recovery:
            session.close()
            raise DatabaseUnavailable(f"{self._name} is currently a standby: waiting for a primary")
        self.finisher.lives.saw(info)

    async def life(self) -> int:
        """Connect and return the server's current incarnation."""
        session = await self.connect()
        session.close()
        return session.greeting.life

    async def _refuse_copy(self, info: Greeting) -> None:
        """Reject a connection to a clone, such as another shard, where recovery would not look."""
        current = self.finisher.lives.present
        if current and info.life not in (0, current) and info.life != await self.life():
            raise ConfigurationError(
                f"the connection leads to another server than participant {self._name!r}, made "
                "from the same backup: enlist it with the participant of its own server"
            )

    def _holders(self) -> str:
        ids = [
            branch.xid.transaction for branch in self.by_branch.values() if branch.lease is not None
        ]
        listed = ", ".join(ids[:3])
        return f"{listed} and {len(ids) - 3} more" if len(ids) > 3 else listed or "others"
