"""One server session, and the protocol statements sent on it.

A *protocol statement* is SQL that Syncpoint itself sends, such as PREPARE TRANSACTION. The
application's statements reach the same session through the connections in `managed`. A session from
`pool` serves one branch after another, so it also tracks whether it is clean enough to reuse.

`execute` sends SQL without a cursor and always returns a `PostgresReply`. Errors and lost
connections become replies, so psycopg's exceptions do not pass this layer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import repeat
from operator import attrgetter
from time import monotonic
from typing import Any

import msgspec
from psycopg import AsyncConnection, BaseConnection, Error, OperationalError, ProgrammingError
from psycopg.abc import PQGen
from psycopg.pq import ConnStatus, DiagnosticField, ExecStatus, PGnotify, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.model import LogLocation

from ...orm.interface import unwrap_proxy
from ..sql import statements, time_limits
from ..sql.responses import (
    DatabaseUnavailable,
    PostgresReply,
    ServerUnresponsive,
    is_replication_warning,
)
from ..sql.statements import PostgresServerInfo
from . import capacity, psycopg_compat
from .channel import ExchangeTimeout, SocketChannel
from .reset import ResetStep, SessionResetPlan, baseline_query, start_recording, stop_recording
from .statement_cache import StatementCache

RESPONSE_TIMEOUT = 15.0
_FAILED = frozenset((ExecStatus.FATAL_ERROR, ExecStatus.BAD_RESPONSE))
_STATUS = attrgetter("status")
_HAS_ROWS = attrgetter("ntuples")
_MAY_BE_RUNNING = (TransactionStatus.ACTIVE, TransactionStatus.UNKNOWN)
_TRANSACTION_END_TAGS = (b"COMMIT", b"ROLLBACK", b"PREPARE TRANSACTION")
_NO_SCHEMA = "0"
_LIST_DEALLOCATIONS = (
    b"SELECT string_agg(format('DEALLOCATE %I', name), '; ') "
    b"FROM pg_catalog.pg_prepared_statements WHERE NOT from_sql"
)

NoticeHandler = Callable[[PGresult], None]
NotifyHandler = Callable[[PGnotify], None]
Configure = Callable[[AsyncConnection[Any]], Awaitable[None]]


class ServerConnection:
    """An autocommit session on a PostgreSQL server; `raw` is its psycopg connection.

    Create it with `open` or `from_raw`, or call `identify` before using it.
    """

    __slots__ = (
        "_interrupted",
        "_notice_handler",
        "_notify_handler",
        "_pending_reset",
        "_pin_next",
        "_server_info_query",
        "_unconfirmed",
        "channel",
        "checks_settings",
        "close_deferred",
        "found_dead",
        "idle_since",
        "is_customized",
        "is_external",
        "is_pinned",
        "is_pooled",
        "needs_reset",
        "on_close",
        "opened_at",
        "pgconn",
        "raw",
        "reports_cancelled_wait",
        "reset_plan",
        "server_info",
        "statement_cache",
        "tag",
        "verified_log",
    )

    server_info: PostgresServerInfo

    def __init__(self, raw: BaseConnection[Any]) -> None:
        self.raw = raw
        self.pgconn: PGconn = raw.pgconn
        self.channel = SocketChannel(raw.pgconn)
        self.opened_at = self.idle_since = monotonic()
        self.verified_log: LogLocation | None = None
        """The decision log that default-mode transactions here were verified able to write to."""
        self.statement_cache = StatementCache()
        self.is_customized = True
        """User code has had access to `raw`, and may have registered adapters on it."""
        self.is_external = False
        """It belongs to the application or to a pool of SQLAlchemy, which waits for its return."""
        self.tag = b""
        """A comment before each protocol statement, to find its backend behind a pooler."""
        self.on_close: Callable[[bool], None] | None = None
        """Called once, with True if the backend may still be running a statement."""
        self.found_dead = False
        self.close_deferred = False
        """Abandoned while a task or thread waits on it; that waiter closes it when it wakes."""
        self.reset_plan: SessionResetPlan | None = None
        """How to reset the session; None for a caller-owned one that needs nothing undone."""
        self.needs_reset = False
        """True if user code has used the session since its last reset."""
        self.is_pinned = False
        """An empty transaction is open, so that a pooler keeps this backend for the next statement.
        """
        self.is_pooled = False
        """True behind a pooler such as PgBouncer, where the backend may change per transaction."""
        self.reports_cancelled_wait = False
        """See `statements.reports_cancelled_wait`; behind a pooler, of the last statement."""
        self.checks_settings = False
        """Set this to update `reports_cancelled_wait` in the round trip of the next statement.

        A reload can weaken the settings at any time, and a pooler can choose another backend.
        A session-level SET would prevent that, but users borrow the same sessions.
        """
        self._server_info_query = statements.SERVER_INFO_QUERIES[0]
        self._pin_next = False
        self._pending_reset: ResetStep | None = None
        self._notice_handler: NoticeHandler | None = None
        self._notify_handler: NotifyHandler | None = None
        self._interrupted = False
        self._unconfirmed = False
        """A notice has reported that no synchronous standby confirmed the statement."""

    @classmethod
    async def open(cls, conninfo: str, configure: Configure | None = None) -> ServerConnection:
        """Connect and identify the server.

        Raises:
            psycopg.OperationalError: The server is unreachable or rejects the connection.
            DatabaseUnavailable: The server does not respond to queries.
        """
        raw = unwrap_proxy(await AsyncConnection.connect(conninfo, autocommit=True))
        session = await cls.from_raw(raw, None if configure is None else partial(configure, raw))
        session.is_customized = configure is not None
        return session

    @classmethod
    async def from_raw(
        cls, raw: BaseConnection[Any], configure: Callable[[], Awaitable[None]] | None = None
    ) -> ServerConnection:
        """Wrap and initialize a new autocommit connection; it is closed if this fails."""
        session = cls(raw)
        start_recording(raw)
        try:
            await session.identify()
            if session.server_info.synchronous_commit not in statements.REPLICATED:
                await session._execute_or_raise(statements.REPLICATE_SESSION)
            session.channel.detach()  # `configure` uses psycopg's own socket handling
            if session.is_pooled:
                raw.prepare_threshold = None
            if configure is not None:
                await configure()
            setup_statements = stop_recording(raw)
            session.statement_cache.limits = raw.prepare_threshold, raw.prepared_max
            await session._verify_psycopg()
            reply = await session._execute_or_raise(statements.READ_SETTINGS)
            if reply.rows:
                level, mode, timeout = reply.rows[0]
                session.reports_cancelled_wait = statements.reports_cancelled_wait(level, mode)
                session.server_info = msgspec.structs.replace(
                    session.server_info, transaction_timeout=int(timeout or 0)
                )
            session.reset_plan = await session.read_reset_plan(setup_statements)
        except BaseException:
            session.close_socket()
            raise
        return session

    async def read_reset_plan(self, setup_statements: Sequence[bytes]) -> SessionResetPlan:
        """Return the plan that restores the current state, or raise `DatabaseUnavailable`."""
        reply = await self._execute_or_raise(baseline_query(setup_statements, self.is_pooled))
        if not reply.succeeded:
            raise DatabaseUnavailable(f"could not read the state of the new session: {reply}")
        role = self.pgconn.parameter_status(b"session_authorization")
        return SessionResetPlan.from_baseline(
            reply, role, uses_limit_locks=self.server_info.uses_limit_locks
        )

    async def _verify_psycopg(self) -> None:
        try:
            await psycopg_compat.verify(self)
        except OperationalError as error:
            raise DatabaseUnavailable(f"the new session failed: {one_line(error)}") from error

    async def run[T](self, exchange: PQGen[T]) -> T:
        """Run a psycopg generator; raise `ExchangeTimeout` if the server does not respond."""
        return await self.channel.run(exchange, RESPONSE_TIMEOUT)

    async def deallocate(self, seconds: float = RESPONSE_TIMEOUT) -> PostgresReply:
        """Drop the statements that psycopg has prepared; on failure the session is not reused.

        Statements made with SQL's PREPARE stay, except behind a pooler, which renames psycopg's.
        """
        reply = await self.execute(
            statements.DEALLOCATE if self.is_pooled else _LIST_DEALLOCATIONS, seconds
        )
        if reply.succeeded and reply.rows and (deallocations := reply.rows[0][0]):
            reply = await self.execute(deallocations.encode(), seconds)
        if reply.succeeded:
            self.statement_cache.needs_deallocation = False
        else:
            self.needs_reset = True
        return reply

    async def deallocate_for_owner(self, seconds: float) -> None:
        """Leave an enlisted connection's statement cache consistent after a rollback.

        A DEALLOCATE ALL that psycopg has deferred would drop the owner's next prepared statement.
        """
        if self.statement_cache.needs_deallocation:
            await self.deallocate(seconds)
        elif not self.statement_cache.is_shared:
            run = partial(self.channel.run, seconds=seconds)
            try:
                await psycopg_compat.send_deferred_deallocation(self.raw, self.pgconn, run)
            except ProgrammingError:
                pass  # the owner is still in a `transaction()` block; nothing was sent
            except Error:
                self.needs_reset = True

    async def identify(self) -> None:
        """Read `server_info` outside any transaction; raise `DatabaseUnavailable` on failure."""
        for query in statements.SERVER_INFO_QUERIES:
            reply = await self._execute_or_raise(query)
            if not reply.connected or not reply.sqlstate:
                break
        self.server_info = parse_server_info(reply)
        self._server_info_query = query
        self.is_pooled = self.server_info.process_id != self.pgconn.backend_pid
        if self.is_pooled:
            self.server_info = msgspec.structs.replace(self.server_info, may_change=True)

    async def refresh_server_info(self) -> None:
        """Identify the server that a pooler uses now, also inside a transaction.

        Raises:
            DatabaseUnavailable: The server did not identify itself.
        """
        reply = await self._execute_or_raise(self._server_info_query)
        self.server_info = parse_server_info(reply, self.server_info)

    @property
    def keeps_state(self) -> bool:
        """True if the session returns to its owner with the state that its user has left."""
        return self.reset_plan is None or self.reset_plan.keeps_state

    @property
    def set_role(self) -> bytes:
        """The SQL that sets the session's initial role; empty if that is the login role."""
        return b"" if self.reset_plan is None else self.reset_plan.set_role

    @asynccontextmanager
    async def use_login_role(self) -> AsyncIterator[None]:
        """Run the block as the login role. The session is reused only if `set_role` then succeeds.

        Raises:
            DatabaseUnavailable: The role could not be changed.
        """
        needed_reset, self.needs_reset = self.needs_reset, True
        reply = await self.execute(b"SET ROLE NONE")
        if not reply.succeeded:
            raise DatabaseUnavailable(f"could not return to the login role: {reply}")
        yield
        if self.is_connected and not needed_reset:  # a pinned session's reset may have failed
            self.needs_reset = not (await self.execute(self.set_role or b"RESET ROLE")).succeeded

    def set_handlers(
        self, notices: NoticeHandler | None, notifications: NotifyHandler | None
    ) -> None:
        """Set handlers for notices and notifications that arrive with protocol replies."""
        self._notice_handler = notices
        self._notify_handler = notifications

    async def _execute_or_raise(self, statement: bytes) -> PostgresReply:
        reply = await self.execute(statement, RESPONSE_TIMEOUT)
        if self._interrupted:
            raise ServerUnresponsive(
                f"the server accepts connections but does not answer{capacity.UNRESPONSIVE_HINT}"
            )
        return reply

    async def execute(
        self,
        statement: bytes,
        seconds: float = RESPONSE_TIMEOUT,
        *,
        pin: bool = False,
    ) -> PostgresReply:
        """Send a protocol statement and wait up to `seconds` for its reply.

        After a timeout or a cancellation the connection is unusable. With `pin`, a successful
        statement leaves the connection pinned; see `is_pinned`.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[PostgresReply] = loop.create_future()

        def on_reply(reply: PostgresReply) -> None:
            if not future.done():
                future.set_result(reply)

        self._pin_next = pin
        self.send(statement, on_reply, seconds, loop)
        return await future

    def send(
        self,
        statement: bytes,
        on_reply: Callable[[PostgresReply], None],
        seconds: float,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Send a statement without waiting; `on_reply` is called exactly once, later.

        `loop` is the running loop, by default the session's own. If the statement ends the
        transaction of a session that needs a reset, the reset is appended to it.
        """
        if (
            self.needs_reset
            and self.reset_plan is not None
            and statements.ends_transaction(statement)
        ):
            is_new = self.statement_cache.needs_thorough_reset
            self._pending_reset = self.reset_plan.step_after(statement, has_new_texts=is_new)
            statement += self._pending_reset.statement
        elif (
            self.is_pooled
            and self.is_external
            and statements.ends_transaction(statement)
            and self.server_info.uses_limit_locks
        ):
            statement = time_limits.with_unlock(statement)
        if self._pin_next:
            statement += b"; " + statements.PIN_BACKEND
        self._interrupted = True  # until the reply, which the next user must not receive
        self._unconfirmed = False
        self.pgconn.notice_handler = self._on_notice
        self.pgconn.notify_handler = self._notify_handler
        was_pinned = self.is_pinned
        self.is_pinned = False
        first: tuple[bytes, ...] = ()
        if was_pinned and statement != statements.COMMIT:
            first = (statements.COMMIT,)
        statement = self.tag + statement
        if self.checks_settings:
            if self.is_pooled:
                begin = () if was_pinned else (statements.PIN_BACKEND,)
                first = (*begin, *statements.SHOW_SETTINGS, statements.COMMIT)
            else:
                show_level, show_mode = statements.SHOW_SETTINGS
                first = (statement, show_level)
                statement = show_mode
        done = partial(self._on_results, on_reply, seconds)
        self.channel.send(statement, done, seconds, loop, first)

    def _on_notice(self, notice: PGresult) -> None:
        self._unconfirmed |= is_replication_warning(
            _error_field(notice, DiagnosticField.SQLSTATE),
            _error_field(notice, DiagnosticField.SOURCE_FILE),
        )
        if self._notice_handler is not None:
            self._notice_handler(notice)

    def _on_results(
        self,
        on_reply: Callable[[PostgresReply], None],
        seconds: float,
        results: list[PGresult] | None,
        error: BaseException | None,
    ) -> None:
        self.pgconn.notice_handler = None
        results = results or []
        if self.checks_settings:
            results = self._strip_settings_results(results)
        if self._pin_next:
            self._pin_next = False
            if results and results[-1].command_status == statements.PIN_BACKEND:
                results = results[:-1]
                self.is_pinned = True
        if error is None:
            if self._pending_reset is not None:
                results = self._strip_reset_results(self._pending_reset, results)
            reply = _build_reply(self.pgconn, results, self._unconfirmed)
        elif isinstance(error, ExchangeTimeout):
            on_reply(PostgresReply(message=f"no answer within {seconds:.3g} s", connected=False))
            return
        else:
            reply = PostgresReply(message=one_line(error), connected=False)
        self._interrupted = False
        self.found_dead = not reply.connected
        on_reply(reply)

    def _strip_settings_results(self, results: list[PGresult]) -> list[PGresult]:
        """Update `reports_cancelled_wait`, and return the results that make up the reply."""
        self.checks_settings = False
        shown = []
        for result in filter(_HAS_ROWS, results):
            shown.append(str(result.get_value(0, 0) or b"", "ascii"))
        reports = len(shown) == 2 and statements.reports_cancelled_wait(*shown)
        if self.is_pooled:
            self.reports_cancelled_wait = reports
            return results
        if results and results[0].status not in _FAILED:
            self.reports_cancelled_wait &= reports
        return results[:1]

    def _strip_reset_results(self, reset: ResetStep, results: list[PGresult]) -> list[PGresult]:
        """Verify the results of an appended reset, and return the results that precede them."""
        self._pending_reset = None
        if self.keeps_state and not self.is_idle:
            return results  # an error after COMMIT AND CHAIN shows that a cursor was left open
        end = len(results) - reset.result_count
        if (
            end < 1
            or results[-1].status in _FAILED
            or results[end - 1].command_status not in _TRANSACTION_END_TAGS
        ):
            return _until_transaction_end(results)  # the reset has not run to its end
        if self.keeps_state:
            self.needs_reset = False
            return results[:end]
        is_reset = self.pgconn.parameter_status(b"session_authorization") == reset.role
        schema: str | None = _NO_SCHEMA
        if reset.expected:
            row = _decode_rows(results[-1])[0]
            schema = row[0]
            is_reset &= row[1 : len(reset.expected) + 1] == reset.expected
        if is_reset:
            self.needs_reset = False
            self.statement_cache.confirm_reset(self.raw)
        if schema != _NO_SCHEMA:  # prepared statements may depend on dropped temporary tables
            self.statement_cache.forget(self.raw)
        return results[:end]

    @property
    def is_unresponsive(self) -> bool:
        """True if a response is outstanding, for example after a timeout."""
        return self._interrupted

    @property
    def is_connected(self) -> bool:
        """True if the connection is believed to be open and no response is outstanding."""
        return (
            not self._interrupted
            and not self.close_deferred
            and self.pgconn.status == ConnStatus.OK
        )

    @property
    def is_idle(self) -> bool:
        """True if the session is connected and in no transaction."""
        return self.pgconn.transaction_status == TransactionStatus.IDLE

    @property
    def is_clean(self) -> bool:
        """True if the session is connected, idle and reset, so that it can be reused."""
        return (  # a lost connection has the status UNKNOWN
            self.pgconn.transaction_status == TransactionStatus.IDLE
            and not self._interrupted
            and not self.close_deferred
            and not self.needs_reset
        )

    def close(self) -> None:
        """Close the session immediately; the server rolls back unprepared work."""
        if not self.close_deferred:
            self.close_socket()

    @property
    def closed(self) -> bool:
        return self.pgconn.status == ConnStatus.BAD

    def close_socket(self) -> None:
        """Close the socket, even if closing was deferred to a waiter."""
        self.channel.detach()
        on_close, self.on_close = self.on_close, None
        if on_close is not None:
            on_close(self.pgconn.transaction_status in _MAY_BE_RUNNING)
        self.pgconn.finish()


