"""A session with the log's database, and the mapping of its errors to the log's exceptions."""

from __future__ import annotations

import asyncio
import itertools
import os
import secrets
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from typing import Any

import psycopg
from psycopg.adapt import Transformer
from psycopg.pq import DiagnosticField, ExecStatus, Format
from psycopg.pq.abc import PGconn, PGresult

from ...errors import ConfigurationError, LogFull, LogUnavailable, one_line
from ...runtime.connecting import CONNECT_SECONDS, Connector
from ...runtime.posix import require_posix
from ...runtime.temporary_errors import READ_ONLY_SQLSTATE
from . import sql
from .ddl import ADMIN_FIX
from .sql import LITERALS, MAX_PREPARED, Binder, PreparingBinder
from .url import PostgresURL

Rows = Sequence[tuple[Any, ...]]


class ScriptRunner:
    """Runs scripts on one connection in autocommit mode, one at a time.

    Each is one simple-query message, sent through libpq. psycopg's `execute` keeps waiting for the
    server after a cancellation, and sets up a cursor for each result of a script. Here a timeout or
    cancellation only stops waiting, and the caller must then close the connection.
    """

    def __init__(self, raw: psycopg.AsyncConnection[Any]) -> None:
        self._pgconn = raw.pgconn
        self._encoding = raw.info.encoding
        self._loaders = Transformer(raw)

    async def run(self, script: str, seconds: float) -> list[Rows]:
        """Return the rows of each statement that has a result.

        Raises:
            psycopg.Error: A statement failed, or the connection was lost.
            TimeoutError: The response was not complete after `seconds`.
        """
        pgconn = self._pgconn
        results: list[PGresult] = []
        deadline = asyncio.get_running_loop().time() + seconds
        try:
            pgconn.send_query(script.encode(self._encoding))
            while pgconn.flush():  # the server reads the whole message before it responds
                await _wait_for_socket(pgconn, deadline, writing=True)
            while True:
                while pgconn.is_busy():
                    await _wait_for_socket(pgconn, deadline, writing=False)
                    pgconn.consume_input()
                if (result := pgconn.get_result()) is None:
                    return self._decode(results)
                results.append(result)
        except psycopg.OperationalError:
            self._decode(results)  # raises the server's reason for closing the connection, if any
            raise

    async def receive(self, deadline: float) -> tuple[str, str]:
        """Return the next notification's channel and payload. The errors are those of `run`."""
        while (message := self._pgconn.notifies()) is None:
            await _wait_for_socket(self._pgconn, deadline, writing=False)
            self._pgconn.consume_input()
        return message.relname.decode(), message.extra.decode(self._encoding, "replace")

    def _decode(self, results: Sequence[PGresult]) -> list[Rows]:
        tables: list[Rows] = []
        for result in results:
            if result.status == ExecStatus.FATAL_ERROR:
                raise self._build_error(result) from None
            if result.nfields:
                tables.append(self._decode_rows(result))
        return tables

    def _decode_rows(self, result: PGresult) -> Rows:
        columns = []
        for column in range(result.nfields):
            load = self._loaders.get_loader(result.ftype(column), Format.TEXT).load
            values = []
            for row in range(result.ntuples):
                value = result.get_value(row, column)
                values.append(None if value is None else load(value))
            columns.append(values)
        return list(zip(*columns, strict=True))

    def _build_error(self, result: PGresult) -> psycopg.Error:
        message = result.get_error_message(self._encoding)
        sqlstate = (result.error_field(DiagnosticField.SQLSTATE) or b"").decode()
        try:
            return psycopg.errors.lookup(sqlstate)(message)
        except KeyError:  # libpq's own errors have no SQLSTATE
            return psycopg.OperationalError(message)


async def _wait_for_socket(pgconn: PGconn, deadline: float, *, writing: bool) -> None:
    """Wait with the socket registered only meanwhile, because libpq closes it after an error."""
    loop = asyncio.get_running_loop()
    socket = pgconn.socket
    is_ready: asyncio.Future[bool] = loop.create_future()
    try:
        (loop.add_writer if writing else loop.add_reader)(socket, _resolve, is_ready, True)
    except OSError as error:
        raise psycopg.OperationalError("connection socket closed") from error
    timer = loop.call_at(deadline, _resolve, is_ready, False)
    try:
        if not await is_ready:
            raise TimeoutError
    finally:
        timer.cancel()
        (loop.remove_writer if writing else loop.remove_reader)(socket)


def _resolve(future: asyncio.Future[bool], value: bool) -> None:
    if not future.done():
        future.set_result(value)


class TransactionConflict(Exception):
    """A conflict, a deadlock or a missing prepared statement caused a rollback. Retry it."""


class StoreLockTimeout(TransactionConflict):
    """A lock was not granted within `lock_timeout`. The transaction was rolled back."""


