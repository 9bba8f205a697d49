"""Create a participant's connections, and its pool's limits, from a URL or a SQLAlchemy engine.

The first connection is checked when the participant opens. Each failure names its fix.
"""

from __future__ import annotations

import re
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Protocol

import msgspec
import psycopg
from psycopg import AsyncConnection, BaseConnection, Connection, IsolationLevel
from psycopg.pq import TransactionStatus

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.passwords import redacted_repr
from syncpoint.coordinator.runtime.loop_thread import run_in_thread
from syncpoint.coordinator.runtime.posix import require_posix
from syncpoint.coordinator.runtime.temporary_errors import is_temporary_in_postgresql
from syncpoint.coordinator.urls.sources import URLSource, mark_expanded

from ...orm import is_from_package
from ...orm.interface import unwrap_proxy
from ..sql.responses import DatabaseUnavailable, is_connection_limit, is_pooler_exhausted
from . import capacity
from .driver_session import OTHER_DRIVERS
from .dsn import PostgresDSN
from .reset import start_recording
from .server_connection import Configure, ServerConnection

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

MIN_VERSION = 130000

_LOGIN_ERROR_HINTS = {
    "password authentication failed": "correct the user or the password in the url",
    "no password supplied": "put a password into the url, or use PGPASSFILE",
    "no pg_hba.conf entry": "allow this host, user and database in the server's pg_hba.conf",
    "role": "create the role with what `syncpoint check --role-sql` prints, or correct the user "
    "in the url",
    "permission denied for database": "run what `syncpoint check --role-sql` prints",
    "the database system is": "wait until it accepts connections, then try again",
    # Last, because the first match applies and other messages contain this word.
    "database": "create it with CREATE DATABASE, or correct the url",
}

# The server's message, or libpq's if a password was requested and none is configured.
_LOGIN_ERROR = re.compile("(?:FATAL|fe_sendauth): *(.+)")

CONNECTION_LIMIT_HINT = (
    "raise max_connections (or the limit of the role or the database), or lower pool_size"
)


class ConnectionFactory(Protocol):
    """Factory of a participant's server connections."""

    has_configure: bool
    dsn: PostgresDSN
    engine: Engine | AsyncEngine | None
    modes: dict[str, Any]
    """The execution options with which the engine chooses the modes of its transactions."""

    async def connect(self) -> ServerConnection:
        """Open an autocommit connection outside any pool, and identify its server.

        Raises only `ConfigurationError` and the errors of `ServerConnection.open`.
        """

    async def connect_raw(self) -> BaseConnection[Any]:
        """Open a psycopg connection with the user's setup applied, and send nothing else."""


class UrlConnectionFactory:
    """Factory for a libpq connection string; `configure` is awaited on each new connection."""

    def __init__(self, name: str, url: URLSource, configure: Configure | None) -> None:
        self.dsn = PostgresDSN(name, url)
        self.engine: Engine | AsyncEngine | None = None
        self.modes: dict[str, Any] = {}
        self._name = name
        self._configure = configure
        self.has_configure = configure is not None
        if configure is not None and not callable(configure):
            raise self._configure_error(f"is {redacted_repr(configure)}")

    async def connect(self) -> ServerConnection:
        set_up = None if self._configure is None else self._run_configure
        return await ServerConnection.open(self.dsn.conninfo, set_up)

    async def connect_raw(self) -> BaseConnection[Any]:
        connection = await AsyncConnection.connect(self.dsn.conninfo, autocommit=True)
        raw: AsyncConnection[Any] = unwrap_proxy(connection)
        try:
            await self._run_configure(raw)
        except BaseException:
            raw.pgconn.finish()
            raise
        return raw

    async def _run_configure(self, raw: AsyncConnection[Any]) -> None:
        """Run the user's `configure`, reporting its non-transient errors as misconfiguration."""
        if self._configure is None:
            return
        try:
            result: object = self._configure(raw)
            if isawaitable(result):
                await result
        except Exception as error:
            if isinstance(error, psycopg.Error) and is_temporary_in_postgresql(error):
                raise
            message = self.dsn.redact(str(error)).removesuffix(".")
            raise ConfigurationError(
                f"participant {self._name!r}: its configure raised {type(error).__name__}: "
                f"{message}. Fix: correct that function. It runs on every new connection, "
                "and on several at the same time"
            ) from error
        if not isawaitable(result):
            raise self._configure_error("is a plain function")

    def _configure_error(self, problem: str) -> ConfigurationError:
        return ConfigurationError(
            f"participant {self._name!r}: its configure {problem}. Fix: give an `async def` "
            "function that sets up the psycopg.AsyncConnection that it is called with"
        )


