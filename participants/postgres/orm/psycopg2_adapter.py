"""Run a branch on a psycopg2 connection that SQLAlchemy owns, in few round trips.

psycopg2 sends BEGIN and ROLLBACK in messages of their own, unless it is in autocommit mode. So the
branch begins by SQL, and that mode is on only while a watched statement runs. Any other statement,
as of a named cursor or a plain one, makes psycopg2 send its BEGIN. The server ignores that with a
warning, and psycopg2 tracks the transaction from then on.

Until then, its `commit()` and `rollback()` would do nothing. They cannot be replaced on its own
class, so the engine connects with a subclass. Other connections use `Psycopg2Driver`.

The message that begins the branch sets up both guards of `driver_session`. The guard cursor takes
the snapshot, so the branch begins again without it if the snapshot must be later. It is then
declared before the first watched statement that needs no such delay, or before `commit()`.

The message that ends the branch must leave the session read-only: a statement of another thread may
be waiting for the connection, and would follow in autocommit mode. A further message resets that
default, while the protocol continues on other connections.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Self

import msgspec
import psycopg2
from psycopg2 import extensions
from sqlalchemy import Dialect

from syncpoint.coordinator.model import LogLocation
from syncpoint.coordinator.runtime.loop_thread import run_in_thread, start_in_thread

from ...orm.sqlalchemy.sqlalchemy_compat import wrap_dialect_method
from ...sql_scanner import find_command
from ..connection.driver import ConnectionState, reject_reset
from ..connection.driver_session import (
    DECLARE_GUARD,
    RESTORE_TIMEOUT,
    SAVE_AND_SET_READ_ONLY,
    WRITER_SOURCE,
    BeginBuilder,
    CommitGuard,
    DriverSession,
)
from ..connection.psycopg2_driver import Psycopg2Driver, reject_mode_change
from ..connection.server_connection import RESPONSE_TIMEOUT
from ..connection.statement_text import (
    find_transaction_end,
    may_control_transaction,
    takes_no_snapshot,
)
from ..sql import statements
from ..sql.responses import PREPARED_TAG, PostgresReply

_REPLY = "syncpoint.reply"
"""A setting that carries a value to the last statement of a message, whose rows psycopg2 keeps."""
_OPEN = f"BEGIN; {SAVE_AND_SET_READ_ONLY.format(saved=_REPLY)}"
_READ_MODES = f"; SELECT current_setting('transaction_isolation'), current_setting('{_REPLY}')"
_REOPEN = "ROLLBACK AND CHAIN"
_OPENING_COMMANDS = ("set", "reset", "show", "lock", "begin", "start")
_BASE: Any = extensions.connection
_get_status = _BASE.status.__get__
_get_autocommit = _BASE.autocommit.__get__
_set_autocommit = _BASE.autocommit.__set__

_Hook = Callable[[Callable[[], str]], None]
"""Precedes a statement, and receives a function that returns its text."""


class EngineSession(DriverSession):
    """The session of an `EngineConnection`. Without `defer_begin`, it acts as its base class."""

    driver: EngineDriver
    _build_begin: BeginBuilder | None = None
    _own_default: str | None = None
    """What `SAVE_AND_SET_READ_ONLY` has saved, once the branch has begun."""
    _reset_ended: threading.Event | None = None
    """Exists once the reset has begun. If that fails, the session is closed."""

    def __init__(self, raw: EngineConnection) -> None:
        super().__init__(EngineDriver(raw), defers_guard=True)

    @property
    def verified_log(self) -> LogLocation | None:
        """None after a statement that was not watched."""
        return None if self.driver.is_tracked else self._verified_log

    @verified_log.setter
    def verified_log(self, log: LogLocation | None) -> None:
        self._verified_log = log

    async def _send_begin(self, build: BeginBuilder, log: LogLocation | None) -> PostgresReply:
        if not self.driver.merges_messages:
            return await super()._send_begin(build, log)
        self._build_begin = build
        self.driver.attach(self._before_statement)
        reply = await self.execute(self._with_guard(build(_OPEN)) + _READ_MODES.encode())
        if not reply.succeeded:
            return reply
        isolation, self._own_default = reply.rows[0]
        if isolation != "read committed":  # the first query must take the transaction's snapshot
            self.guard = CommitGuard.NONE
            return await self.execute(build(_REOPEN))
        self.verified_log = log
        self.driver.is_unused = True
        return reply

    def _before_statement(self, find_text: Callable[[], str]) -> None:
        """Prepare for a statement of the owner, which `statement` has if it is from SQLAlchemy."""
        if not self.statement or may_control_transaction(self.statement):
            self.verified_log = None
        driver = self.driver
        is_unused = driver.is_unused and not driver.is_tracked
        if (self.guard and not is_unused) or self.end_reason or self._build_begin is None:
            return
        if driver.raw.info.transaction_status != extensions.TRANSACTION_STATUS_INTRANS:
            return
        if not self._may_precede_guard(find_text):
            if not self.guard:
                self.guard = CommitGuard.CURSOR
                driver.run_blocking(DECLARE_GUARD)
        elif is_unused:
            self.guard = CommitGuard.NONE
            driver.run_blocking(self._build_begin(_REOPEN).decode())

    def _may_precede_guard(self, find_text: Callable[[], str]) -> bool:
        """Return True if the text may have to run before the snapshot, and cannot commit."""
        if self.statement:
            return takes_no_snapshot(self.statement)
        text = find_text()
        if find_command(text, "postgresql") not in _OPENING_COMMANDS:
            return False
        is_standard = self.driver.get_parameter("standard_conforming_strings") != "off"
        return not find_transaction_end(text, standard_strings=is_standard)

    async def _check_and_prepare(
        self, columns: str, statement: bytes, seconds: float
    ) -> PostgresReply:
        row = f"json_build_array({columns})::text"
        query = f"SELECT set_config('{_REPLY}', {row}, false) FROM {WRITER_SOURCE}"
        reply = await self.execute(statement + f"; SHOW {_REPLY}".encode(), seconds, check=query)
        if not reply.succeeded:
            return reply
        # PREPARE only rolls back outside an intact transaction, where the savepoint has failed.
        values = tuple(json.loads(str(reply.rows[0][0])))
        return msgspec.structs.replace(reply, tag=PREPARED_TAG, rows=(values,))

    async def execute(
        self, statement: bytes, seconds: float = RESPONSE_TIMEOUT, *, check: str = ""
    ) -> PostgresReply:
        if statement == statements.UNDO_REQUIRE_CAN_RECORD:  # the failed message closed the guard
            statement = self._with_guard(statement)
        return await super().execute(statement, seconds, check=check)

    def release(self) -> None:
        """Take the session back from the protocol, and begin to reset it."""
        super().release()
        if self._reset_ended is None and self._own_default is not None and not self.closed:
            self._reset_ended = threading.Event()
            start_in_thread(partial(self._reset, self._own_default), self._reset_ended.set)

    def _reset(self, own_default: str) -> None:
        try:
            self.driver.restore_default(own_default)
        except Exception:  # the owner finds the connection closed
            self.driver.disconnect()

    def _wait_for_reset(self) -> bool:
        """Return True if the session has been reset."""
        ended = self._reset_ended
        return ended is not None and ended.wait(RESTORE_TIMEOUT) and not self.closed

    def try_restore_blocking(self) -> None:
        if self._reset_ended is None:
            return
        if not self._wait_for_reset():
            self.finish_restore(is_clean=False)
        elif self.driver.end_nowait():
            self.finish_restore(is_clean=True)

    async def _restore_defaults(self) -> bool:
        if not self.driver.merges_messages:
            return await super()._restore_defaults()
        if self._build_begin is None:  # nothing was sent
            return True
        if not await run_in_thread(self._wait_for_reset):
            return False
        if self.driver.state is ConnectionState.BUSY:
            return False
        await self.driver.end()
        return self.is_idle


class EngineDriver(Psycopg2Driver):
    """Adapter for an `EngineConnection`. Without `defer_begin`, it acts as its base class."""

    is_unused = False
    """True from BEGIN until the next statement. It is valid only if not `is_tracked`."""
    _hook: _Hook | None = None

    def __init__(self, raw: EngineConnection) -> None:
        super().__init__(raw)
        self._lock = threading.RLock()
        """Serializes statements with the changes of the autocommit mode."""

    @property
    def is_tracked(self) -> bool:
        """True if psycopg2 has sent BEGIN, and so expects a transaction."""
        return bool(_get_status(self.raw) != extensions.STATUS_READY)

    @property
    def _is_hidden(self) -> bool:
        """True if a transaction is open on the server, of which psycopg2 does not know."""
        raw = self.raw
        if self.is_tracked or raw.closed:
            return False
        return bool(raw.get_transaction_status() != extensions.TRANSACTION_STATUS_IDLE)

    @property
    def was_reset(self) -> bool:
        return not self.merges_messages and super().was_reset  # the connection rejects it

    def defer_begin(self) -> bool:
        """Return False if the owner has set a mode, whose default psycopg2 would change."""
        raw = self.raw
        has_modes = (raw.isolation_level, raw.readonly, raw.deferrable) != (None, None, None)
        self.merges_messages = not (has_modes or raw.autocommit or self.is_tracked)
        return self.merges_messages

    def attach(self, hook: _Hook) -> None:
        """Take over the connection's methods, and call `hook` before each watched statement."""
        self._hook = hook
        self.raw.syncpoint_driver = self

    def stop_intercepting(self) -> None:
        if self._hook is not None:
            self._hook = None
            self.raw.syncpoint_driver = None

    def send_watched(
        self, cursor: Any, send: Callable[[], Any], find_text: Callable[[], str]
    ) -> Any:
        if (hook := self._hook) is None:
            return super().send_watched(cursor, send, find_text)
        with self._lock:
            hook(find_text)
            if not self._is_hidden:
                return send()
            if cursor.name is not None:  # psycopg2 rejects it in autocommit mode
                _set_autocommit(self.raw, False)  # `executemany` may be reading its parameters
                return send()
            return self._send_without_begin(send)

    def _send_own(self, cursor: Any, statement: str) -> None:
        with self._lock:
            if self._hook is None or self.is_tracked or self.raw.readonly:
                cursor.execute(statement)
            else:
                self._send_without_begin(partial(cursor.execute, statement))

    def _send_without_begin(self, send: Callable[[], Any]) -> Any:
        """Call `send` in autocommit mode. The caller must hold the lock."""
        raw = self.raw
        self.is_unused = False
        if _get_autocommit(raw):  # a cursor's method has called that of its base class
            return send()
        _set_autocommit(raw, True)
        try:
            return send()
        finally:
            if not (raw.closed or self.is_tracked):
                _set_autocommit(raw, False)

    def track(self) -> None:
        """Make psycopg2 send its BEGIN, if it does not know of the open transaction."""
        with self._lock:
            if self._is_hidden:
                _set_autocommit(self.raw, False)  # as in `send_watched`
                with extensions.cursor(self.raw) as cursor:
                    cursor.execute("SHOW transaction_read_only")  # it takes no snapshot

    def end_for_owner(self, statement: str, end: Callable[[], None]) -> None:
        """Call `end`, the owner's `commit` or `rollback`, or send the `statement` that it omits.

        As in the base class, psycopg2 begins read-only transactions afterwards.
        """
        with self._lock:
            try:
                if statement == "COMMIT" and (hook := self._hook) is not None:
                    hook(lambda: statement)
                if self._is_hidden:
                    self.run_blocking(statement)
                else:
                    end()
            finally:
                with suppress(psycopg2.Error):  # it is closed, or `end` has reported the cause
                    _BASE.set_session(self.raw, readonly=True, autocommit=False)

    def restore_default(self, own_default: str) -> None:
        """Undo `SAVE_AND_SET_READ_ONLY`. Until `end`, psycopg2 begins read-only transactions."""
        raw = self.raw
        with self._lock:
            if self.is_tracked and self.state is ConnectionState.IDLE:
                self.run_blocking("BEGIN")  # or the server warns of the ROLLBACK
            raw.rollback()
            _BASE.set_session(raw, readonly=True)
            _set_autocommit(raw, True)
            # psycopg2 resets the default and leaves autocommit mode with no statement in between.
            _set_autocommit(raw, False)
            if own_default != "default":
                self.run_blocking(f"SET default_transaction_read_only = {own_default}")
                raw.commit()

    def end_nowait(self) -> bool:
        """Like `end` after `restore_default`; return False if that would have to roll back."""
        if self.state is ConnectionState.IDLE:
            with suppress(psycopg2.Error):  # another thread has just begun a transaction
                _BASE.readonly.__set__(self.raw, None)
                return True
        return False

    async def end(self) -> None:
        self.stop_intercepting()
        await super().end()

    def close(self) -> None:
        with self._lock:  # under gevent, waiting for psycopg2's lock would block its holder
            super().close()