def parse_server_info(
    reply: PostgresReply, earlier: PostgresServerInfo | None = None
) -> PostgresServerInfo:
    """Read the identity of a server; `earlier` is the one that a pooler had led to before."""
    if not reply.succeeded or not reply.rows:
        raise DatabaseUnavailable(f"the server did not report its identity: {reply}")
    info = PostgresServerInfo.from_reply(reply)
    if earlier is None:
        return info
    # The reply may have come from a transaction, which has its own settings.
    return msgspec.structs.replace(
        info,
        synchronous_commit=earlier.synchronous_commit,
        transaction_timeout=earlier.transaction_timeout,
        may_change=True,
    )


def _until_transaction_end(results: list[PGresult]) -> list[PGresult]:
    """Drop the results after the end of the transaction, whose outcome they cannot change."""
    for count, result in enumerate(results, 1):
        if result.command_status in _TRANSACTION_END_TAGS:
            return results[:count]
    return results


def _build_reply(pgconn: PGconn, results: Sequence[PGresult], unconfirmed: bool) -> PostgresReply:
    connected = pgconn.status == ConnStatus.OK
    if not _FAILED.isdisjoint(map(_STATUS, results)):
        failed = next(result for result in results if result.status in _FAILED)
        return _build_error_reply(failed, connected)
    if not results:
        return PostgresReply(message="the server sent an empty response", connected=False)
    table = next(filter(_HAS_ROWS, results), None)
    return PostgresReply(
        tag=(results[-1].command_status or b"").decode(),
        rows=() if table is None else _decode_rows(table),
        connected=connected,
        replication_unconfirmed=unconfirmed,
    )


