"""The MySQL and MariaDB participant: the interfaces for applications and for the coordinator."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, cast

from syncpoint.adapter import (
    FINISHED,
    Branch,
    BranchActivity,
    BranchId,
    BranchOutcome,
    ConfigurationError,
    DatabaseSchema,
    EnlistmentHandle,
    Finding,
    LockWait,
    LogId,
    Participant,
    ParticipantBinding,
    Settings,
    Transaction,
    TransactionError,
    URLSource,
    Verdict,
    Vote,
    VoteKind,
    Xid,
    _BranchSession,
    _current_reader,
    _InspectedSession,
    _reject_left_out,
    _run_background_job,
    check_name,
    check_pool_size,
    create_handle,
    log_event,
    require_await,
    require_transaction,
    requires_extra,
    run_in_thread,
)

from ..orm import (
    check_flush_option,
    enlist_django,
    is_from_package,
    watch_database,
    watched_databases,
)
from ..orm.direct_writes import lend_async_connection, lend_connection
from ..orm.interface import SQLDatabase, unwrap_proxy
from .branch import READ_ONLY_TOKEN, MySQLBranch
from .check import check_database, format_user_sql
from .connection import BlockingMySQLConnection, MySQLConnection
from .database import MySQLDatabase
from .deadlines import end_overdue_sessions
from .lock_waits import LockWaitReader
from .orm import MySQLORMDatabase, run_in_greenlet
from .reader import MySQLReader
from .recovery import BranchRecovery
from .schema import MySQLSchema
from .url import MySQLURL

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
    from sqlalchemy.orm import Session

    from ..orm.django.connections import DjangoAlias
    from ..orm.sqlalchemy.explicit_enlist import SQLAlchemyIntegration

logger = logging.getLogger("syncpoint.mysql")

HOUSEKEEPING_SECONDS = 20.0
MAX_STARTUP_PURGE_SECONDS = 2.0
_DRIVERS = {False: ("aiomysql", "asyncmy"), True: ("pymysql", "MySQLdb")}
_DRIVER_FIX = "call commit() or rollback() first, or enlist it before its first statement"
_inherited_from_parent: list[object] = []
"""What was open at a fork. The sockets belong to the parent, so they must never be closed."""


class _DefaultMySQLPoolSize(int):
    """The default of `pool_size`, which unlike an explicit 20 keeps an engine's lower limit."""


_DEFAULT_POOL_SIZE: int = _DefaultMySQLPoolSize(20)


