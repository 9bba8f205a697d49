"""The reader of a consistent snapshot; see `SnapshotReader` and `Coordinator.snapshot`.

Its transaction is a read-only XA transaction that is never prepared. After the end of an ordinary
one, the next query would silently take a new snapshot. In this one, the server rejects COMMIT,
ROLLBACK and implicit commits.

MySQL cannot export a snapshot, so a connection of the engine or of Django is opened beforehand.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from pymysql.constants import ER

from syncpoint.adapter import (
    Branch,
    ConfigurationError,
    LogId,
    TransactionError,
    Xid,
    run_in_thread,
)

from ..orm.interface import ORMReader
from .branch import READ_ONLY_TOKEN
from .connection import BlockingMySQLConnection, MySQLConnection
from .database import MySQLDatabase
from .drivers import AsyncServerSession, BlockingServerSession, ServerSession, execute_on_dbapi
from .errors import DatabaseUnavailable, ServerError, get_error_code
from .orm import MySQLORMDatabase, run_in_greenlet
from .recovery import BranchRecovery
from .statements import is_consistent_read

_MODES = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY"
_TAKE_SNAPSHOT = "SELECT @@read_only, identity FROM syncpoint_state LIMIT 1"
"""InnoDB takes the snapshot of all tables at the first read. The variable prevents caching."""
_ENDS_TRANSACTION = (ER.LOCK_DEADLOCK, ER.LOCK_WAIT_TIMEOUT, ER.LOCK_TABLE_FULL, ER.CHECKREAD)


class MySQLReader(ORMReader):
    """One snapshot's session in one database. A connection proxy uses it in place of a branch."""

    needs_commits = True
    database: MySQLORMDatabase
    session: ServerSession

    def __init__(
        self, orm: MySQLORMDatabase, server: MySQLDatabase, log: LogId, *, blocking: bool
    ) -> None:
        super().__init__(orm, orm.engine, blocking=blocking)
        self.name = server.name
        self._server = server
        self._log = log
        self._endings: Sequence[str] = ()
        self._is_over = False
        self._is_pooled = False
        self._failure: BaseException | None = None

    async def open(self, lend: Callable[[ORMReader], object] | None) -> None:
        """Get a pooled session, or else the ORM's connection that `lend` passes to `attach`."""
        if lend is None:
            acquire = self._server.readers.acquire
            self.session, _ = await acquire(ServerSession.require_primary, blocking=self.blocking)
            self._is_pooled = True
        elif self.blocking:  # the engine's listeners may read context variables
            borrow = partial(copy_context().run, self._borrow, lend)
            await run_in_thread(borrow, lambda _: self.leave())
        else:
            await run_in_greenlet(self._borrow, lend)
        self._server.snapshot_sessions.add(self.session)
        self._thread_id = self.session.connection.thread_id()
        self.proxy: Any = (BlockingMySQLConnection if self.blocking else MySQLConnection)(self)

    def _borrow(self, lend: Callable[[ORMReader], object]) -> None:
        try:
            lend(self)
        except Exception as error:  # the engine's creator and listeners may raise anything
            self.leave()
            if isinstance(error, TransactionError):
                raise
            cause = self._server.url.redact(error)
            raise DatabaseUnavailable(f"{self.name} provided no connection: {cause}") from error
        self.cleanup.callback(self._give_back)

    def attach(self, connection: Any) -> None:
        """Keep the ORM's connection for `start`."""
        kind = BlockingServerSession if self.blocking else AsyncServerSession
        self.session = kind(self.name, getattr(connection, "driver_connection", connection))
        self.session.is_enlisted = True
        self._dbapi_connection = connection

    def _give_back(self) -> None:
        """End the transaction on the ORM's connection, or else close that."""
        session = self.session
        self._is_over = True
        self._server.snapshot_sessions.discard(session)
        with suppress(TransactionError):
            if not (session.is_closed or session.lock.locked()):
                for statement in self._endings:
                    execute_on_dbapi(self.name, self._dbapi_connection, statement)
                return
        session.disconnect()

    def connect_borrowed(self) -> Any:
        """Return a SQLAlchemy `Connection` on `proxy`."""
        return self.database.lend(self.proxy)

    def is_own(self, connection: object) -> bool:
        """Return True for `proxy`."""
        return connection is self.proxy

    async def list_prepared(self) -> Collection[Xid]:
        """List the log's prepared branches on the server that takes the snapshot."""
        return await BranchRecovery(self._server).list_prepared(self._log, self.session.execute)

    async def start(self, commits: Sequence[Branch]) -> Collection[Branch]:
        """Take the snapshot, and return the commits whose markers it lacks."""
        session = self.session
        markers = self._server.markers
        xa_id = f"'syncpoint-snapshot:{secrets.token_hex(16)}'"
        self._endings = f"XA END {xa_id}", f"XA ROLLBACK {xa_id}"
        try:
            rows = await session.execute(_MODES, f"XA START {xa_id}", _TAKE_SNAPSHOT)
            if session.check_primary(rows) != [self._server.identity]:
                problem = f"a connection of {self.name} does not lead to {self._server.url}"
                raise ConfigurationError(f"{problem}: give the engine that address")
        except TransactionError:
            session.close()  # or a pool would keep providing one to a demoted server
            raise
        written = {branch.xid: branch for branch in commits if branch.token != READ_ONLY_TOKEN}
        missing = [written[xid] for xid in await markers.find_missing(written, session.execute)]
        # Age proves nothing: a branch that MariaDB has lost can be older than purged markers. Its
        # marker is still locked, though. A free one shows that the branch ends before a restart.
        with suppress(ServerError):
            if missing and False not in [await markers.has_committed(b.xid) for b in missing]:
                await self.restart()
                return await self.start(())
        return missing

    async def restart(self) -> None:
        """End the transaction, if there is one."""
        if self._endings:
            await self.session.execute(*self._endings)
            self._endings = ()

    async def close(self) -> None:
        """Return the session to its pool without any state, or else close it."""
        session = self.session
        is_pooled = self._is_pooled
        self._is_over = True
        self._is_pooled = False
        if not is_pooled:
            return await (run_in_thread(self.leave) if self.blocking else self.aleave())
        self._server.snapshot_sessions.discard(session)
        try:
            if session.lock.locked() or not session.setup:
                session.close()
            else:
                await session.execute(*session.setup, reset=True)  # also ends the transaction
        except TransactionError:
            session.close()
        finally:
            self._server.readers.release(session)

    @property
    def is_active(self) -> bool:
        """True while the application may use the snapshot."""
        return not self._is_over and self._server.is_open

    def ensure_active(self) -> None:
        """Raise `TransactionError` unless `is_active`."""
        if not self.is_active:
            raise TransactionError(
                f"this connection to {self.name} belongs to a snapshot that is over or runs in "
                "another process: get a connection in each snapshot"
            )

    def check_statement(self, connection: Any, statement: str | None) -> None:
        """Raise `TransactionError` unless the statement, or the next row, is from the snapshot."""
        self.ensure_active()
        if self._failure or self.session.connection.thread_id() != self._thread_id:
            cause = self._failure or "a reconnection"
            problem = f"the snapshot of {self.name} has ended after {cause}: take a new snapshot"
            raise TransactionError(problem) from self._failure
        if statement is not None and not is_consistent_read(statement):
            raise TransactionError(
                f"the snapshot of {self.name} is read-only, ends with its block, and runs single "
                "queries without locks, since locking reads see newer rows: run this "
                f"{' '.join(statement.split()[:1]).upper()} statement outside the block"
            )

    def note_error(self, error: BaseException) -> None:
        """Remember an error after which the server may have rolled back the transaction."""
        if get_error_code(error) in _ENDS_TRANSACTION:
            self._failure = error

    @contextmanager
    def guard(self, statement: str | None) -> Iterator[None]:
        """Run a statement of the application, or with None read its result, in the snapshot."""
        self.check_statement(None, statement)
        try:
            yield
        except BaseException as error:
            self.note_error(error)
            raise
