"""The read-only PostgreSQL connections of a `Coordinator.snapshot` block.

Such a block reads several databases as of one moment. To find that moment, the coordinator briefly
*freezes* the decision log, which holds back its writers.

The snapshot is taken on a connection of a separate pool, so no code of the application runs while
the log is frozen. A connection of the engine or of Django imports it later, which the server allows
only in the same database. Nothing begins a second transaction on any of these connections: once the
first has ended, statements fail.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Collection, Coroutine, Sequence
from contextlib import closing
from typing import Any, NoReturn, cast

import psycopg
from psycopg.pq import TransactionStatus

from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.model import Branch, Xid
from syncpoint.coordinator.runtime.loop_thread import run_on_loop
from syncpoint.coordinator.transaction.unawaited import AwaitTracker

from ...orm.interface import ORMReader, unwrap_proxy
from ..connection.psycopg_compat import detach_session
from ..connection.server_connection import ServerConnection
from ..connection.statement_text import find_transaction_end
from ..managed.async_connection import ManagedAsyncConnection
from ..managed.base import BaseManagedConnection, BranchContext
from ..managed.sync_connection import ManagedSyncConnection
from ..resource_manager import PostgresResourceManager
from ..sql import statements
from ..sql.responses import DatabaseUnavailable, PostgresReply
from ..twophase.connections import ROLLBACK_TIMEOUT
from . import inspection
from .database import PostgresDatabase

_MODES = "ISOLATION LEVEL REPEATABLE READ, READ ONLY, NOT DEFERRABLE"
_DECLARE_GUARD = (
    "DECLARE syncpoint_guard CURSOR WITH HOLD FOR SELECT "
    "pg_catalog.current_setting('COMMIT in a snapshot is not possible: it ends with its block')"
)
_OVER = "its snapshot is over"
_NO_XID = Xid(*cast(Any, ("snapshot",) * 4))
"""Names a snapshot in the debug records of its connections."""


class PostgresReader(ORMReader):
    """The `SnapshotReader` of a `PostgreSQL` participant."""

    needs_commits = False  # a branch stays listed until its commit is visible
    database: PostgresDatabase

    def __init__(
        self,
        database: PostgresDatabase,
        manager: PostgresResourceManager,
        session: ServerConnection,
        *,
        blocking: bool,
    ) -> None:
        super().__init__(database, database.engine, blocking=blocking)
        self._name = database.participant.name
        self._manager = manager
        self._session = session
        self._snapshot_id = ""
        self._managed: BaseManagedConnection[Any] | None = None
        self._guard = threading.Lock()
        self._is_closed = False

    @classmethod
    async def open(
        cls, database: PostgresDatabase, manager: PostgresResourceManager, *, blocking: bool
    ) -> PostgresReader:
        """Wait for a connection to the primary, or raise `DatabaseUnavailable`."""
        try:
            session = await manager.reader_pool.acquire(math.inf)
        except (psycopg.Error, TimeoutError) as error:
            name = database.participant.name
            dsn = database.participant._factory.dsn
            cause = dsn.redact(str(error))
            raise DatabaseUnavailable(f"{name} cannot be reached at {dsn}: {cause}") from error
        return cls(database, manager, session, blocking=blocking)

    async def execute(self, statement: str) -> PostgresReply:
        """Run a statement on the reader's own connection, or raise `DatabaseUnavailable`."""
        reply = await self._session.execute(statement.encode())
        if not reply.succeeded:
            raise DatabaseUnavailable(f"{self._name} could not take a snapshot: {reply}")
        return reply

    async def list_prepared(self) -> Collection[Xid]:
        manager = self._manager
        branches = await manager.completer.list_prepared(self._session, manager.binding.log)
        # A former primary may keep answering reads, without the commits since the failover.
        if self._session.server_info.incarnation != manager.completer.incarnations.current:
            self._session.found_dead = True  # the pool then closes its idle connections too
            self._session.close()
            raise DatabaseUnavailable(f"{self._name} has changed servers since it was connected")
        return [branch.xid for branch in branches]

    async def start(self, commits: Sequence[Branch]) -> Collection[Branch]:
        is_imported = self.engine is not None or self.database.participant._django is not None
        value = "pg_catalog.pg_export_snapshot()" if is_imported else "''"
        # A pooler may have changed servers since the listing.
        same_server = statements.same_server(self._session.server_info)
        reply = await self.execute(f"BEGIN {_MODES}; SELECT {value} WHERE {same_server}")
        if not reply.rows:
            raise DatabaseUnavailable(f"{self._name} has changed servers during the snapshot")
        self._snapshot_id = reply.rows[0][0] or ""
        self._session.channel.detach()  # a thread may poll the socket from now on
        return ()

    async def restart(self) -> None:
        if self._session.pgconn.transaction_status != TransactionStatus.IDLE:
            await self.execute("ROLLBACK")

    async def close(self) -> None:
        with self._guard:
            if self._is_closed:
                return
            self._is_closed = True
        session = self._session
        try:
            if self._managed is not None and self._managed._session is session:
                _end(self._managed)
            if session.is_connected and not session.is_clean:
                await session.execute(statements.ROLLBACK, ROLLBACK_TIMEOUT)  # and the reset
                session.statement_cache.forget(session.raw)
                is_idle = session.pgconn.transaction_status == TransactionStatus.IDLE
                if is_idle and session.statement_cache.needs_deallocation:
                    await session.deallocate(ROLLBACK_TIMEOUT)
        finally:
            self._manager.reader_pool.release(session)

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the coordinator's loop, as `Transaction.run` does."""
        return run_on_loop(self._manager.loop, coroutine)

    # The participant's `connection()` and `session()`.

    @property
    def _uses_engine(self) -> bool:
        engine = self.engine
        return bool(
            engine and engine.driver == "psycopg" and engine.dialect.is_async != self.blocking
        )

    async def connection(self) -> Any:
        """Return the psycopg connection of an asynchronous block."""
        may_wait = self._uses_engine or self.database.must_check_listeners
        if self._managed is not None or not may_wait:
            return self.get_connection()
        from sqlalchemy.util import greenlet_spawn

        return await greenlet_spawn(self.get_connection)

    def get_connection(self) -> Any:
        """Return the psycopg connection, from the engine if that has psycopg and the same API."""
        proxy = None
        if self._managed is None and self.engine is not None and not self._is_closed:
            if self._uses_engine:
                from ...orm.sqlalchemy.snapshots import lend_snapshot

                proxy = lend_snapshot(self).proxy
            else:
                alternative = "a postgresql+psycopg:// url, for the API of the snapshot"
                self.database.load_sqlalchemy().require_no_listeners("checkout", alternative)
                if self.database.must_check_listeners:
                    self.database.reject_skipped_tenant(cast(Any, self))
        with self._guard:
            self._check_open()
            if self._managed is None:
                self._managed = self._manage(proxy)
            return self._managed

    def _manage(self, proxy: Any) -> BaseManagedConnection[Any]:
        """Create the user's connection on that of the engine, or else on the reader's own."""
        loop = self._manager.loop
        context = BranchContext(self._name, _NO_XID, math.inf, math.inf, loop, None, AwaitTracker())
        kind = _SyncConnection if self.blocking else _AsyncConnection
        if proxy is None:
            self._session.needs_reset = True
            return kind(self._session, context)
        raw = unwrap_proxy(proxy.driver_connection)
        pgconn = raw.pgconn
        self.cleanup.callback(setattr, pgconn, "notice_handler", pgconn.notice_handler)
        self.cleanup.callback(setattr, pgconn, "notify_handler", pgconn.notify_handler)
        managed: BaseManagedConnection[Any] = kind(ServerConnection(raw), context)
        managed.lock = raw.lock
        self.cleanup.callback(_end, managed, proxy)
        return managed

    async def session(self) -> Any:
        """Return the SQLAlchemy session of an asynchronous block."""
        await self.database.import_sqlalchemy()
        from sqlalchemy.util import greenlet_spawn

        return await greenlet_spawn(self.get_session)

    def get_session(self) -> Any:
        self._check_open()
        return self.database.load_sqlalchemy().snapshot_session(self)

    def _check_open(self) -> None:
        if self._is_closed:
            raise TransactionError(f"{self._name} cannot be read any more: {_OVER}")

    # The ORMs; see `ORMReader`.

    def connect_borrowed(self) -> Any:
        return self.database.lend(cast(Any, self), self.get_connection())

    def is_own(self, connection: object) -> bool:
        return connection is self._managed

    def attach(self, connection: Any) -> None:
        try:
            with closing(connection.cursor()) as cursor:
                cursor.execute(f"SET TRANSACTION {_MODES}")
                cursor.execute(f"SET TRANSACTION SNAPSHOT '{self._snapshot_id}'")
                cursor.execute(_DECLARE_GUARD)
        except Exception as error:  # of any driver
            raise TransactionError(
                f"the ORM's connection cannot read the snapshot of {self._name}: {one_line(error)}"
                ". If a connection was lost, take a new snapshot"
            ) from error

    def check_statement(self, connection: Any, statement: object) -> None:
        _check(self._name, statement, is_open=inspection.is_in_transaction(connection))