class MySQL:
    """A MySQL or MariaDB database that participates in global transactions.

    No connection is made until a coordinator opens the participant.

    The URL must name a database, and accepts only these options:

    - `ssl_mode`: `DISABLED`, `REQUIRED`, `VERIFY_CA` or `VERIFY_IDENTITY`. Without a TLS option,
      connections are not encrypted.
    - `ssl_ca`, `ssl_cert`, `ssl_key`: certificate files. `ssl_ca` alone means `VERIFY_IDENTITY`.
    - `unix_socket`, `charset`, `connect_timeout`, `ssl_verify_cert`, `ssl_verify_identity` and
      `ssl_disabled`, as in PyMySQL.

    If a process stalls before its vote, another process ends its sessions a few seconds after the
    deadline. Without one, the server ends pooled sessions after they have been idle for the
    transaction's timeout plus 60 seconds.

    A snapshot rejects locking reads, `CALL`, `DO` and `SET` with a subquery or a function call,
    because they can see newer rows. It cannot detect a locking read inside a view or function, or
    on SQLAlchemy's raw cursor. DDL on Syncpoint's tables, or on a table that the snapshot has read,
    waits until the snapshot ends. If the snapshot deadlocks with DDL, its later queries fail.

    For a participant that was given a URL:

    - On `connection()`, `rowcount` counts changed rows, which is the driver's default. On
      `session()`, it counts matched rows, as usual in SQLAlchemy, except for `CALL`.
    - If a transaction may have changed session state, for example with `SET`, Syncpoint closes the
      connection afterwards. Otherwise it resets the connection and reuses it.
    - Syncpoint skips that reset if the server has `init_connect`, or the MariaDB account has
      `MAX_STATEMENT_TIME`, because a reset would discard their effects. A user variable that a
      trigger or stored function assigns can then reach the next transaction.

    For a participant that was given an engine:

    - Connections come from a copy of the engine's pool, and count rows as the engine does.
      Syncpoint closes one after a transaction that may have changed session state, but can miss a
      user variable that a trigger or stored function assigns.
    - With `auto_enlist`, connections come from the engine's own pool. Only the statements of
      `connection()` and `session()` make Syncpoint close one.
    - If the engine is synchronous and the function asynchronous, or the reverse, Syncpoint connects
      with the engine's URL and isolation level. It runs the engine's listeners as on PostgreSQL.
    - On asyncmy, `connection()` also accepts aiomysql's `Cursor`, `DictCursor`, `SSCursor` and
      `SSDictCursor`. You can catch its errors with the exception classes of either driver.

    Args:
        name: The participant's name in log records and messages.
        url: A `mysql://` or `mariadb://` URL with or without a `+driver`, a `sqlalchemy.URL`, a
            pydantic `MySQLDsn` or `SecretStr`, or a SQLAlchemy engine.
        pool_size: Maximum number of transactions that use this database concurrently. Up to four
            more connections are used for recovery and deadlock detection, and as many as
            `pool_size` for snapshots. If it is omitted, an engine's smaller limit (`pool_size` plus
            `max_overflow`) applies to transactions.
        auto_enlist: With `"strict"`, every session and connection of the engine joins the
            transaction in which it is used. Call its `commit()` before the function returns.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        name: str,
        url: URLSource | Engine | AsyncEngine,
        *,
        pool_size: int = _DEFAULT_POOL_SIZE,
        auto_enlist: Literal[False, "strict"] = False,
    ) -> None:
        self._name = check_name(name)
        self._engine: Any = url if hasattr(url, "dialect") else None
        self._url = MySQLURL.parse(name, getattr(self._engine, "url", url))
        self._url.fetch_password = self._fetch_password
        self._at_once = self._pool_size = int(check_pool_size(name, pool_size))
        self._database: MySQLDatabase | None = None
        self._django: DjangoAlias | None = None
        """The `DjangoAlias`, if `syncpoint.django` created the participant."""
        self._sqlalchemy: SQLAlchemyIntegration | None = None
        if self._engine is not None or auto_enlist:
            sqlalchemy = self._load_sqlalchemy(auto_enlist=auto_enlist)
            if not auto_enlist:
                sqlalchemy.copy_pool(0 if pool_size is _DEFAULT_POOL_SIZE else pool_size)
            if pool_size is _DEFAULT_POOL_SIZE and sqlalchemy.engine is not None:
                from ..orm.sqlalchemy.sqlalchemy_compat import cap_at_pool_limit

                # More would queue in the engine's pool, which rejects nothing under overload.
                self._at_once = cap_at_pool_limit(sqlalchemy.engine.pool, pool_size)
        self.blocking = BlockingMySQL(self)
        """The synchronous API."""

    @property
    def name(self) -> str:
        """The participant's name in log records and messages."""
        return self._name

    @property
    def at_once(self) -> int:
        """The maximum number of concurrent transactions; see `ConcurrencyBounded`."""
        return self._at_once

    def __repr__(self) -> str:
        return f"<MySQL {self._name!r} {self._url} {'open' if self._database else 'closed'}>"

    # The application's interface.

    def connection(self, *, lock: None = None) -> EnlistmentHandle[MySQLConnection]:
        """Return the current transaction's connection to this database.

        It comes from the participant's `AsyncEngine`, or else is one of aiomysql. The first call
        enlists the database. Later calls return the same connection, or the one given to `enlist`.
        In a `Coordinator.snapshot` block it reads the snapshot, and rejects locking reads, `CALL`
        and `DO`, which can see newer rows.

        Args:
            lock: Not supported. The commit checks the locks under which the transaction began.

        Returns:
            An object to `await` or to use with `async with`. Leaving the block neither commits nor
            closes the connection.

        Raises:
            TransactionError: No transaction is active.
            TransactionAborted: The server is unreachable, or no connection became free. Retryable.
        """
        method = f"{self._name}.connection()"
        if reader := self._find_reader(method, lock):
            return reader.create_handle(method, lambda: asyncio.sleep(0, reader.proxy))
        branches, transaction = self._begin_call(method, lock)

        async def connect() -> Any:
            uses_engine = bool(self._engine) and await run_in_greenlet(self._connect, transaction)
            return await branches.connect(transaction, wraps_orm=uses_engine)

        acquire = partial(lend_async_connection, transaction, self._orm_database, connect)
        return create_handle(transaction, method, acquire)

    def session(self, *, lock: None = None) -> EnlistmentHandle[AsyncSession]:
        """Return the current transaction's SQLAlchemy session, which is flushed before the commit.

        It uses the same connection as `connection`. `before_commit` listeners run before the
        vote, and `after_commit` listeners after the commit. Objects stay readable afterwards.
        In a `Coordinator.snapshot` block it reads the snapshot, also after its `commit()`.

        Args:
            lock: Not supported.

        Returns:
            An object to `await` or to use with `async with`.

        Raises:
            ConfigurationError: SQLAlchemy is not installed.
            TransactionError: As for `connection`, or the transaction has another connection.
        """
        method = f"{self._name}.session()"
        if reader := self._find_reader(method, lock):
            get_session = self._load_sqlalchemy().snapshot_session
            return reader.create_handle(method, partial(run_in_greenlet, get_session, reader))
        _, transaction = self._begin_call(method, lock)
        self._load_sqlalchemy()
        acquire = partial(run_in_greenlet, self._get_session, transaction)
        return create_handle(transaction, method, acquire)

    def enlist(
        self, connection: Any, *, lock: None = None, flush_on_commit: bool = False
    ) -> Coroutine[Any, Any, None]:
        """Enlist a caller-owned connection or session in the current transaction.

        It becomes the transaction's only connection to this database. When the transaction ends,
        it is idle again, or closed if the branch could not be finished on it.

        Do not let it reconnect, as `ping(reconnect=True)` does, because later statements would run
        outside the transaction. Without `auto_enlist` or `flush_on_commit`, a session's
        `rollback()` or `close()` aborts the transaction, so close it after the function has
        returned.

        After a switchover, a driver's connection to the read-only server reports error 1290. The
        next `enlist()` closes it, and you must open a new one. If the server is unreachable at the
        deadline, a synchronous connection waits for its own `read_timeout`.

        Args:
            connection: A connection of aiomysql or asyncmy, or a SQLAlchemy `AsyncSession` or
                `AsyncConnection` on one of them, which may have read. A driver's
                connection must have no open transaction.
            lock: Not supported.
            flush_on_commit: Make SQLAlchemy's `commit()` flush instead of raising an error.

        Returns:
            A coroutine, which must be awaited.

        Raises:
            TransactionError: The transaction already has another connection to this database.
            ConfigurationError: The connection has the wrong type, server, database or user, or is
                in a transaction that has written or holds locks.
        """
        method = f"{self._name}.enlist()"
        branches, transaction = self._begin_call(method, lock)
        check_flush_option(connection, flush_on_commit)

        async def enlist() -> None:
            if is_from_package(connection, "sqlalchemy"):
                call = partial(self._load_sqlalchemy().enlist, flush_on_commit=flush_on_commit)
                await run_in_greenlet(call, transaction, connection)
            else:
                await branches.enlist(transaction, connection)

        return require_await(transaction, method, enlist())

    def _begin_call(
        self, method: str, lock: object, *, blocking: bool = False
    ) -> tuple[OpenBranches, Transaction]:
        if lock is not None:
            raise ConfigurationError(
                f"{self._name} cannot check fencing tokens, which needs PostgreSQL: omit lock=. A "
                "transaction that begins in the lock's block commits only while the lock is held"
            )
        if _current_reader(self, method, blocking=blocking):
            raise TransactionError(
                f"{method} was called in a snapshot, which only its own connection can read: use "
                "connection() or session()"
            )
        # The branch reports each statement that writes.
        transaction = require_transaction(method, blocking=blocking, read_only=True)
        return self._require_open(), transaction

    def _find_reader(
        self, method: str, lock: object, *, blocking: bool = False
    ) -> MySQLReader | None:
        return _current_reader(self, method, blocking=blocking) if lock is None else None

    def _load_sqlalchemy(
        self, *, auto_enlist: Literal[False, "strict"] = False
    ) -> SQLAlchemyIntegration:
        if self._sqlalchemy is None:
            with requires_extra("sqlalchemy"):
                from ..orm.sqlalchemy.explicit_enlist import SQLAlchemyIntegration

            self._sqlalchemy = SQLAlchemyIntegration(
                self._name, self._sql_database, self._engine, auto_enlist=auto_enlist
            )
        return self._sqlalchemy

    def _connect(self, transaction: Transaction) -> bool:
        """Apply the engine's listeners. Return True if the transaction can use the engine."""
        if self._sqlalchemy is None:
            return False
        if self._sqlalchemy.uses_engine(transaction):
            self._sqlalchemy.connect(transaction)
            return True

        def lend() -> Any:
            is_new = self._orm_database.find_connection(transaction) is None
            return self._orm_database.connect_borrowed(transaction) if is_new else None

        if self._sqlalchemy.has_listeners("checkout") or self._sqlalchemy.has_listeners("connect"):
            self._sqlalchemy.run_listeners(transaction, lend)
        return False

    def _get_session(self, transaction: Transaction) -> Any:
        sqlalchemy = self._load_sqlalchemy()
        if not sqlalchemy.uses_engine(transaction):
            self._connect(transaction)
        return sqlalchemy.session(transaction)

    def _sql_database(self) -> SQLDatabase:
        self._require_open()
        return self._orm_database

    # The coordinator's interface.

    async def _fetch_password(self) -> str | None:
        """Return the password with which Django or the engine would connect now, if it is known."""
        if self._django is not None:
            url = await run_in_thread(self._django.read_url)
            return MySQLURL.parse(self._name, url).options.get("password")
        if self._engine is None:
            return None
        from ..orm.sqlalchemy.connect_arguments import fetch_connect_arguments

        engine = getattr(self._engine, "sync_engine", self._engine)
        arguments = await fetch_connect_arguments(engine, lambda _: {})
        password: str | bytes | None = arguments.get("password", arguments.get("passwd"))
        return password.decode() if isinstance(password, bytes) else password

    async def open(self, binding: ParticipantBinding) -> str:
        """Connect, check the server and create the marker table; see `Participant.open`."""
        if self._database is not None and self._database.is_open:
            raise ConfigurationError(
                f"participant {self._name!r} is already open: give each coordinator its own"
            )
        await self.close()
        if self._django is not None:
            self._url = MySQLURL.parse(self._name, self._django.read_url())
            self._url.fetch_password = self._fetch_password
        level = None  # for functions that cannot use the engine, since its API is the other one
        if self._engine is not None:
            from ..orm.sqlalchemy.connect_arguments import install_probe
            from ..orm.sqlalchemy.explicit_enlist import get_modes

            # Adding a listener later could disturb a thread that is connecting.
            install_probe(getattr(self._engine, "sync_engine", self._engine))
            level = get_modes(self._engine).get("isolation_level")
        self._unopened = watched_databases.UnopenedDatabase(
            self, MySQLORMDatabase.dialects, self._url.is_named_by
        )
        watch_database(self._unopened, self._engine)
        database = MySQLDatabase(self._name, self._url, self._pool_size, level)
        try:
            await database.open(may_create=not binding.is_check)
            with suppress(TimeoutError):  # a short-lived process has no other chance to purge
                async with asyncio.timeout(MAX_STARTUP_PURGE_SECONDS):
                    await self._purge_markers(database, binding)
        except BaseException:
            database.close()
            raise
        self._database = database
        self._log = binding.log
        self._branches = OpenBranches(self, database)
        self._orm_database = MySQLORMDatabase(self._branches, self._engine)
        watch_database(self._orm_database, self._engine)
        self._housekeeping = asyncio.create_task(self._run_housekeeping(database, binding))
        return f"mysql:{database.identity}/{database.schema}"

    async def is_apart_from(self, other: Participant) -> bool:
        """Check whether `other` is a copy on another server; see `CloneDetector.is_apart_from`."""
        if not isinstance(other, MySQL):
            return False
        try:
            return await self._require_open().database.is_apart_from(other._require_open().database)
        except TransactionError as error:
            problem = f"cannot tell whether {self._name!r} is a copy of {other.name!r}"
            raise ConfigurationError(f"{problem}: {error}") from error

    async def close(self) -> None:
        """Close all connections. Open branches are rolled back; prepared ones stay prepared."""
        database, self._database = self._database, None
        if database is None:
            return
        watched_databases.remove(self._orm_database)
        if not database.is_open:
            _inherited_from_parent.append((self._branches, self._housekeeping))
            return
        database.close()
        for branch in self._branches.by_id.values():
            branch.release(close=True)
        self._housekeeping.cancel()
        await asyncio.wait({self._housekeeping})
        if self._sqlalchemy is not None:
            await self._sqlalchemy.close()

    async def prepare(self, xid: Xid) -> Vote:
        """Prepare a branch if it has written; see `Participant.prepare`."""
        if (own := self._require_open().by_id.get(xid.branch)) is None:
            return Vote(VoteKind.ABORTED, reason=f"{self._name} has no open branch {xid}")
        async with own.lock:
            return await own.prepare()

    async def commit(self, branch: Branch) -> BranchOutcome:
        """Commit a prepared or read-only branch; see `Participant.commit`."""
        return await self._require_open().finish(branch, commit=True)

    async def rollback(self, branch: Branch) -> BranchOutcome:
        """Roll back a branch in any state; see `Participant.rollback`."""
        return await self._require_open().finish(branch, commit=False)

    async def commit_one_phase(self, branch: Branch) -> tuple[Verdict, str, bool]:
        """Commit an unprepared branch as the decision; see `OnePhase.commit_one_phase`."""
        branches = self._require_open()
        if (own := branches.by_id.get(branch.xid.branch)) is None:
            return Verdict.ABORT, f"{self._name} has no open branch {branch.xid}", True
        async with own.lock:
            try:
                return await own.commit_one_phase()
            finally:
                branches.forget(own)

    async def recover(self) -> Collection[Branch]:
        """List the prepared branches of the coordinator's log; see `Participant.recover`."""
        branches = self._require_open()
        branches.database.is_used = True
        # Chosen before the listing, which can miss a branch that prepares while it runs.
        waiting = {own.xid: own for own in branches.by_id.values() if own.awaits_decision}
        xids = await branches.recovery.list_in_doubt(self._log)
        for xid in waiting.keys() - xids:
            await branches.release_finished(waiting[xid])
        return [Branch(xid, self._name) for xid in xids]

    async def _end_overdue_sessions(self) -> int:
        """End the unprepared branches that have passed their deadline; see `SessionTerminator`."""
        database = self._require_open().database
        return len(await database.run(partial(end_overdue_sessions, self._log)))

    async def _probe_login(self) -> None:
        await self._require_open().database.probe_login()

    def _has_connection(self) -> bool:
        return self._database is not None and (
            self._database.pool.has_idle
            or any(branch.session is not None for branch in self._branches.by_id.values())
        )

    async def _open_reader(self, *, blocking: bool) -> MySQLReader:
        database = self._require_open().database
        reader = MySQLReader(self._orm_database, database, self._log, blocking=blocking)
        lend = self._django.open_snapshot if self._django and blocking else None
        if reader.engine is not None and reader.engine.dialect.is_async != blocking:
            from ..orm.sqlalchemy.snapshots import lend_snapshot as lend
        elif self._sqlalchemy is not None:
            alternative = "a driver of the snapshot's kind"
            self._sqlalchemy.require_no_listeners("checkout", alternative)
            self._sqlalchemy.require_no_listeners("connect", alternative)
        await reader.open(lend)
        return reader

    def describe_branch(self, xid: Xid) -> BranchActivity | None:
        """Return what an open branch is doing; see `LockWaitReporter.describe_branch`."""
        own = self._branches.by_id.get(xid.branch) if self._database else None
        return None if own is None else own.describe()

    def find_session(self, xid: Xid) -> _BranchSession | None:
        """Identify the session of a running branch; see `RunningBranchReporter.find_session`."""
        if (activity := self.describe_branch(xid)) is None:
            return None
        return _BranchSession(self.name, xid.branch, int(activity.session.partition("@")[0]))

    async def _inspect_sessions(
        self, sessions: Mapping[Xid, _BranchSession]
    ) -> Mapping[Xid, _InspectedSession]:
        """See `SessionControl`."""
        running = await self._require_open().recovery.list_running(list(sessions))
        return {xid: _InspectedSession(sessions[xid]) for xid in running}

    async def _end_session(self, xid: Xid, session: _BranchSession) -> None:
        """See `SessionControl`."""
        await self._require_open().recovery.end_running(xid, str(session.session))

    async def read_lock_waits(self, sessions: Collection[str]) -> Sequence[LockWait]:
        """Return the waits for InnoDB's locks; see `LockWaitReporter.read_lock_waits`."""
        return await self._require_open().lock_waits.read(sessions)

    async def check(self, log: LogId | None, settings: Settings) -> Sequence[Finding]:
        """Inspect the server, the privileges and the tables; see `Checkable.check`."""
        return await check_database(self._url)

    def role_sql(self) -> str:
        """Return the SQL that creates a user with the needed privileges; see `Checkable`."""
        return format_user_sql(self._name, self._url)

    def schemas(self) -> Sequence[DatabaseSchema]:
        """Return the tables that the participant needs; see `SchemaProvider`."""
        return [MySQLSchema(self._name, self._url)]

    async def _run_housekeeping(self, database: MySQLDatabase, binding: ParticipantBinding) -> None:
        async def run_round() -> None:
            if not database.is_used:  # the processes that use or sweep it do this work
                database.is_dormant = True
                return
            database.is_used = False
            with suppress(TransactionError):  # the purge reports an unavailable server
                await database.find_non_transactional_tables()
            await self._purge_markers(database, binding)

        if binding.notes is not None:
            await _run_background_job("mysql-housekeeping", run_round, HOUSEKEEPING_SECONDS)

    async def _purge_markers(self, database: MySQLDatabase, binding: ParticipantBinding) -> None:
        try:
            if binding.notes is not None:
                await database.markers.purge(binding.log, binding.notes)
        except TransactionError as error:
            message = "%s could not purge its markers: %s"
            name = self._name
            log_event(
                logger, logging.WARNING, "purge-failed", message, name, error, participant=name
            )

    def _require_open(self) -> OpenBranches:
        if self._database is None or not self._database.is_open:
            _reject_left_out(self)
            raise ConfigurationError(
                f"participant {self._name!r} is not open in this process: name it in "
                "Coordinator(participants=[...]), and work inside `async with coordinator`"
            )
        return self._branches