def _define_mode(name: str) -> property:
    """Return a mode of psycopg2's connection, which cannot change during a branch."""
    mode = getattr(_BASE, name)

    def get_mode(connection: EngineConnection) -> Any:
        if name == "autocommit" and connection.syncpoint_driver is not None:
            return False
        return mode.__get__(connection)

    def set_mode(connection: EngineConnection, value: Any) -> None:
        connection._check_mode_change()
        mode.__set__(connection, value)

    return property(get_mode, set_mode)


class EngineConnection(extensions.connection):
    """A psycopg2 connection whose methods also work in a transaction that it has not begun."""

    syncpoint_driver: EngineDriver | None = None

    autocommit = _define_mode("autocommit")
    isolation_level = _define_mode("isolation_level")
    readonly = _define_mode("readonly")
    deferrable = _define_mode("deferrable")

    @property
    def status(self) -> int:
        """The status that psycopg2's helpers read, to decide whether they may roll back."""
        if (driver := self.syncpoint_driver) is not None and driver._is_hidden:
            return extensions.STATUS_BEGIN
        return super().status

    def commit(self) -> None:
        if (driver := self.syncpoint_driver) is None:
            super().commit()
        else:
            driver.end_for_owner("COMMIT", super().commit)

    def rollback(self) -> None:
        if (driver := self.syncpoint_driver) is None:
            super().rollback()
        else:
            driver.end_for_owner("ROLLBACK", super().rollback)

    def reset(self) -> None:
        if self.syncpoint_driver is not None:
            reject_reset()
        super().reset()

    def set_session(self, *args: Any, **options: Any) -> None:
        self._check_mode_change()
        super().set_session(*args, **options)

    def set_isolation_level(self, level: int | None, /) -> None:
        self._check_mode_change()
        super().set_isolation_level(level)

    def set_client_encoding(self, encoding: str, /) -> None:
        self._track()
        super().set_client_encoding(encoding)

    def lobject(self, *args: Any, **options: Any) -> Any:
        self._track()
        return super().lobject(*args, **options)

    def tpc_begin(self, xid: Any, /) -> None:
        self._track()
        super().tpc_begin(xid)

    def __enter__(self) -> Self:
        self._track()
        return super().__enter__()

    def _check_mode_change(self) -> None:
        if self.syncpoint_driver is not None:
            reject_mode_change()

    def _track(self) -> None:
        if (driver := self.syncpoint_driver) is not None:
            driver.track()


def use_engine_connections(dialect: Dialect) -> None:
    """Make an engine connect with `EngineConnection`, unless it names a factory itself."""
    if getattr(dialect.connect, "func", None) is not _connect:
        wrap_dialect_method(dialect, "connect", _connect)


def _connect(connect: Callable[..., Any], *args: Any, **options: Any) -> Any:
    if len(args) < 2:  # the second is the factory
        options.setdefault("connection_factory", EngineConnection)
    return connect(*args, **options)
