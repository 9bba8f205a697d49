"""Create a participant's connections from a connection string or a SQLAlchemy engine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Protocol

import psycopg
from psycopg import AsyncConnection, BaseConnection, Connection
from psycopg.pq import TransactionStatus

from syncpoint.coordinator.engine.opening import shown
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.participants.postgres.connection import Configure, ServerConnection
from syncpoint.participants.postgres.guest import comes_from_sqlalchemy
from syncpoint.participants.postgres.leased import may_pass
from syncpoint.participants.postgres.location import Location
from syncpoint.participants.postgres.replies import DatabaseUnavailable
from syncpoint.participants.postgres.setup_recording import start_recording

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

    from syncpoint.participants.postgres.unsent import EngineWatcher


class Source(Protocol):
    """Factory of a participant's server connections."""

    location: Location
    engine: Engine | AsyncEngine | None
    outsiders: EngineWatcher | None
    """Detector of unenlisted writes on the engine; None without an engine."""

    async def connect(self) -> ServerConnection:
        """Open an autocommit connection outside any pool, and identify its server.

        Raises only `ConfigurationError` and the errors of `ServerConnection.open`.
        """

    async def dial(self) -> BaseConnection[Any]:
        """Open a psycopg connection with the user's setup applied, and send nothing else."""


class UrlSource:
    """Factory for a libpq connection string; `configure` is awaited on each new connection."""

    def __init__(self, name: str, url: str, configure: Configure | None) -> None:
        self.location = Location(name, url)
        self.engine: Engine | AsyncEngine | None = None
        self.outsiders: EngineWatcher | None = None
        self._name = name
        self._configure = configure
        if configure is not None and not callable(configure):
            raise self._misconfigured(f"is {shown(configure)}")

    async def connect(self) -> ServerConnection:
        set_up = None if self._configure is None else self._set_up
        return await ServerConnection.open(self.location.conninfo, set_up)

    async def dial(self) -> BaseConnection[Any]:
        raw = await AsyncConnection.connect(self.location.conninfo, autocommit=True)
        try:
            await self._set_up(raw)
        except BaseException:
            raw.pgconn.finish()
            raise
        return raw

    async def _set_up(self, raw: AsyncConnection[Any]) -> None:
        """Run the user's `configure`, reporting its non-transient errors as misconfiguration."""
        if self._configure is None:
            return
        try:
            result: object = self._configure(raw)
            if isawaitable(result):
                await result
        except Exception as error:
            if isinstance(error, psycopg.Error) and may_pass(error):
                raise
            message = self.location.for_people(one_line(error))
            raise self._misconfigured(f"raised {type(error).__name__}: {message}") from error
        if not isawaitable(result):
            raise self._misconfigured("is a plain function")

    def _misconfigured(self, problem: str) -> ConfigurationError:
        return ConfigurationError(
            f"participant {self._name!r}: its configure {problem}. Fix: give an `async "
            "def` function "
            "that sets up the psycopg.AsyncConnection that it is called with"
        )


class EngineSource:
    """Factory for a SQLAlchemy engine that uses psycopg.

    It uses a copy of the engine's pool, with the same creator, arguments and events. Waiting in the
    engine's own pool could deadlock with users who hold its connections.
    """

    def __init__(self, name: str, engine: Engine | AsyncEngine) -> None:
        from sqlalchemy import event
        from sqlalchemy.ext.asyncio import AsyncEngine

        from syncpoint.participants.postgres.unsent import EngineWatcher

        self.engine: Engine | AsyncEngine | None = engine
        self._name = name
        self._is_async = isinstance(engine, AsyncEngine)
        synchronous: Any = getattr(engine, "sync_engine", engine)
        _, parameters = synchronous.dialect.create_connect_args(synchronous.url)
        self.location = Location.of_parameters(name, parameters)
        self._pool = synchronous.pool.recreate()
        event.listen(self._pool, "connect", _watch, insert=True)  # before the user's listeners
        self.outsiders: EngineWatcher | None = EngineWatcher(synchronous)

    async def connect(self) -> ServerConnection:
        return await ServerConnection.over(await self.dial())

    async def dial(self) -> BaseConnection[Any]:
        from sqlalchemy.exc import DBAPIError

        try:
            raw = await (self._connect_async() if self._is_async else self._connect_in_thread())
        except DBAPIError as error:
            if isinstance(error.orig, psycopg.Error):
                raise error.orig from error
            raise DatabaseUnavailable(self._said(error)) from error
        except psycopg.Error:
            raise
        except Exception as error:  # the engine's creator and listeners may raise anything
            raise DatabaseUnavailable(self._said(error)) from error
        # The creator, arguments or events may connect elsewhere than the engine's URL.
        parameters = {**raw.info.get_parameters(), "password": raw.info.password}
        self.location = Location.of_parameters(self._name, parameters)
        return raw

    def _said(self, error: Exception) -> str:
        text = self.location.for_people(one_line(error))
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

        return await _in_thread(connect)

    def _check_out(self) -> BaseConnection[Any]:
        proxied = self._pool.connect()
        raw: BaseConnection[Any] = proxied.driver_connection
        proxied.detach()
        return raw


def _watch(connection: Any, record: object) -> None:
    start_recording(getattr(connection, "driver_connection", connection))


async def _in_thread(connect: Callable[[], BaseConnection[Any]]) -> BaseConnection[Any]:
    """Connect in a thread. If the caller is cancelled, close the connection when it arrives."""
    task = asyncio.ensure_future(asyncio.to_thread(connect))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        task.add_done_callback(_close_late)
        raise


def _close_late(task: asyncio.Future[BaseConnection[Any]]) -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().pgconn.finish()


def source_of(name: str, target: Any, configure: Configure | None) -> Source:
    """Return the factory for a URL or an engine; raise `ConfigurationError` for anything else."""
    if not comes_from_sqlalchemy(target):
        return UrlSource(name, target, configure)
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

    from syncpoint.participants.postgres.sessions import engine_problem

    if not isinstance(target, Engine | AsyncEngine):
        raise ConfigurationError(
            f"participant {name!r}: expected a url or a SQLAlchemy engine, not a "
            f"{type(target).__name__}; pass a session or connection to `enlist` instead"
        )
    if problem := engine_problem(target):
        raise ConfigurationError(f"participant {name!r}: {problem}")
    if configure is not None:
        raise ConfigurationError(
            f"participant {name!r}: configure goes with a url; with an engine, listen to its event "
            "'connect'"
        )
    return EngineSource(name, target)
