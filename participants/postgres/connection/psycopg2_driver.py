"""The adapter for psycopg2, whose blocking calls run in threads.

It implements the interface in `driver`, so that a branch can do its work and vote on an
application's psycopg2 connection.
"""

from __future__ import annotations

import os
import re
import socket
import threading
import weakref
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import Any, NoReturn

import psycopg2
import psycopg2.extras  # so that its cursor classes exist before the first `watch`
from psycopg2 import extensions, sql

from syncpoint.coordinator.errors import ConfigurationError, one_line, usage_error
from syncpoint.coordinator.runtime.loop_thread import run_in_thread

from ..sql.parameters import Parameter, inline_parameters
from ..sql.responses import PostgresReply
from .driver import RESET_FIX, ConnectionState, Driver, StatementReporter, reject_reset

_STATES = {
    extensions.TRANSACTION_STATUS_IDLE: ConnectionState.IDLE,
    extensions.TRANSACTION_STATUS_ACTIVE: ConnectionState.BUSY,
    extensions.TRANSACTION_STATUS_INTRANS: ConnectionState.IN_TRANSACTION,
    extensions.TRANSACTION_STATUS_INERROR: ConnectionState.IN_TRANSACTION,
}
_ISOLATION_LEVELS = {
    extensions.ISOLATION_LEVEL_READ_UNCOMMITTED: "ISOLATION LEVEL READ UNCOMMITTED",
    extensions.ISOLATION_LEVEL_READ_COMMITTED: "ISOLATION LEVEL READ COMMITTED",
    extensions.ISOLATION_LEVEL_REPEATABLE_READ: "ISOLATION LEVEL REPEATABLE READ",
    extensions.ISOLATION_LEVEL_SERIALIZABLE: "ISOLATION LEVEL SERIALIZABLE",
}
_SESSION_MODES = (
    "SELECT string_agg(format('SET %s = %L', name, setting), '; ') FROM pg_catalog.pg_settings "
    "WHERE source = 'session' AND starts_with(name, 'default_transaction_')"
)
# psycopg2 provides only the translated text of a notice, so the warning about a cancelled wait for
# synchronous replication is recognized by these two words in the server's languages.
REPLICATION_WARNING = re.compile(
    r"(?=.*(?:s[yi]n[ck]h?ron|s[ií]ncr|синхрон|同期|同步|동기))"
    r"(?=.*(?:r[eé]pli[ck]|реплик|репліка|レプリケ|复制|複[製寫]|복제))",
    re.IGNORECASE,
)

_watchers: dict[int, tuple[Psycopg2Driver, Callable[[], bool], StatementReporter]] = {}
"""The driver and the arguments of its `watch`, by the id of the connection."""
_reporting: set[int] = set()
"""The ids of the cursors whose running statement a subclass's method is going to report."""
_STATEMENT_METHODS = {
    "execute": "",
    "executemany": "",
    "copy_expert": "",
    "copy_from": "COPY FROM STDIN",
    "callproc": "CALL procedure()",  # a write, as in Django
}
"""The methods of a cursor that may write, each with the text to report if it receives no SQL."""
_HAS_HOOKS = "syncpoint_has_hooks"
_IS_IMMUTABLE = 1 << 8
"""`Py_TPFLAGS_IMMUTABLETYPE`, the flag of a class that is written in C."""
_hook_lock = threading.Lock()


