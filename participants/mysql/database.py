"""An open participant's database: connection pools, checks at startup, and its own statements."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256

import pymysql
from pymysql.constants import ER

from syncpoint.adapter import ConfigurationError, TransactionError, run_in_thread

from .check import NON_TRANSACTIONAL_TABLES, RECOVERY_FIX, find_fatal_setting, read_settings
from .drivers import AsyncServerSession, BlockingServerSession, Rows, ServerSession
from .errors import DatabaseUnavailable, ServerError
from .markers import MarkerTable
from .pool import IDLE_SECONDS, SessionPool
from .schema import CREATE_TABLES, SCHEMA_FIX
from .sql import OVERRIDE_DEFAULTS, XA_RECOVER, quote_name
from .url import MySQLURL

CONTROL_SESSIONS = 4
"""The sessions for recovery, KILL and lock waits, since branches may hold all others."""
STARTUP_IDLE_SECONDS = 8.0
"""How long an unused session is kept before the first branch, when none may ever come."""
_CONTROL_SETUP = (OVERRIDE_DEFAULTS, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
LOCATION = "@@hostname, @@port, @@datadir, database()"
_IS_RESTORABLE = (
    "@@init_connect = '' /*M! AND @@max_statement_time = @@global.max_statement_time */"
)
"""A reset discards the effects of `init_connect`, and MariaDB's time limit for the account."""
_IDENTITY = "SELECT identity FROM syncpoint_state LIMIT 1"  # whatever sql_select_limit is