class BlockingMySQL:
    """Synchronous API of a `MySQL` participant, available as `MySQL.blocking`."""

    def __init__(self, participant: MySQL) -> None:
        self._participant = participant

    def connection(self, *, lock: None = None) -> BlockingMySQLConnection:
        """Return the current transaction's connection, of the `Engine` or else of PyMySQL."""
        if reader := self._find_reader("connection", lock):
            return cast(BlockingMySQLConnection, reader.proxy)
        branches, transaction = self._begin_call("connection", lock)
        django = self._participant._django
        uses_engine = self._participant._connect(transaction)
        connect = partial(branches.connect, transaction, wraps_orm=uses_engine)
        connection: BlockingMySQLConnection = (
            django.join() if django else transaction.run(connect())
        )
        return lend_connection(transaction, self._participant._orm_database, connection)

    def session(self, *, lock: None = None) -> Session:
        """Return the current transaction's SQLAlchemy `Session`; see `MySQL.session`."""
        if reader := self._find_reader("session", lock):
            return cast("Session", self._participant._load_sqlalchemy().snapshot_session(reader))
        _, transaction = self._begin_call("session", lock)
        session: Session = self._participant._get_session(transaction)
        return session

    def enlist(self, connection: Any, *, lock: None = None, flush_on_commit: bool = False) -> None:
        """Enlist a caller-owned connection or session; see `MySQL.enlist`.

        `connection` is a connection of PyMySQL or mysqlclient, a SQLAlchemy `Session` or
        `Connection`, or `django.db.connection`.
        """
        branches, transaction = self._begin_call("enlist", lock)
        check_flush_option(connection, flush_on_commit)
        if is_from_package(connection, "sqlalchemy"):
            sqlalchemy = self._participant._load_sqlalchemy()
            sqlalchemy.enlist(transaction, connection, flush_on_commit=flush_on_commit)
        elif not enlist_django(self._participant, transaction, connection):
            transaction.run(branches.enlist(transaction, connection))

    def _find_reader(self, name: str, lock: object) -> MySQLReader | None:
        method = f"{self._participant.name}.blocking.{name}()"
        return self._participant._find_reader(method, lock, blocking=True)

    def _begin_call(self, name: str, lock: object) -> tuple[OpenBranches, Transaction]:
        method = f"{self._participant.name}.blocking.{name}()"
        return self._participant._begin_call(method, lock, blocking=True)