def _build_error_reply(result: PGresult, connected: bool) -> PostgresReply:
    message = _error_field(result, DiagnosticField.MESSAGE_PRIMARY)
    for field in (DiagnosticField.MESSAGE_DETAIL, DiagnosticField.MESSAGE_HINT):
        if detail := _error_field(result, field):
            message += f"; {detail}"
    if not message:
        message = result.get_error_message().strip()
    sqlstate = _error_field(result, DiagnosticField.SQLSTATE)
    if not sqlstate:
        # libpq generated this error itself, as it does when the connection breaks.
        connected = False
    raised_in = _error_field(result, DiagnosticField.SOURCE_FUNCTION)
    fields = (DiagnosticField.SCHEMA_NAME, DiagnosticField.TABLE_NAME)
    table = ".".join(_error_field(result, name) for name in fields)
    return PostgresReply("", (), sqlstate, message, connected, raised_in=raised_in, table=table)


def _error_field(result: PGresult, field: DiagnosticField) -> str:
    return (result.error_field(field) or b"").decode("utf-8", "replace")


def _decode_rows(result: PGresult) -> tuple[tuple[str | None, ...], ...]:
    columns = range(result.nfields)
    rows = []
    for row in range(result.ntuples):
        fields = map(result.get_value, repeat(row), columns)
        values = [None if data is None else str(data, "utf-8", "replace") for data in fields]
        rows.append(tuple(values))
    return tuple(rows)
