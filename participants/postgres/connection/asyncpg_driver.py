"""The adapter for asyncpg.

It implements the interface in `driver`, so that a branch can do its work and vote on an
application's asyncpg connection.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import asyncpg

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.runtime.frames import iter_frames

from ..sql.parameters import Parameter, bind_parameters, inline_parameters
from ..sql.responses import PostgresReply, is_replication_warning
from . import asyncpg_binding
from .driver import ConnectionState, Driver, StatementReporter, reject_reset

_NULL = r"\N"
_EXECUTORS = ("query", "bind_execute", "bind_execute_many", "copy_in")
"""The methods of asyncpg's protocol object that may write, or set a savepoint."""


class AsyncpgDriver(Driver):
    """Adapter for an asyncpg connection or a pool's proxy of one.

    asyncpg does not reveal a running statement, but rejects a second one.
    """

    name = "asyncpg"
    is_async = True

    def __init__(self, raw: Any) -> None:
        super().__init__(raw)
        self._transaction: Any = None
        self._unwatched: tuple[object, dict[str, Any]] | None = None
        """The protocol object, and its attributes before `watch`."""

    @property
    def state(self) -> ConnectionState:
        try:
            if self.raw.is_closed():
                return ConnectionState.CLOSED
            is_open = self.raw.is_in_transaction()
        except asyncpg.InterfaceError:  # a proxy that was returned to its pool
            return ConnectionState.CLOSED
        return ConnectionState.IN_TRANSACTION if is_open else ConnectionState.IDLE

    @property
    def backend_pid(self) -> int:
        return int(self.raw.get_server_pid())

    @property
    def identity_key(self) -> Hashable:
        """The connection's settings object, since a pool creates a new proxy for each checkout."""
        settings: Hashable = self.raw.get_settings()
        return settings

    def get_parameter(self, name: str) -> str | None:
        return getattr(self.raw.get_settings(), name, None)

    async def begin(self) -> None:
        self._transaction = self.raw.transaction()
        await self._transaction.start()

    def watch(self, is_wanted: Callable[[], bool], report: StatementReporter) -> None:
        """Shadow methods of the protocol object, since a query logger runs in another context."""
        protocol = getattr(self.raw, "_protocol", None)
        if not hasattr(protocol, "__dict__"):
            return
        reset_query = self.raw.get_reset_query()

        async def report_result(sending: Awaitable[Any], subject: Any) -> Any:
            statement = subject if isinstance(subject, str) else subject.query
            try:
                result = await sending
            except Exception as error:
                report(statement, error)
                raise
            report(statement, None)
            return result

        def watched(send: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
            if args and args[0] is reset_query:
                check_reset()
            if not is_wanted():
                return send(*args, **options)
            return report_result(send(*args, **options), args[0] if args else options["state"])

        self._unwatched = protocol, vars(protocol).copy()
        for name in _EXECUTORS:
            setattr(protocol, name, partial(watched, getattr(protocol, name)))

    def stop_watching(self) -> None:
        if self._unwatched is not None:
            protocol, attributes = self._unwatched
            self._unwatched = None
            protocol.__dict__ = attributes

    async def end(self) -> None:
        await self._transaction.rollback()

    async def run(self, statement: str, parameters: Sequence[Parameter] = ()) -> int:
        if parameters and asyncpg_binding.IS_SUPPORTED:
            query, values = bind_parameters(statement, parameters, "${}")
            tag = await asyncpg_binding.execute_unnamed(self.raw, query, values)
        else:
            tag = await self.raw.execute(inline_parameters(statement, parameters))
        count = tag.rpartition(" ")[2]
        return int(count) if count.isdigit() else 0

    async def execute(self, statement: str, seconds: float, *, rows: bool) -> PostgresReply:
        timeout = self._choose_timeout(seconds)
        try:
            return await (self._fetch if rows else self._send)(statement, timeout)
        except asyncpg.PostgresError as error:
            return self._build_error_reply(error.as_dict(), error)
        except Exception as error:  # a lost connection is reported by several unrelated classes
            return PostgresReply(message=one_line(error), connected=False)

    def _choose_timeout(self, seconds: float) -> float | None:
        """Return a timeout that overrides the owner's `command_timeout`."""
        return seconds + 1.0

    async def _send(self, statement: str, timeout: float | None) -> PostgresReply:
        with collect_replication_warnings(self.raw) as warnings:
            tag = await self.raw.execute(statement, timeout=timeout)
        return PostgresReply(tag=tag, replication_unconfirmed=bool(warnings))

    async def _fetch(self, query: str, timeout: float | None) -> PostgresReply:
        """Read rows by COPY, which needs neither the user's codecs nor a prepared statement."""
        output = bytearray()

        async def collect(data: bytes) -> None:
            output.extend(data)

        with collect_replication_warnings(self.raw) as warnings:
            tag = await self._copy(query, collect, timeout)
        records = csv.reader(io.StringIO(output.decode("utf-8", "replace"), newline=""))
        rows = tuple(tuple(None if value == _NULL else value for value in row) for row in records)
        return PostgresReply(tag=tag, rows=rows, replication_unconfirmed=bool(warnings))

    async def _copy(self, query: str, output: object, timeout: float | None) -> str:
        """Run a query as a COPY, and return the command tag."""
        options = {"output": output, "timeout": timeout, "format": "csv", "null": _NULL}
        await self.raw.copy_from_query(query, **options)
        return "SELECT"

    def _build_error_reply(self, fields: dict[str, str], error: Exception) -> PostgresReply:
        is_from_server = "severity" in fields  # asyncpg raises one itself for a lost connection
        message = "; ".join(filter(None, map(fields.get, ("message", "detail", "hint"))))
        return PostgresReply(
            sqlstate=fields.get("sqlstate", "") if is_from_server else "",
            message=message or one_line(error),
            connected=is_from_server and self.state is not ConnectionState.CLOSED,
            raised_in=fields.get("server_source_function", ""),
            table=f"{fields.get('schema_name', '')}.{fields.get('table_name', '')}",
        )

    def disconnect(self) -> None:
        with suppress(asyncpg.InterfaceError, RuntimeError):  # its event loop may be closed
            self.raw.terminate()


def check_reset() -> None:
    """Raise inside `Connection.reset`, unless a pool is taking the connection back.

    Call this before its query. It has rolled back by then, but the session stays read-only.
    """
    calls = {(frame.f_globals.get("__name__"), frame.f_code.co_name) for frame in iter_frames()}
    if ("asyncpg.connection", "reset") in calls and ("asyncpg.pool", "release") not in calls:
        reject_reset()


@contextmanager
def collect_replication_warnings(raw: Any) -> Iterator[list[object]]:
    """Yield a list that receives the warnings about cancelled waits for standbys."""
    warnings: list[object] = []

    def on_notice(_: object, notice: Any) -> None:
        if is_replication_warning(notice.sqlstate or "", notice.server_source_filename or ""):
            warnings.append(notice)

    raw.add_log_listener(on_notice)
    try:
        yield warnings
    finally:
        with suppress(asyncpg.InterfaceError):  # its pool has taken a lost connection back
            raw.remove_log_listener(on_notice)
