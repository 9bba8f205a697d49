"""One server session, and the protocol statements sent on it.

`execute` sends SQL without a cursor and always returns a `PostgresReply`. Errors and lost
connections become replies, so psycopg's exceptions do not pass this layer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import monotonic
from typing import Any, TypeVar

import msgspec
from psycopg import AsyncConnection, BaseConnection, Error, OperationalError, ProgrammingError
from psycopg.abc import PQGen
from psycopg.pq import ConnStatus, DiagnosticField, ExecStatus, PGnotify, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.model import Home
from syncpoint.participants.postgres import (
    poolers,
    psycopg_compat,
    replication,
    statements,
    tidying,
)
from syncpoint.participants.postgres.channel import Channel
from syncpoint.participants.postgres.exchanges import ExchangeTimeout
from syncpoint.participants.postgres.replies import (
    DatabaseUnavailable,
    Reply,
    Silence,
    is_replication_warning,
)
from syncpoint.participants.postgres.setup_recording import start_recording, stop_recording
from syncpoint.participants.postgres.statement_tracking import StatementCache
from syncpoint.participants.postgres.statements import Greeting
from syncpoint.participants.postgres.tidying import Rest, Tidying

_T = TypeVar("_T")

ANSWER_SECONDS_MAX = 15.0
_FAILED = (ExecStatus.FATAL_ERROR, ExecStatus.BAD_RESPONSE)
_MAY_BE_RUNNING = (TransactionStatus.ACTIVE, TransactionStatus.UNKNOWN)
_ENDS = (b"COMMIT", b"ROLLBACK", b"PREPARE TRANSACTION")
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
        "_checks_settings",
        "_greeting_query",
        "_interrupted",
        "_keeps_place",
        "_notice_handler",
        "_notify_handler",
        "_preamble",
        "_rest",
        "_unconfirmed",
        "born",
        "carries",
        "channel",
        "closes_itself",
        "found_dead",
        "greeting",
        "has_place",
        "idle_since",
        "is_customized",
        "is_untidy",
        "on_close",
        "pgconn",
        "raw",
        "reports_cancelled_wait",
        "statement_cache",
        "tag",
        "tidying",
    )

    greeting: Greeting

    def __init__(self, raw: BaseConnection[Any]) -> None:
        self.raw = raw
        self.pgconn: PGconn = raw.pgconn
        self.channel = Channel(raw.pgconn)
        self.born = self.idle_since = monotonic()
        self.carries: Home | None = None
        """The decision log that default-mode transactions here were verified able to write to."""
        self.statement_cache = StatementCache()
        self.is_customized = True
        """User code has had access to `raw`, and may have registered adapters on it."""
        self.tag = b""
        """A comment before each protocol statement, to find its backend behind a pooler."""
        self.on_close: Callable[[bool], None] | None = None
        """Called once, with True if the backend may still be running a statement."""
        self.found_dead = False
        self.closes_itself = False
        """Abandoned while a task or thread waits on it; that waiter closes it when it wakes."""
        self.tidying: Tidying | None = None
        """How to reset the session; None for a caller-owned one, which is not reset."""
        self.is_untidy = False
        """True if user code has used the session since its last reset."""
        self.has_place = False
        """An empty transaction is open, so that a pooler keeps this backend for the next statement.
        """
        self.reports_cancelled_wait = False
        """See `replication.REPORTS_CANCELLED_WAIT`; behind a pooler, of the last statement."""
        self._checks_settings = False
        """`replication.REPORTS_CANCELLED_WAIT` follows the next statement in its message."""
        self._greeting_query = statements.GREETINGS[0]
        self._keeps_place = False
        self._preamble: tuple[bytes, ...] = ()
        """Statements that precede the next one in its message."""
        self._rest: Rest | None = None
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
        raw = await AsyncConnection.connect(conninfo, autocommit=True)
        session = await cls.over(raw, None if configure is None else partial(configure, raw))
        session.is_customized = configure is not None
        return session

    @classmethod
    async def over(
        cls, raw: BaseConnection[Any], configure: Callable[[], Awaitable[None]] | None = None
    ) -> ServerConnection:
        """Wrap and initialize a new autocommit connection; it is closed if this fails."""
        session = cls(raw)
        start_recording(raw)
        try:
            await session.greet()
            if session.greeting.synchronous_commit not in statements.REPLICATED:
                await session._ask_now(statements.REPLICATE_SESSION)
            session.channel.detach()  # `configure` uses psycopg's own socket handling
            if session.is_pooled:
                raw.prepare_threshold = None
            if configure is not None:
                await configure()
            setup_statements = stop_recording(raw)
            session.statement_cache.limits = raw.prepare_threshold, raw.prepared_max
            await session._verify_psycopg()
            reply = await session._ask_now(replication.REPORTS_CANCELLED_WAIT)
            session.reports_cancelled_wait = reply.rows == (("t",),)
            reply = await session._ask_now(tidying.question(setup_statements, session.is_pooled))
            if not reply.succeeded:
                raise DatabaseUnavailable(f"could not read the state of the new session: {reply}")
            session.tidying = Tidying.read(
                reply, raw.pgconn.parameter_status(b"session_authorization")
            )
        except BaseException:
            session.finish()
            raise
        return session

    async def _verify_psycopg(self) -> None:
        try:
            await psycopg_compat.verify(self)
        except OperationalError as error:
            raise DatabaseUnavailable(f"the new session failed: {one_line(error)}") from error

    async def run(self, exchange: PQGen[_T]) -> _T:
        """Run a psycopg generator; raise `ExchangeTimeout` if the server does not answer."""
        return await self.channel.run(exchange, ANSWER_SECONDS_MAX)

    async def deallocate(self, seconds: float = ANSWER_SECONDS_MAX) -> Reply:
        """Drop the statements that psycopg has prepared; on failure the session is not reused.

        Statements made with SQL's PREPARE stay, except behind a pooler, which renames psycopg's.
        """
        reply = await self.ask(
            statements.DEALLOCATE if self.is_pooled else _LIST_DEALLOCATIONS, seconds
        )
        if reply.succeeded and reply.rows and (deallocations := reply.rows[0][0]):
            reply = await self.ask(deallocations.encode(), seconds)
        if reply.succeeded:
            self.statement_cache.needs_deallocation = False
        else:
            self.is_untidy = True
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
                self.is_untidy = True

    async def greet(self) -> None:
        """Read `server_info` outside any transaction; raise `DatabaseUnavailable` on failure."""
        for query in statements.GREETINGS:
            reply = await self._ask_now(query)
            if not reply.connected or not reply.sqlstate:
                break
        self._greeting_query, self.greeting = query, _read_greeting(reply)
        if self.is_pooled:
            self.greeting = msgspec.structs.replace(self.greeting, may_change=True)

    async def refresh_greeting(self) -> None:
        """Identify the server that a pooler uses now, also inside a transaction.

        Raises:
            DatabaseUnavailable: The server did not identify itself.
        """
        self.greeting = msgspec.structs.replace(
            _read_greeting(await self._ask_now(self._greeting_query)),
            synchronous_commit=self.greeting.synchronous_commit,  # not the transaction's
            may_change=True,
        )

    async def commit_prepared(self, statement: bytes) -> Reply:
        """Send COMMIT PREPARED, and update `reports_cancelled_wait` in the same round trip."""
        if not self.is_pooled:
            self.check_settings_after_next()
            return await self.ask(statement)
        begin = () if self.has_place else (statements.KEEP_PLACE,)
        self._preamble = (*begin, replication.REPORTS_CANCELLED_WAIT, statements.COMMIT)
        reply = await self.ask(statement)
        self.reports_cancelled_wait = reply.rows == (("t",),)
        return reply

    def check_settings_after_next(self) -> None:
        """Clear `reports_cancelled_wait` if a reload has weakened it by the next statement's end.

        A session-level SET would prevent that, but users borrow the same sessions.
        """
        self._checks_settings = True

    def hear(self, notices: NoticeHandler | None, notifications: NotifyHandler | None) -> None:
        """Set handlers for notices and notifications that arrive with protocol replies."""
        self._notice_handler, self._notify_handler = notices, notifications

    async def _ask_now(self, statement: bytes) -> Reply:
        reply = await self.ask(statement, ANSWER_SECONDS_MAX)
        if self._interrupted:
            raise Silence(f"the server accepts connections but does not answer{poolers.PERHAPS}")
        return reply

    async def ask(
        self,
        statement: bytes,
        seconds: float = ANSWER_SECONDS_MAX,
        *,
        keeps_place: bool = False,
    ) -> Reply:
        """Send a protocol statement and wait up to `seconds` for its reply.

        After a timeout or a cancellation the connection is unusable. With `pin`, a successful
        statement leaves the connection pinned; see `is_pinned`.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Reply] = loop.create_future()

        def on_reply(reply: Reply) -> None:
            if not future.done():
                future.set_result(reply)

        self._keeps_place = keeps_place
        self.send(statement, on_reply, seconds, loop)
        return await future

    def send(
        self,
        statement: bytes,
        on_reply: Callable[[Reply], None],
        seconds: float,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Send a statement without waiting; `on_reply` is called exactly once, later.

        `loop` is the running loop, by default the session's own. If the statement ends the
        transaction of a session that needs a reset, the reset is appended to it.
        """
        if self.is_untidy and self.tidying is not None and statements.ends(statement):
            is_new = self.statement_cache.needs_thorough_reset
            self._rest = self.tidying.rest_of(statement, has_new_texts=is_new)
            statement = statement + b"; " + self._rest.statement
        if self._keeps_place:
            statement += b"; " + statements.KEEP_PLACE
        self._interrupted, self._unconfirmed = True, False
        self.pgconn.notice_handler = self._notice
        self.pgconn.notify_handler = self._notify_handler
        was_pinned, self.has_place = self.has_place, False
        send = self.channel.send
        preamble, self._preamble = self._preamble, ()
        if preamble or (was_pinned and statement != statements.COMMIT):
            send = partial(self.channel.send_after, preamble or (statements.COMMIT,))
        statement = self.tag + statement
        if self._checks_settings:
            send = partial(self.channel.send_after, (statement,))
            statement = replication.REPORTS_CANCELLED_WAIT
        send(statement, partial(self._ended, on_reply, seconds), seconds, loop)

    def _notice(self, notice: PGresult) -> None:
        self._unconfirmed |= is_replication_warning(
            _field(notice, DiagnosticField.SQLSTATE),
            _field(notice, DiagnosticField.SOURCE_FILE),
        )
        if self._notice_handler is not None:
            self._notice_handler(notice)

    def _ended(
        self,
        on_reply: Callable[[Reply], None],
        seconds: float,
        results: list[PGresult] | None,
        error: BaseException | None,
    ) -> None:
        self.pgconn.notice_handler = None
        results = results or []
        if self._checks_settings:
            self._checks_settings = False
            results, check = results[:1], results[1:]
            if results and results[0].status not in _FAILED:
                self.reports_cancelled_wait &= bool(check) and _rows(check[0]) == (("t",),)
        if self._keeps_place:
            self._keeps_place = False
            if results and results[-1].command_status == statements.KEEP_PLACE:
                results, self.has_place = results[:-1], True
        if error is None:
            reply = _read(self.pgconn, self._without_tidying(results), self._unconfirmed)
        elif isinstance(error, ExchangeTimeout):
            on_reply(Reply(message=f"no answer within {seconds:.3g} s", connected=False))
            return
        else:
            reply = Reply(message=one_line(error), connected=False)
        self._interrupted = False
        self.found_dead = not reply.connected
        on_reply(reply)

    def _without_tidying(self, results: list[PGresult]) -> list[PGresult]:
        """Verify the results of an appended reset, and return the results that precede them."""
        reset, self._rest = self._rest, None
        if reset is None:
            return results
        ends = (index for index, result in enumerate(results, 1) if result.command_status in _ENDS)
        end = next(ends, len(results))
        if len(results) > end and results[-1].status not in _FAILED:
            role = self.pgconn.parameter_status(b"session_authorization")
            (had_temporary, *values), *_ = _rows(results[-1]) or (("f",),)
            if reset.is_answered(role, values):
                self.is_untidy = False
                self.statement_cache.confirm_reset(self.raw)
            if had_temporary == "t":  # prepared statements may depend on dropped tables
                self.statement_cache.forget(self.raw)
        return results[:end]

    def will_tidy_briefly(self) -> bool:
        """Return True if the next PREPARE needs only the brief reset, given that it unlocks."""
        if not self.is_untidy or self.tidying is None or self.tidying.brief is None:
            return False
        return not self.statement_cache.needs_thorough_reset

    @property
    def is_pooled(self) -> bool:
        """True behind a pooler such as PgBouncer, where the backend may change per transaction."""
        return self.greeting.process_id != self.pgconn.backend_pid

    @property
    def is_silent(self) -> bool:
        """True if a response is outstanding, for example after a timeout."""
        return self._interrupted

    @property
    def is_connected(self) -> bool:
        """True if the connection is believed to be open and no response is outstanding."""
        return (
            not self._interrupted and not self.closes_itself and self.pgconn.status == ConnStatus.OK
        )

    @property
    def is_clean(self) -> bool:
        """True if the session is connected, idle and reset, so that it can be reused."""
        return (  # a lost connection has the status UNKNOWN
            self.pgconn.transaction_status == TransactionStatus.IDLE
            and not self._interrupted
            and not self.closes_itself
            and not self.is_untidy
        )

    def close(self) -> None:
        """Close the session immediately; the server rolls back unprepared work."""
        if not self.closes_itself:
            self.finish()

    def finish(self) -> None:
        """Close the socket, even if closing was deferred to a waiter."""
        self.channel.detach()
        on_close, self.on_close = self.on_close, None
        if on_close is not None:
            on_close(self.pgconn.transaction_status in _MAY_BE_RUNNING)
        self.pgconn.finish()


def _read_greeting(reply: Reply) -> Greeting:
    if not reply.succeeded or not reply.rows:
        raise DatabaseUnavailable(f"the server did not report its identity: {reply}")
    return Greeting.read(reply)


def _read(pgconn: PGconn, results: Sequence[PGresult], unconfirmed: bool) -> Reply:
    connected = pgconn.status == ConnStatus.OK
    rows: tuple[tuple[str | None, ...], ...] = ()
    for result in results:
        if result.status in _FAILED:
            return _failure(result, connected)
        if not rows and result.ntuples:
            rows = _rows(result)
    if not results:
        return Reply(message="the server sent an empty response", connected=False)
    return Reply(
        tag=(results[-1].command_status or b"").decode(),
        rows=rows,
        connected=connected,
        replication_unconfirmed=unconfirmed,
    )


def _failure(result: PGresult, connected: bool) -> Reply:
    message = _field(result, DiagnosticField.MESSAGE_PRIMARY)
    for field in (DiagnosticField.MESSAGE_DETAIL, DiagnosticField.MESSAGE_HINT):
        if detail := _field(result, field):
            message += f"; {detail}"
    if not message:
        message = result.get_error_message().strip()
    sqlstate = _field(result, DiagnosticField.SQLSTATE)
    if not sqlstate:
        # libpq generated this error itself, as it does when the connection breaks.
        connected = False
    raised_in = _field(result, DiagnosticField.SOURCE_FUNCTION)
    fields = (DiagnosticField.SCHEMA_NAME, DiagnosticField.TABLE_NAME)
    table = ".".join(_field(result, name) for name in fields)
    return Reply("", (), sqlstate, message, connected, raised_in=raised_in, table=table)


def _field(result: PGresult, field: DiagnosticField) -> str:
    return (result.error_field(field) or b"").decode("utf-8", "replace")


def _rows(result: PGresult) -> tuple[tuple[str | None, ...], ...]:
    columns = range(result.nfields)
    rows = []
    for row in range(result.ntuples):
        values: list[str | None] = []
        for column in columns:
            data = result.get_value(row, column)
            values.append(None if data is None else bytes(data).decode("utf-8", "replace"))
        rows.append(tuple(values))
    return tuple(rows)