class MySQLDatabase:
    """The database of the participant `name`, from `open` until `close`."""

    def __init__(self, name: str, url: MySQLURL, pool_size: int, level: str | None) -> None:
        self.name = name
        self.url = url
        setup = [f"SET NAMES {url.charset}, autocommit = 0"]  # as the drivers do by default
        setup.append(f"USE {quote_name(url.database)}")  # a reset forgets its character set
        connect = partial(self._connect, (*setup, "SET wait_timeout = 28800"))  # reports may pause
        self.readers = SessionPool(pool_size, connect, self.drop_sessions)
        """The sessions of snapshots, so that long reports do not take those of transactions."""
        self.snapshot_sessions: set[ServerSession] = set()
        if level not in (None, "AUTOCOMMIT"):
            setup.append(f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
        self.pool = SessionPool(pool_size, partial(self._connect, setup), self.drop_sessions)
        connect = partial(self._connect, _CONTROL_SETUP)
        self._control = SessionPool(CONTROL_SESSIONS, connect, self.drop_sessions)
        self._control.idle_seconds = STARTUP_IDLE_SECONDS
        self.is_used = False
        """True if it has had a branch or a sweep since the last housekeeping."""
        self.is_dormant = False
        """True if housekeeping was skipped, so that `non_transactional_tables` is outdated."""
        self.markers = MarkerTable(url.database, self.query)
        self.identity = ""
        self.schema = ""
        self.user = ""
        self._server = ""
        self.location: tuple[str, ...] = ()
        """The values of `LOCATION` on the latest connection."""
        self.is_mariadb = False
        self.loses_one_phase_commits = False
        self.has_proxy = False
        """True once a connection was greeted by a proxy, which announces its own session ids."""
        self.non_transactional_tables: list[str] = []
        """The tables on which a rollback has no effect, as last seen."""
        self._process: int | None = os.getpid()
        self._loop = asyncio.get_running_loop()

    @property
    def is_open(self) -> bool:
        """False after `close`, in a forked child, and once the event loop has been closed."""
        return self._process == os.getpid() and not self._loop.is_closed()

    async def open(self, *, may_create: bool) -> None:
        """Check the server and its tables. Raises `ConfigurationError` with the fix."""
        try:
            if found := find_fatal_setting(await read_settings(self.query), self.url.database):
                raise self._refusal(f"cannot use its {found.subject}: {found.message}", found.fix)
            ((self.schema, user),) = await self.query("SELECT database(), user()")
            self.user = user.rpartition("@")[0]
            # A missing privilege must show now, and not when a branch needs recovery.
            await self.query(XA_RECOVER)
            self.identity = await self._read_identity(may_create)
            await self.find_non_transactional_tables()
        except ServerError as error:
            if error.code in (ER.XAER_RMERR, ER.SPECIFIC_ACCESS_DENIED_ERROR):
                raise self._refusal("may not run XA RECOVER", RECOVERY_FIX) from error
            raise self._refusal(f"cannot use Syncpoint's tables: {error}", SCHEMA_FIX) from error
        except DatabaseUnavailable as error:
            raise ConfigurationError(str(error)) from error

    async def _read_identity(self, may_create: bool) -> str:
        try:
            rows = await self.query("SELECT 1 FROM syncpoint_marker LIMIT 0", _IDENTITY)
        except ServerError as error:
            if error.code != ER.NO_SUCH_TABLE:
                raise
            rows = []
        if not rows and not may_create:
            raise self._refusal("has no tables yet", SCHEMA_FIX)
        return (rows or await self.query(*CREATE_TABLES, _IDENTITY))[0][0]

    def close(self) -> None:
        """Close the sessions that no branch holds."""
        self._process = None
        self.pool.close()
        self.readers.close()
        for session in list(self.snapshot_sessions):
            session.close()
        self._control.close()

    def drop_sessions(self) -> None:
        """Close the idle sessions after a switchover. The others are checked at their next use."""
        self.pool.clear()
        self.readers.clear()
        self._control.clear()

    async def query(self, *statements: str) -> Rows:
        """Run idempotent statements on the primary, outside any branch. Return the last rows."""
        return await self.run(lambda session: session.execute_on_primary(*statements))

    async def find_lock_owner(self, lock: str) -> str:
        """Return the id of the session that holds a named lock on the primary, or ""."""
        return (await self.run(lambda own: own.require_primary(f"IS_USED_LOCK({lock})")))[0]

    async def is_apart_from(self, other: MySQLDatabase) -> bool:
        """Return True if `other` is on another server, where a lock taken here is not visible."""
        lock = f"'sp:{secrets.token_hex(16)}'"

        async def compare(session: ServerSession) -> bool:
            await session.execute(f"DO GET_LOCK({lock}, 0)")
            owner = await other.find_lock_owner(lock)
            await session.execute(f"DO RELEASE_LOCK({lock})")  # fails if the lock was lost
            return not owner

        return await self.run(compare)

    def name_session(self, session_id: str) -> str:
        """Return the name of a session on this server; see `BranchActivity.session`."""
        return f"{session_id}@{self._server}"

    async def run[T](self, use: Callable[[ServerSession], Awaitable[T]]) -> T:
        """Call `use` with a control session, and again with another if that one is dead."""
        session, result = await self._control.acquire(use)
        self._control.release(session)
        return result

    async def probe_login(self) -> None:
        """Open a new session and close it."""
        async with self._control.reserve_slot():
            session = await self._connect(_CONTROL_SETUP, blocking=False)
            session.close()

    async def expect_branch(self) -> None:
        """Keep sessions open for further branches, and catch up on skipped housekeeping."""
        self.is_used = True
        self._control.idle_seconds = IDLE_SECONDS
        if self.is_dormant:
            with suppress(TransactionError):  # the branch reports an unavailable server
                await self.find_non_transactional_tables()

    async def find_non_transactional_tables(self) -> None:
        """Update `non_transactional_tables`."""
        rows = await self.query(NON_TRANSACTIONAL_TABLES)
        self.non_transactional_tables = [table for (table,) in rows]
        self.is_dormant = False

    async def _connect(self, setup: Sequence[str], blocking: bool) -> ServerSession:
        session: ServerSession
        try:
            if blocking:
                connect = partial(self.url.connect_interruptible, autocommit=True)
                session = await self.url.log_in(
                    lambda: run_in_thread(
                        lambda: BlockingServerSession(self.name, *connect()),
                        BlockingServerSession.close,
                    )
                )
            else:
                session = AsyncServerSession(self.name, await self.url.connect(autocommit=True))
        except (pymysql.MySQLError, OSError) as error:
            problem, fix = self.url.explain_error(error)
            raise DatabaseUnavailable(f"participant {self.name!r} {problem}. Fix: {fix}") from error
        try:
            await session.execute("SET autocommit = 1")  # the drivers may misread the default
            version, log_bin, is_restorable, session_id, *location = await session.require_primary(
                "@@version", "@@log_bin", _IS_RESTORABLE, "connection_id()", LOCATION
            )
            self.has_proxy |= int(session_id) % 2**32 != session.connection.thread_id()
            session.is_direct = not self.has_proxy
            self.is_mariadb = "MariaDB" in version
            # After a crash, such a server lists an acknowledged one-phase commit as prepared, and
            # recovery would abort it.
            self.loses_one_phase_commits = self.is_mariadb and log_bin not in ("0", "OFF")
            # The markers of another database would prove nothing.
            if self.identity and await session.execute(_IDENTITY) != [(self.identity,)]:
                problem = f"now reaches another database at {self.url}"
                raise self._refusal(problem, "restore the original one, or restart this process")
            if self.location != tuple(location):  # containers can have the same host name and port
                server = location[:3], await session.execute("SHOW VARIABLES LIKE 'server_u%id'")
                self._server = sha256(repr(server).encode()).hexdigest()[:12]
            self.location = tuple(location)
            await session.execute(*setup)
            session.setup = setup if is_restorable == "1" and session.is_direct else ()
        except BaseException:
            session.close()
            raise
        return session

    def _refusal(self, problem: str, fix: str) -> ConfigurationError:
        return ConfigurationError(f"participant {self.name!r} {problem}. Fix: {fix}")