class DriverEngineConnectionFactory(UrlConnectionFactory):
    """Factory of psycopg connections to the server of an engine on asyncpg or psycopg2."""

    def __init__(
        self, name: str, engine: Engine | AsyncEngine, configure: Configure | None
    ) -> None:
        from .engine_parameters import EngineParameters  # needs SQLAlchemy

        synchronous: Any = getattr(engine, "sync_engine", engine)
        self._parameters = EngineParameters(name, synchronous)
        dsn = PostgresDSN.from_parameters(name, self._parameters.from_url())
        super().__init__(name, mark_expanded(dsn.conninfo), configure)
        self.engine = engine

    async def connect(self) -> ServerConnection:
        await self._refresh_dsn()
        session = await super().connect()
        raw: Any = session.raw
        if level := self.modes.get("isolation_level"):
            await raw.set_isolation_level(IsolationLevel[level.replace(" ", "_")])
        await raw.set_read_only(self.modes.get("postgresql_readonly", raw.read_only))
        await raw.set_deferrable(self.modes.get("postgresql_deferrable", raw.deferrable))
        session.is_customized |= bool(self.modes)
        return session

    async def connect_raw(self) -> BaseConnection[Any]:
        await self._refresh_dsn()
        return await super().connect_raw()

    async def _refresh_dsn(self) -> None:
        """Ask the engine before each connection, because its password may be short-lived."""
        try:
            parameters = await self._parameters.fetch()
        except ConfigurationError:
            raise
        except Exception as error:  # the engine's creator and listeners may raise anything
            cause = f"{type(error).__name__}: {self.dsn.redact(str(error))}"
            raise DatabaseUnavailable(f"the engine failed to connect: {cause}") from error
        self.dsn = PostgresDSN.from_parameters(self._name, parameters)