class Psycopg2Driver(Driver):
    """Adapter for a psycopg2 connection."""

    name = "psycopg2"
    is_async = False

    def __init__(self, raw: Any) -> None:
        if raw.async_:
            raise ConfigurationError(
                "the psycopg2 connection is in asynchronous mode, which has no transactions: "
                "connect without async_"
            )
        super().__init__(raw)
        self._had_autocommit = raw.autocommit
        self._was_read_only = raw.readonly
        self._set_modes: str | None = None
        """SQL that restores the default modes which were set while it was in autocommit."""
        self._is_disconnected = False
        self._own_factory: Any = None

    @property
    def state(self) -> ConnectionState:
        if self._is_disconnected or self.raw.closed:
            return ConnectionState.CLOSED
        return _STATES.get(self.raw.info.transaction_status, ConnectionState.CLOSED)

    @property
    def was_reset(self) -> bool:
        return not self.raw.readonly  # see `begin`

    @property
    def backend_pid(self) -> int:
        return int(self.raw.info.backend_pid)

    @property
    def identity_key(self) -> Hashable:
        return weakref.ref(self.raw)

    def get_parameter(self, name: str) -> str | None:
        value: str | None = self.raw.info.parameter_status(name)
        return value

    async def begin(self) -> None:
        """Leave autocommit, in which `rollback()` does nothing. The next statement sends BEGIN.

        The connection becomes read-only, so that nothing is written in the transaction that
        psycopg2 begins after the user's `commit()` or `rollback()`, even behind a pooler.
        """
        if self.raw.autocommit:
            await run_in_thread(self._leave_autocommit)
        self.raw.readonly = True
        self.restart_sql = self._build_restart_sql()

    def _leave_autocommit(self) -> None:
        raw = self.raw
        if (raw.isolation_level, raw.readonly, raw.deferrable) != (None, None, None):
            with extensions.cursor(raw) as cursor:  # psycopg2 resets their settings below
                cursor.execute(_SESSION_MODES)
                self._set_modes = _to_text(cursor.fetchall()[0][0])
        raw.autocommit = False

    def _build_restart_sql(self) -> str:
        """Name only the modes that the owner has set, so that the server chooses the others."""
        modes = (
            _ISOLATION_LEVELS.get(self.raw.isolation_level),
            {True: "READ ONLY", False: "READ WRITE"}.get(self._was_read_only),
            {True: "DEFERRABLE", False: "NOT DEFERRABLE"}.get(self.raw.deferrable),
        )
        return " ".join(filter(None, ("COMMIT; BEGIN", *modes)))

    def watch(self, is_wanted: Callable[[], bool], report: StatementReporter) -> None:
        """Hook the subclasses of the cursor, and replace `cursor_factory` by one.

        The base class and the connection's `cursor()` are written in C and cannot be changed. So a
        cursor of the base class escapes, unless `cursor()` creates it by default from now on.
        """
        for cls in extensions.cursor.__subclasses__():
            if _HAS_HOOKS not in vars(cls) and not cls.__flags__ & _IS_IMMUTABLE:
                _hook_cursor_class(cls)
        self._own_factory = self.raw.cursor_factory
        _watchers[id(self.raw)] = self, is_wanted, report
        factory = self._own_factory or extensions.cursor
        if hasattr(self.raw, "__dict__"):  # only a subclass allows this
            self.raw.reset = reject_reset
            factory = self._own_factory or type(self.raw.cursor())  # it may have its own default
        if isinstance(factory, type):
            self.raw.cursor_factory = _derive_watched_cursor(factory)

    def send_watched(
        self, cursor: Any, send: Callable[[], Any], find_text: Callable[[], str]
    ) -> Any:
        """Call `send`, the method by which the owner's cursor sends a statement."""
        if self.was_reset:
            reject_mode_change()
        return send()

    def stop_watching(self) -> None:
        is_watching = _watchers.pop(id(self.raw), None) is not None
        if is_watching and hasattr(self.raw, "__dict__"):
            del self.raw.reset
        if is_watching and hasattr(self.raw.cursor_factory, "syncpoint_is_watched"):
            self.raw.cursor_factory = self._own_factory

    async def end(self) -> None:
        def end() -> None:
            self.raw.rollback()
            self.raw.readonly = self._was_read_only
            self.raw.autocommit = self._had_autocommit
            if self._set_modes:
                with extensions.cursor(self.raw) as cursor:
                    cursor.execute(self._set_modes)

        await run_in_thread(end)

    async def run(self, statement: str, parameters: Sequence[Parameter] = ()) -> int:
        text = inline_parameters(statement, parameters)  # psycopg2 cannot bind
        return await run_in_thread(partial(self.run_blocking, text))

    def run_blocking(self, statement: str) -> int:
        """Like `run`, in the calling thread."""
        with extensions.cursor(self.raw) as cursor:
            self._send_own(cursor, statement)
            return cursor.rowcount

    def _send_own(self, cursor: Any, statement: str) -> None:
        cursor.execute(statement)

    async def execute(self, statement: str, seconds: float, *, rows: bool) -> PostgresReply:
        return await run_in_thread(partial(self._execute, statement))

    def _execute(self, statement: str) -> PostgresReply:
        try:
            with (
                collect_replication_warnings(self.raw) as warnings,
                extensions.cursor(self.raw) as cursor,  # not the user's cursor_factory
            ):
                self._send_own(cursor, statement)
                tag = cursor.statusmessage or ""
                rows = () if cursor.description is None else cursor.fetchall()
        except psycopg2.Error as error:
            return self._build_error_reply(error)
        texts = tuple(tuple(map(_to_text, row)) for row in rows)
        return PostgresReply(tag, texts, replication_unconfirmed=bool(warnings))

    def _build_error_reply(self, error: psycopg2.Error) -> PostgresReply:
        diag = error.diag
        parts = (diag.message_primary, diag.message_detail, diag.message_hint)
        return PostgresReply(
            sqlstate=error.pgcode or "",
            message="; ".join(filter(None, parts)) or one_line(error),
            connected=bool(error.pgcode) and self.state is not ConnectionState.CLOSED,
            raised_in=diag.source_function or "",
            table=f"{diag.schema_name or ''}.{diag.table_name or ''}",
        )

    def disconnect(self) -> None:
        """Shut the socket down; `close()` would wait for a thread that is in a statement."""
        self._is_disconnected = True
        with (
            suppress(OSError, psycopg2.Error),
            socket.socket(fileno=os.dup(self.raw.fileno())) as stream,
        ):
            stream.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.raw.close()