class ReplicationUnconfirmed(LogUnavailable):
    """The transaction committed locally, but a promoted standby may not have it."""


_ROLLBACK_SECONDS = 1.0
_POLL_SECONDS = 0.02
_TERMINATION_POLLS = 5
_RECONNECT_DELAY_SECONDS = 0.25
_MAX_THROTTLE_SECONDS = 1.0
_REMEMBERED_LOGINS = 8
_LOST_STATEMENT_ERRORS = ("26000", "42P05")
"""A prepared statement is missing or exists already, so the session does not own its backend."""
_RETRYABLE_ERRORS = {
    **dict.fromkeys(_LOST_STATEMENT_ERRORS, TransactionConflict),
    "23505": TransactionConflict,
    "40001": TransactionConflict,
    "40P01": TransactionConflict,
    "55P03": StoreLockTimeout,
}
_DISK_FULL_ERRORS = {"53100": "its disk is full: free some space"}
_CONFIGURATION_ERRORS = {
    "42501": f"let its role use the log's schema: {ADMIN_FIX}",
    READ_ONLY_SQLSTATE: "it takes no writes: name the primary in the log's URL, or several hosts",
    "42P01": "its tables are gone: restore them from a backup",
    "3F000": "its schema is gone: restore it from a backup",
}


_LOGIN_ERRORS = {
    "password authentication failed": "correct the user or the password in the log's URL",
    "no password supplied": "write the password into the log's URL, or into libpq's ~/.pgpass",
    "no pg_hba.conf entry": "allow this host, user and database in the server's pg_hba.conf",
    "does not exist": "create it, or correct the log's URL",
    "permission denied for database": "grant CONNECT to the role in the log's URL",
    "does not support SSL": "turn SSL on there, or take sslmode out of the log's URL",
}
"""Hints for login errors that need an operator, by message. These errors have no SQLSTATE, so a
message in another language is treated as an outage.
"""
_SERVER_ERROR_PREFIX = "connection to server"


def _login_error_hint(message: str) -> str:
    """Return a hint if every server that was tried rejected the login, else an empty string."""
    fixes = [
        next((fix for fragment, fix in _LOGIN_ERRORS.items() if fragment in server_error), "")
        for server_error in message.split(_SERVER_ERROR_PREFIX)[1:]
    ]
    return fixes[-1] if fixes and all(fixes) else ""


class _SessionGroup:
    """The sessions of one process to one log whose abandoned backends are counted together.

    It outlives clients, which are created again after failures, and is shared between threads.
    """

    def __init__(self) -> None:
        self.tag = secrets.token_hex(6)
        self.numbers = itertools.count()
        self.open_sessions: set[int] = set()
        self.may_linger = False
        self.reconnect_after = 0.0
        self.inspect_blockers_after = 0.0
        self._connecting = threading.Lock()

    @asynccontextmanager
    async def throttle_connect(self) -> AsyncIterator[None]:
        """Open one session at a time while backends may linger: each attempt needs one more."""
        is_locked = False
        while self.may_linger and not (is_locked := self._connecting.acquire(blocking=False)):
            await asyncio.sleep(_POLL_SECONDS)
        with ExitStack() as turn:
            if is_locked:
                turn.callback(self._connecting.release)
                # An attempt whose packets were lost must not keep the next from the server.
                timer = asyncio.get_running_loop().call_later(_MAX_THROTTLE_SECONDS, turn.close)
                turn.callback(timer.cancel)
            yield


_groups: dict[tuple[int, PostgresURL, str], _SessionGroup] = {}
_login_times: dict[PostgresURL, tuple[float, ...]] = {}


def usual_login_seconds(url: PostgresURL) -> float:
    """Return the time of the fastest recent login, which a passing stall does not raise."""
    return min(_login_times.get(url, ()), default=0.0)


async def _log_in(url: PostgresURL) -> psycopg.AsyncConnection[Any]:
    began = time.monotonic()
    raw = await psycopg.AsyncConnection.connect(url.conninfo, autocommit=True)
    times = (*_login_times.get(url, ()), time.monotonic() - began)
    _login_times[url] = times[-_REMEMBERED_LOGINS:]
    return raw


def _too_many_lingering(url: PostgresURL) -> LogUnavailable:
    return LogUnavailable(
        f"{url} gave no answer to earlier requests and is still running them: they wait for its "
        "synchronous standby or its disk; see wait_event in pg_stat_activity"
    )


def parse_connections(rows: Rows) -> tuple[str, set[str]]:
    """Return the result of `KeyValueStore.read_connections` from the rows of `LIST_CONNECTIONS`."""
    return f"{rows[0][0]}:", {f"{server}:{pid}" for server, pid in rows}