def _check(name: str, statement: object, *, is_open: bool) -> None:
    if not is_open:
        raise TransactionError(
            f"the snapshot of {name} has ended, because its connection was lost or rolled back: "
            "take a new snapshot"
        )
    # The server's setting decides how backslashes end a string, so both readings are checked.
    if any(find_transaction_end(statement, standard_strings=each) for each in (True, False)):
        raise _end_error(name)


def _end_error(name: str) -> TransactionError:
    return TransactionError(
        f"a snapshot of {name} cannot be committed, rolled back or closed: it ends with its block. "
        "To continue after an error, use a savepoint"
    )


def _end(managed: BaseManagedConnection[Any], proxy: Any = None) -> None:
    """Reject further use, and close the session if a task or thread is still using it."""
    if not managed.end(_OVER):
        managed.abandon(_OVER)
        if proxy is not None and proxy.is_valid:
            # Its user may still wait on the socket.
            detach_session(unwrap_proxy(proxy.driver_connection))
            proxy.invalidate()


class _SnapshotChecks(BaseManagedConnection[Any]):
    """Rejects a statement that would end the snapshot or follow its end."""

    def commit(self) -> NoReturn:
        raise _end_error(self.context.participant)

    rollback = close = commit

    def _admit(self, query: object, parameters: object) -> bool:
        is_open = self.pgconn.transaction_status != TransactionStatus.IDLE
        may_end = query is not None and self._session.statement_cache.record(query, parameters)
        _check(self.context.participant, query if may_end else "", is_open=is_open)
        return True

    def report_early_end(self, reason: str = "") -> None:
        """Do nothing: no work was lost."""

    def _unusable_error(self) -> TransactionError:
        name = self.context.participant
        return TransactionError(f"this connection to {name} cannot be used: {self._end_reason}")


class _SyncConnection(_SnapshotChecks, ManagedSyncConnection[Any]):
    """The `psycopg.Connection` of a snapshot."""


class _AsyncConnection(_SnapshotChecks, ManagedAsyncConnection[Any]):
    """The `psycopg.AsyncConnection` of a snapshot."""

    def _end_exchange(self) -> None:
        self._session.channel.detach()  # the engine's connection may wait for the same socket
        super()._end_exchange()
