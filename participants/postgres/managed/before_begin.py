"""Keep a connection's work in its branch while BEGIN is deferred, and make it appear begun.

This applies alike to a managed connection and to the ORM's connection whose I/O it performs.
Exchanges send BEGIN themselves. Only two things need more:

- A statement sent directly through libpq would commit on its own, so BEGIN is sent before other
  code receives `pgconn`. The caller is inspected because psycopg reads the same attribute, its C
  extension accepts no wrapper, and a BEGIN for its reads would block the event loop.
- Streams and server-side cursors reject a pipeline before their exchange, so they wait for BEGIN.

The application may have saved the libpq object of an ORM's connection earlier. That object is
therefore in pipeline mode, where it rejects the blocking functions and commits only with a Sync.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing
from functools import lru_cache, wraps
from types import FrameType
from typing import TYPE_CHECKING, Any

from psycopg import AsyncCursor, AsyncServerCursor, ConnectionInfo, Cursor, ServerCursor
from psycopg.abc import PQGen
from psycopg.pq import PipelineStatus, TransactionStatus

from ..connection.psycopg_compat import derive_class

MANAGED = "syncpoint_managed"
"""The attribute of an enlisted connection that refers to its managed connection."""


def _is_user(frame: FrameType) -> bool:
    """Return True unless the frame is of psycopg or Syncpoint, acting for itself."""
    is_internal = frame.f_globals.get("__name__", "").startswith(("psycopg.", "syncpoint."))
    return not is_internal or frame.f_code.co_name == "__getattr__"  # a facade forwards the read


def _find_managed(connection: Any) -> Any:
    return getattr(connection, MANAGED, connection)


class PGconnBeforeBegin:
    """`pgconn` of a connection, which its instance attribute hides at all other times."""

    def __get__(self, connection: Any, owner: type) -> Any:
        if connection is None:
            return self
        managed = _find_managed(connection)
        reader = sys._getframe(1)
        if _is_user(reader):
            managed.begin_blocking()
        elif managed is not connection and reader.f_code.co_name == "__init__":
            # Not in `cursor()`, because Django constructs its server-side cursors directly.
            cursor: Any = reader.f_locals.get("self")
            if isinstance(cursor, Cursor | AsyncCursor):
                cursor_class: Any = type(cursor)
                cursor.__class__ = cursor_class_before_begin(cursor_class)
        return managed.session_pgconn


class InfoBeforeBegin(ConnectionInfo):
    """Connection information that shows an open transaction, and whose `pgconn` sends BEGIN."""

    def __init__(self, connection: Any) -> None:
        self._managed = _find_managed(connection)

    if not TYPE_CHECKING:

        @property
        def pgconn(self):
            if _is_user(sys._getframe(1)):
                self._managed.begin_blocking()
            return self._managed.session_pgconn

    @property
    def pipeline_status(self) -> PipelineStatus:
        is_deferred = self._managed.deferred_begin is not None
        return PipelineStatus.OFF if is_deferred else super().pipeline_status

    @property
    def transaction_status(self) -> TransactionStatus:
        status = super().transaction_status
        if status == TransactionStatus.IDLE and self._managed.deferred_begin is not None:
            return TransactionStatus.INTRANS
        return status


class DeferringConnection:
    """An ORM's connection, from its enlistment until BEGIN. It needs the attribute `MANAGED`."""

    def __init__(self, raw: Any) -> None:
        self._raw = raw
        self._class = raw.__class__
        self._pgconn = raw.pgconn
        self._pgconn.enter_pipeline_mode()
        raw.__class__ = _connection_class_before_begin(self._class)
        del raw.pgconn

    @property
    def was_bypassed(self) -> bool:
        """True if the libpq object shows direct use. Valid only before the first exchange."""
        status = self._pgconn.transaction_status
        is_untouched = self._pgconn.pipeline_status and status == TransactionStatus.IDLE
        return not is_untouched and status != TransactionStatus.UNKNOWN

    def restore(self) -> None:
        """Give the connection its class and its `pgconn` again. Idempotent."""
        vars(self._raw).setdefault("pgconn", self._pgconn)  # unless it has been detached
        self._raw.__class__ = self._class


@lru_cache(maxsize=100)
def _connection_class_before_begin(cls: type) -> type:
    return derive_class(cls, {"pgconn": PGconnBeforeBegin(), "info": property(InfoBeforeBegin)})


@lru_cache(maxsize=100)
def cursor_class_before_begin(cls: Any) -> type:
    """Return a subclass whose methods that reject a pipeline wait until that of BEGIN has ended."""
    methods = _wrap_async_methods(cls) if issubclass(cls, AsyncCursor) else _wrap_methods(cls)
    names = ["stream"]
    if issubclass(cls, ServerCursor | AsyncServerCursor):
        names.append("execute")
    return derive_class(cls, {name: wraps(getattr(cls, name))(methods[name]) for name in names})


def _find_unbegun(cursor: Any) -> Any:
    """Return the cursor's managed connection if that has not begun, and otherwise None."""
    managed = _find_managed(cursor.connection)
    return None if getattr(managed, "has_begun", True) else managed  # it may outlive the branch


def _wrap_methods(cls: Any) -> Mapping[str, Any]:
    def begin(cursor: Any) -> None:
        if managed := _find_unbegun(cursor):
            with managed.lock:
                managed.wait(_empty_exchange())

    def stream(self: Any, *args: Any, **options: Any) -> Iterator[Any]:
        begin(self)
        yield from cls.stream(self, *args, **options)

    def execute(self: Any, *args: Any, **options: Any) -> Any:
        begin(self)
        return cls.execute(self, *args, **options)

    return {"stream": stream, "execute": execute}


def _wrap_async_methods(cls: Any) -> Mapping[str, Any]:
    async def begin(cursor: Any) -> None:
        if managed := _find_unbegun(cursor):
            async with managed.lock:
                await managed.wait(_empty_exchange())

    async def stream(self: Any, query: Any, *args: Any, **options: Any) -> AsyncIterator[Any]:
        await begin(self)
        async with aclosing(cls.stream(self, query, *args, **options)) as rows:
            async for row in rows:
                yield row

    async def execute(self: Any, query: Any, *args: Any, **options: Any) -> Any:
        await begin(self)
        return await cls.execute(self, query, *args, **options)

    return {"stream": stream, "execute": execute}


def _empty_exchange() -> PQGen[None]:
    """Send nothing, other than a deferred BEGIN."""
    yield from ()