class EngineConnectionFactory:
    """Factory of the connections that complete branches, for an engine that uses psycopg.

    It uses a copy of the engine's pool, with the same creator, arguments and events. Waiting in the
    engine's own pool could deadlock with the transactions that hold its connections.
    """

    has_configure = False

    def __init__(self, name: str, engine: Engine | AsyncEngine) -> None:
        from sqlalchemy import event
        from sqlalchemy.ext.asyncio import AsyncEngine

        self.engine: Engine | AsyncEngine | None = engine
        self.modes: dict[str, Any] = {}
        self._name = name
        self._is_async = isinstance(engine, AsyncEngine)
        synchronous: Any = getattr(engine, "sync_engine", engine)
        _, parameters = synchronous.dialect.create_connect_args(synchronous.url)
        self.dsn = PostgresDSN.from_parameters(name, parameters)
        self._pool = synchronous.pool.recreate()
        event.listen(
            self._pool, "connect", _record_setup, insert=True
        )  # before the user's listeners

    async def connect(self) -> ServerConnection:
        return await ServerConnection.from_raw(await self.connect_raw())

    async def connect_raw(self) -> BaseConnection[Any]:
        from sqlalchemy.exc import DBAPIError

        try:
            raw = await (self._connect_async() if self._is_async else self._connect_in_thread())
        except DBAPIError as error:
            if isinstance(error.orig, psycopg.Error):
                raise error.orig from error
            raise DatabaseUnavailable(self._describe_error(error)) from error
        except psycopg.Error:
            raise
        except Exception as error:  # the engine's creator and listeners may raise anything
            raise DatabaseUnavailable(self._describe_error(error)) from error
        # The creator, arguments or events may connect elsewhere than the engine's URL.
        parameters = {**raw.info.get_parameters(), "password": raw.info.password}
        self.dsn = PostgresDSN.from_parameters(self._name, parameters)
        return raw

    def _describe_error(self, error: Exception) -> str:
        text = self.dsn.redact(str(error))
        return f"the engine failed to connect: {type(error).__name__}: {text}"

    async def _connect_async(self) -> BaseConnection[Any]:
        from sqlalchemy.util import greenlet_spawn

        raw = await greenlet_spawn(self._check_out)
        assert isinstance(raw, AsyncConnection)
        try:
            if raw.info.transaction_status != TransactionStatus.IDLE:
                await raw.commit()  # commit a listener's work, as the engine's first user would
            await raw.set_autocommit(True)
        except BaseException:
            raw.pgconn.finish()
            raise
        return raw

    async def _connect_in_thread(self) -> BaseConnection[Any]:
        def connect() -> BaseConnection[Any]:
            raw = self._check_out()
            assert isinstance(raw, Connection)
            try:
                if raw.info.transaction_status != TransactionStatus.IDLE:
                    raw.commit()
                raw.set_autocommit(True)
            except BaseException:
                raw.pgconn.finish()
                raise
            return raw

        return await run_in_thread(connect, undo=lambda raw: raw.pgconn.finish())

    def _check_out(self) -> BaseConnection[Any]:
        proxied = self._pool.connect()
        raw: BaseConnection[Any] = unwrap_proxy(proxied.driver_connection)
        proxied.detach()
        return raw


def _record_setup(connection: Any, record: object) -> None:
    start_recording(unwrap_proxy(getattr(connection, "driver_connection", connection)))


def create_factory(name: str, target: Any, configure: Configure | None) -> ConnectionFactory:
    """Return the factory for a URL or an engine; raise `ConfigurationError` for anything else."""
    if not is_from_package(target, "sqlalchemy") or hasattr(target, "render_as_string"):
        return UrlConnectionFactory(name, target, configure)
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

    if not isinstance(target, Engine | AsyncEngine):
        raise ConfigurationError(
            f"participant {name!r}: expected a url or a SQLAlchemy engine, not a "
            f"{type(target).__name__}; pass a session or connection to `enlist` instead"
        )
    driver = f"{target.dialect.name}+{target.dialect.driver}"
    if driver not in (f"postgresql+{each}" for each in ("psycopg", *OTHER_DRIVERS)):
        raise ConfigurationError(
            f"participant {name!r}: its engine is on {driver}, and only psycopg, asyncpg and "
            "psycopg2 are supported: create it with a url that begins with postgresql+psycopg://"
        )
    if target.dialect.driver in OTHER_DRIVERS:
        return DriverEngineConnectionFactory(name, target, configure)
    if configure is not None:
        raise ConfigurationError(
            f"participant {name!r}: configure goes with a url; with an engine, listen to its event "
            "'connect'"
        )
    return EngineConnectionFactory(name, target)


class _DefaultSize(int):
    """The default of `pool_size`, which is distinguishable from an explicit 20."""


DEFAULT_POOL_SIZE: int = _DefaultSize(20)


class PoolLimits(msgspec.Struct, frozen=True):
    """Limits of the pool that a participant's transactions use.

    Attributes:
        size: The maximum number of connections.
        recycle: Seconds after which a connection is not reused, or None for no limit.
        reuses_connections: False if each transaction gets a new connection.
    """

    size: int = int(DEFAULT_POOL_SIZE)
    recycle: float | None = None
    reuses_connections: bool = True


