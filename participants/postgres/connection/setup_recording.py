"""Record the statements with which `configure` or an engine's listeners set up a connection.

PostgreSQL does not list custom settings such as `app.tenant`. The session reset finds their names
in these statements, so that it can restore them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

from psycopg import BaseConnection, sql

from . import psycopg_compat


class _SetupRecorder:
    """Shadows `cursor` and `wait` on one connection object."""

    def __init__(self, connection: Any) -> None:
        self.texts: list[bytes] = []
        self._connection = connection

    def cursor(self, *args: Any, **options: Any) -> Any:
        cursor = type(self._connection).cursor(self._connection, *args, **options)
        kind: Any = type(cursor)
        cursor.__class__ = _recording_cursor_class(kind)
        return cursor

    def wait(self, exchange: Any, *args: Any, **options: Any) -> Any:
        # A cursor constructed directly, as in `ClientCursor(connection)`, is seen only here.
        self.record(psycopg_compat.exchange_arguments(exchange))
        return type(self._connection).wait(self._connection, exchange, *args, **options)

    def record(self, value: object) -> None:
        if isinstance(value, str):
            self.texts.append(value.encode("utf-8", "replace"))
        elif isinstance(value, bytes):
            self.texts.append(value)
        elif isinstance(value, sql.Composable):
            self.texts.append(value.as_bytes(self._connection))
        elif isinstance(value, Mapping):
            self.record(list(value.values()))
        elif isinstance(value, list | tuple):
            for item in value:
                self.record(item)
        elif hasattr(value, "interpolations"):  # a template string of Python 3.14
            template: Any = value
            self.record([template.strings, template.values])


def _recorder(connection: object) -> _SetupRecorder | None:
    recorder = getattr(vars(connection).get("cursor"), "__self__", None)
    return recorder if isinstance(recorder, _SetupRecorder) else None


@lru_cache(maxsize=100)
def _recording_cursor_class(kind: Any) -> type:
    def execute(self: Any, *args: Any, **options: Any) -> Any:
        if recorder := _recorder(self.connection):
            recorder.record([args, options])
        return kind.execute(self, *args, **options)

    def executemany(self: Any, query: Any, params_seq: Iterable[Any], **options: Any) -> Any:
        if recorder := _recorder(self.connection):
            params_seq = list(params_seq)
            recorder.record([query, params_seq])
        return kind.executemany(self, query, params_seq, **options)

    members = {"__slots__": (), "execute": execute, "executemany": executemany}
    return type(kind.__name__, (kind,), members)


def start_recording(connection: BaseConnection[Any]) -> None:
    """Record the connection's statements until `stop_recording`. Idempotent."""
    if _recorder(connection) is None:
        recorder = _SetupRecorder(connection)
        vars(connection).update(cursor=recorder.cursor, wait=recorder.wait)


def stop_recording(connection: BaseConnection[Any]) -> list[bytes]:
    """Stop recording, and return the statements and their text parameters."""
    recorder = _recorder(connection)
    if recorder is None:
        return []
    del vars(connection)["cursor"], vars(connection)["wait"]
    return recorder.texts