def reject_mode_change() -> NoReturn:
    """Raise `TransactionError` for a change of modes that would remove a guard of the branch."""
    raise usage_error(
        "after reset() or set_session() in a global transaction, the statements of a psycopg2 "
        f"connection would commit on their own: {RESET_FIX}"
    )


@lru_cache(maxsize=100)
def _derive_watched_cursor(cls: type) -> type:
    """Return a subclass that checks and reports the statements of a watched connection."""
    methods = {name: _watch_method(name, _call_base(cls, name)) for name in _STATEMENT_METHODS}
    marks = {"syncpoint_is_watched": True, _HAS_HOOKS: True}
    return type(cls.__name__, (cls,), methods | marks)


def _call_base(cls: type, name: str) -> Callable[..., Any]:
    return lambda cursor, /, *args, **options: getattr(cls, name)(cursor, *args, **options)


def _hook_cursor_class(cls: type) -> None:
    """Watch the existing and future cursors of a class, whose methods stay replaced.

    On a connection outside a transaction, they only call the original.
    """

    def call_next(name: str) -> Callable[..., Any]:
        def method(cursor: Any, /, *args: Any, **options: Any) -> Any:
            return getattr(super(cls, cursor), name)(*args, **options)

        return method

    with _hook_lock:
        if _HAS_HOOKS not in vars(cls):
            for name in _STATEMENT_METHODS:
                setattr(cls, name, _watch_method(name, vars(cls).get(name) or call_next(name)))
            setattr(cls, _HAS_HOOKS, True)


def _watch_method(name: str, send: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a cursor's method, so that it checks and reports its statement."""
    fixed_text = _STATEMENT_METHODS[name]

    def method(cursor: Any, /, *args: Any, **options: Any) -> Any:
        watcher = _watchers.get(id(cursor.connection))
        if watcher is None:
            return send(cursor, *args, **options)
        driver, is_wanted, report = watcher
        call = partial(send, cursor, *args, **options)
        find_text = partial(_find_text, fixed_text, cursor, args, options)
        if not is_wanted() or id(cursor) in _reporting:
            return driver.send_watched(cursor, call, find_text)
        _reporting.add(id(cursor))
        try:
            result = driver.send_watched(cursor, call, find_text)
        except psycopg2.Error as error:
            if not cursor.connection.closed:  # composing the text needs the connection
                report(find_text(), error)
            raise
        finally:
            _reporting.discard(id(cursor))
        report(find_text(), None)
        return result

    return method


def _find_text(fixed_text: str, cursor: Any, args: Sequence[Any], options: dict[str, Any]) -> str:
    """Return `fixed_text`, or else the statement among the arguments of a cursor's method."""
    query = fixed_text or (args[0] if args else options.get("query", options.get("sql")))
    if isinstance(query, sql.Composable):
        query = query.as_string(cursor)
    return query.decode("latin-1") if isinstance(query, bytes) else str(query)


@contextmanager
def collect_replication_warnings(raw: Any) -> Iterator[list[object]]:
    """Yield a list that, after the block, has the warnings about cancelled waits for standbys."""
    warnings: list[object] = []
    notices: list[str] = []
    owners_notices, raw.notices = raw.notices, notices
    try:
        yield warnings
    finally:
        raw.notices = owners_notices
        for notice in notices:
            owners_notices.append(notice)
        warnings += [notice for notice in notices if REPLICATION_WARNING.match(notice)]


def _to_text(value: object) -> str | None:
    if isinstance(value, bool):
        return "t" if value else "f"
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    return None if value is None else str(value)