def derive_pool_limits(engine: Any, pool_size: int) -> PoolLimits:
    """Return the limits for a participant. An explicit `pool_size` replaces the engine's.

    More concurrent transactions than an engine has connections could deadlock in two pools.
    """
    if engine is None:
        return PoolLimits(int(pool_size))
    from sqlalchemy.pool import NullPool

    from ...orm.sqlalchemy.sqlalchemy_compat import cap_at_pool_limit, read_pool_arguments

    arguments = read_pool_arguments(engine.pool)
    recycle = arguments.get("recycle", -1)
    recycle = None if recycle < 0 else recycle
    if pool_size is not DEFAULT_POOL_SIZE:
        return PoolLimits(pool_size, recycle)
    reuses_connections = not isinstance(engine.pool, NullPool)
    return PoolLimits(cap_at_pool_limit(engine.pool, pool_size), recycle, reuses_connections)


async def connect_checked(name: str, factory: ConnectionFactory) -> ServerConnection:
    """Open the first connection and check that the server is a supported primary.

    Raises:
        ConfigurationError: The connection or a check failed.
    """
    require_posix(f"PostgreSQL participant {name!r}", "use a Memory participant in tests")
    dsn = factory.dsn
    try:
        session = await factory.connect()
    except psycopg.Error as error:
        description, fix = explain_connect_error(dsn, str(error))
        raise ConfigurationError(f"participant {name!r} {description}. Fix: {fix}") from error
    except DatabaseUnavailable as error:
        raise ConfigurationError(f"participant {name!r} at {dsn}: {error}") from error
    problem = find_incompatibility(session.pgconn.server_version, session.server_info.in_recovery)
    if problem is not None:
        session.close()
        subject, description, fix = problem
        message = f"participant {name!r} at {dsn}: {description}. Fix: {fix}"
        # A failover may be about to promote the standby.
        outage = DatabaseUnavailable(description) if subject == "primary" else None
        raise ConfigurationError(message) from outage
    return session


async def is_plain_proxy(session: ServerConnection) -> bool:
    """Return False if the proxy in front of a session shares its backends, as PgBouncer does.

    Such a pooler applies each client's `application_name` with SET, not when the backend starts.
    The session is closed if this is cancelled.
    """
    query = b"SELECT setting = reset_val FROM pg_settings WHERE name = 'application_name'"
    try:
        return (await session.execute(query)).rows == (("t",),)
    except BaseException:
        session.close()
        raise


def explain_connect_error(dsn: PostgresDSN, message: str) -> tuple[str, str]:
    """Return the description and the fix for a libpq connection error."""
    text = dsn.redact(message.removeprefix("connection failed: "))
    match = _LOGIN_ERROR.search(text)
    if match is None:
        return f"cannot be reached at {dsn}: {text}", "start the server, or correct the url"
    reason = match[1]
    if is_pooler_exhausted(reason):
        fix = capacity.exhaustion_hint(reason)
    elif is_connection_limit(reason):
        fix = CONNECTION_LIMIT_HINT
    else:
        unquoted = reason.partition('"')[0]
        fixes = (fix for start, fix in _LOGIN_ERROR_HINTS.items() if start in unquoted)
        fix = next(fixes, "see the log of the server")
    return f"is refused by {dsn}: {reason}", fix


def find_incompatibility(version: int, in_recovery: bool) -> tuple[str, str, str] | None:
    """Return subject, problem and fix if the server cannot join transactions, else None.

    `version` is in libpq's format.
    """
    if version < MIN_VERSION:
        return (
            "version",
            f"PostgreSQL {version // 10000} is too old: 13 or newer is needed",
            "upgrade the server",
        )
    if in_recovery:
        return (
            "primary",
            "the server is a standby, where nothing can be prepared",
            "name the primary in the url; with several hosts add target_session_attrs=read-write",
        )
    return None