class StoreSession:
    """A connection that sends simple-query messages. A timeout makes it unusable."""

    def __init__(
        self, raw: psycopg.AsyncConnection[Any], url: PostgresURL, group: _SessionGroup
    ) -> None:
        self._group = group
        self._number = next(group.numbers)
        group.open_sessions.add(self._number)
        self._raw = raw
        self._url = url
        self.is_usable = True
        self.used_at = 0.0
        """The time at which the session returned to the pool, on the event loop's clock."""
        self.name = ""
        """The name under which other clients see this connection; see `inspect_backend`."""
        self.has_standard_defaults = False
        """True if a statement without BEGIN runs as READ COMMITTED and READ WRITE."""
        self._runner = ScriptRunner(raw)
        self._is_running = False
        self._unconfirmed = False
        self._owns_backend: bool | None = None
        self._prepared: dict[str, str] = {}
        raw.add_notice_handler(self._on_notice)

    @classmethod
    async def open(cls, url: PostgresURL, seconds: float, purpose: str = "") -> StoreSession:
        """Connect, unless the server still runs too many requests that this process abandoned.

        Args:
            url: The database of the log.
            seconds: The timeout, in addition to the time that a login usually takes.
            purpose: Abandoned requests of one purpose do not block sessions of another.

        Raises:
            LogUnavailable: The server cannot be reached, or still runs those requests.
            ConfigurationError: The server rejected the login.
        """
        require_posix("a decision log in PostgreSQL", 'use the log "memory:" in tests')
        group = _groups.setdefault((os.getpid(), url, purpose), _SessionGroup())
        try:
            async with (
                asyncio.timeout(seconds + usual_login_seconds(url)),
                group.throttle_connect(),
            ):
                if time.monotonic() < group.reconnect_after:
                    raise _too_many_lingering(url)
                session = cls(await _log_in(url), url, group)
                try:
                    await session._check_abandoned_backends(seconds)
                except BaseException:
                    session.close()
                    raise
                return session
        except (psycopg.Error, TimeoutError) as error:
            if fix := _login_error_hint(str(error)):
                detail = one_line(error).rpartition("failed: ")[2]
                raise ConfigurationError(f"{url} refused the login: {detail}: {fix}") from error
            reason = one_line(error) or f"no answer within {seconds:.3g} s"
            raise LogUnavailable(f"{url} cannot be reached: {reason}") from error

    async def _check_abandoned_backends(self, seconds: float) -> None:
        """Terminate abandoned backends; raise `LogUnavailable` if too many of ours remain."""
        if await self._terminate_abandoned_backends(seconds) > sql.MAX_LINGERING:
            self._group.reconnect_after = time.monotonic() + _RECONNECT_DELAY_SECONDS
            raise _too_many_lingering(self._url)

    async def _terminate_blockers(self, seconds: float) -> None:
        """After a lock timeout, terminate abandoned backends, since one may hold that lock."""
        now = time.monotonic()
        if now >= self._group.inspect_blockers_after:
            self._group.inspect_blockers_after = now + sql.OVERDUE_SECONDS
            await self._terminate_abandoned_backends(seconds)

    async def _terminate_abandoned_backends(self, seconds: float) -> int:
        """Terminate abandoned backends where that is safe, and return how many of ours remain."""
        group = self._group
        lingering = 0
        for _ in range(_TERMINATION_POLLS):
            open_before = group.open_sessions.copy()
            listing = sql.LIST_BACKENDS.format(group=group.tag)
            rows = await self._query_if_permitted(listing, seconds)
            terminable, lingering = sql.find_abandoned(
                (sql.Backend(*row) for row in rows),
                group.tag,
                open_before | group.open_sessions,
                self._raw.pgconn.backend_pid,
            )
            group.may_linger = bool(lingering or open_before - group.open_sessions)
            if not terminable:
                break
            await self._query_if_permitted(sql.terminate_sql(terminable), seconds)
            if not lingering:
                break
            await asyncio.sleep(_POLL_SECONDS)
        return lingering

    async def _query_if_permitted(self, query: str, seconds: float) -> Rows:
        """Return no rows where an administrator has revoked the right to run the query."""
        try:
            (rows,) = await self.query(query, seconds)
        except ConfigurationError:
            return ()
        return rows

    def note_backend(self, pid: int) -> None:
        """Allow prepared statements if `pid` is the one given at login. A pooler invents that."""
        self._owns_backend = self._owns_backend is not False and pid == self._raw.pgconn.backend_pid

    @property
    def owns_backend(self) -> bool:
        """True if `note_backend` has shown that no pooler is in between."""
        return bool(self._owns_backend)

    async def receive(self, deadline: float) -> tuple[str, str]:
        """Return a notification's channel and payload. A `TimeoutError` leaves it usable."""
        try:
            return await self._runner.receive(deadline)
        except psycopg.Error as error:
            raise self._convert_error(error) from error

    async def inspect_backend(self, seconds: float) -> None:
        """Set `name` and `has_standard_defaults`, unless the backend belongs to a pooler."""
        (((pid, name, is_standard),),) = await self.query(sql.INSPECT_BACKEND, seconds)
        if pid == self._raw.pgconn.backend_pid:
            self.name = name or ""
            self.has_standard_defaults = is_standard

    def new_binder(self) -> Binder:
        """Return the binder for the messages of one transaction."""
        if self._owns_backend and len(self._prepared) < MAX_PREPARED:
            return PreparingBinder(self._prepared)
        return LITERALS

    async def query(self, message: str, seconds: float, bind: Binder = LITERALS) -> list[Rows]:
        """Send a script built with `bind`; return the rows of each statement that has a result."""
        added = bind.take_added()
        tag = sql.request_tag(self._group.tag, self._number, seconds)
        message = f"{tag}/* {self._url.schema} */ {message}"  # EXECUTE does not name the log
        try:
            results = await self._run(message, seconds)
        except TimeoutError:
            raise LogUnavailable(f"{self._url} gave no answer within {seconds:.3g} s") from None
        except psycopg.Error as error:
            if error.sqlstate in _LOST_STATEMENT_ERRORS:
                self._owns_backend = False
            # PREPARE survives a rollback, and the message may have failed before or after it.
            await self._roll_back(deallocate=bool(added and self._owns_backend))
            if error.sqlstate == READ_ONLY_SQLSTATE:
                if self.is_usable and self.has_standard_defaults:  # a reload has changed them
                    self.has_standard_defaults = False
                    raise TransactionConflict from error
                self.is_usable = False  # a new connection may lead to the primary
            if self.is_usable and (retry := _RETRYABLE_ERRORS.get(error.sqlstate or "")):
                if retry is StoreLockTimeout:
                    await self._terminate_blockers(seconds)
                raise retry from error
            raise self._convert_error(error) from error
        self._prepared.update(added)
        if self._unconfirmed:
            self._unconfirmed = False
            raise ReplicationUnconfirmed(f"{self._url}: no synchronous standby has confirmed it")
        return results

    async def _run(self, message: str, seconds: float) -> list[Rows]:
        self._is_running = True
        try:
            return await self._runner.run(message, seconds)
        except TimeoutError, asyncio.CancelledError:
            self._group.may_linger = True
            self.is_usable = False
            raise
        finally:
            self._is_running = False
            if not self.is_usable:
                self.close()

    async def _roll_back(self, *, deallocate: bool) -> None:
        """Roll back after an error. If that fails, mark the session as unusable."""
        message = "ROLLBACK"
        if deallocate:
            message += "; DEALLOCATE ALL"
            self._prepared.clear()
        try:
            await self._run(message, _ROLLBACK_SECONDS)
        except TimeoutError, psycopg.Error:
            self.is_usable = False

    def _on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        """Detect a cancelled wait for replication by its source file, which is not translated."""
        self._unconfirmed |= (notice.source_file or "").endswith("syncrep.c")

    def _convert_error(self, error: psycopg.Error) -> Exception:
        detail = one_line(error)
        code = error.sqlstate or ""
        if code in _DISK_FULL_ERRORS:
            return LogFull(f"{self._url} refused: {detail}: {_DISK_FULL_ERRORS[code]}")
        if code in _CONFIGURATION_ERRORS:
            return ConfigurationError(
                f"{self._url} refused: {detail}: {_CONFIGURATION_ERRORS[code]}"
            )
        return LogUnavailable(f"{self._url}: {detail}")

    def close(self) -> None:
        """Close the connection, or have a running query close it when it ends."""
        self.is_usable = False
        self._group.open_sessions.discard(self._number)
        if not self._is_running:
            self._raw.pgconn.finish()


class SessionConnector(Connector[StoreSession]):
    """Opens the sessions of one client, and calls `prepare` with each before it is used."""

    def __init__(
        self,
        url: PostgresURL,
        prepare: Callable[[StoreSession], Awaitable[None]] | None = None,
        purpose: str = "",
    ) -> None:
        super().__init__(self._open_and_prepare, StoreSession.close)
        self._url = url
        self._prepare = prepare
        self._purpose = purpose

    async def open(self, seconds: float) -> StoreSession:
        """Return a new session. The timeout and the errors are those of `StoreSession.open`."""
        try:
            return await self.connect(seconds + usual_login_seconds(self._url))
        except TimeoutError as error:
            message = f"{self._url} cannot be reached: no answer within {seconds:.3g} s"
            raise LogUnavailable(message) from error

    async def _open_and_prepare(self) -> StoreSession:
        session = await StoreSession.open(self._url, CONNECT_SECONDS, self._purpose)
        try:
            if self._prepare is not None:
                await self._prepare(session)
        except BaseException:
            session.close()
            raise
        return session