class OpenBranches:
    """Begins a transaction's branch on first use, and keeps it until it has finished."""

    def __init__(self, participant: MySQL, database: MySQLDatabase) -> None:
        self.database = database
        self.recovery = BranchRecovery(database)
        self.lock_waits = LockWaitReader(database, self.recovery)
        self.by_id: dict[BranchId, MySQLBranch] = {}
        self.by_transaction: dict[Transaction, MySQLBranch] = {}
        self.participant = participant
        self._joining = asyncio.Lock()

    async def join(self, transaction: Transaction) -> MySQLBranch:
        """Return the transaction's branch. A new one has no session yet."""
        await transaction.admit()
        # The tasks of one transaction may arrive together, and must share one branch.
        async with self._joining:
            if transaction not in self.by_transaction:
                await self.database.expect_branch()
                # Only a rollback after a prepare can report a heuristic outcome.
                one_phase = not (
                    self.database.non_transactional_tables or self.database.loses_one_phase_commits
                )
                xid = await transaction.enlist(self.participant, one_phase=one_phase)
                branch = MySQLBranch(transaction, xid, self.database, self.recovery)
                self.by_transaction[transaction] = branch
                self.by_id[xid.branch] = branch
            return self.by_transaction[transaction]

    async def connect(self, transaction: Transaction, *, wraps_orm: bool = False) -> Any:
        """Return the transaction's connection, which is a pooled one unless it has another.

        With `wraps_orm`, an ORM's connection is returned in a proxy, as a pooled one is.
        """
        branch = await self._begin(transaction)
        return branch.proxy if wraps_orm and branch.is_in_orm else branch.connection

    async def enlist(
        self, transaction: Transaction, connection: Any, fix: str = _DRIVER_FIX
    ) -> MySQLBranch:
        """Begin the branch on a driver's connection. `fix` is for one that is in a transaction."""
        known = self.by_transaction.get(transaction)
        drivers = _DRIVERS[transaction.blocking]
        is_driver = hasattr(connection, "cursor") and is_from_package(connection, *drivers)
        if not is_driver and (known is None or known.connection is not connection):
            raise ConfigurationError(
                f"{self.database.name} cannot enlist a {type(connection).__module__}."
                f"{type(connection).__name__} here: give a connection of {' or '.join(drivers)}"
            )
        transaction.has_external_connection = True
        branch = await self._begin(transaction, connection, fix)
        if unwrap_proxy(branch.connection) is not unwrap_proxy(connection):
            raise TransactionError(
                f"the transaction already has another connection to {branch.name}: call enlist() "
                "first, and for one connection only"
            )
        return branch

    async def _begin(self, transaction: Transaction, own: Any = None, fix: str = "") -> MySQLBranch:
        branch = await self.join(transaction)
        async with branch.lock:
            if branch.connection is None and not transaction.is_over:
                await branch.begin(own, fix)
                proxy = BlockingMySQLConnection if transaction.blocking else MySQLConnection
                branch.proxy = proxy(branch)
                branch.connection = branch.proxy if own is None else own
            branch.ensure_active()
        return branch

    async def finish(self, branch: Branch, *, commit: bool) -> BranchOutcome:
        """Commit or roll back a branch: on its own session if it began here, or by recovery."""
        if (own := self.by_id.get(branch.xid.branch)) is not None:
            async with own.lock:
                outcome = await (own.commit() if commit else own.roll_back())
            # Not after an exception: the coordinator retries, and needs the branch's state.
            self.forget(own)
            return outcome
        if branch.token == READ_ONLY_TOKEN:
            return FINISHED  # it has no marker, which recovery would take for a rollback
        if commit:
            return await self.recovery.commit(branch.xid)
        return await self.recovery.roll_back(branch.xid)

    async def release_finished(self, branch: MySQLBranch) -> None:
        """Remove a branch that another process has finished, unless it is being finished here."""
        if branch.awaits_decision:
            async with branch.lock:
                try:
                    await branch.recycle_session()
                finally:
                    self.forget(branch)

    def forget(self, branch: MySQLBranch) -> None:
        """Remove a branch, and close its session if it still has one."""
        self.by_id.pop(branch.xid.branch, None)
        self.by_transaction.pop(branch.transaction, None)
        branch.release(close=True)
