"""Bind values on an application's psycopg connection, whatever its adapters and cursor class."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg.client_cursor import ClientCursorMixin
from psycopg.rows import tuple_row
from psycopg.types.string import BytesBinaryDumper

from ..sql.parameters import Parameter, bind_parameters
from ..sql.statements import RETURNING_ONE_PHASE_CHECK

_RAW_CURSORS = (psycopg.RawCursor, psycopg.AsyncRawCursor)


class PsycopgExecutor:
    """The counterpart of `DriverExecutor` for a managed connection, synchronous or not."""

    def __init__(self, managed: Any) -> None:
        self._managed = managed

    @property
    def last_failure(self) -> tuple[str, bool]:
        """The message of the statement that has failed, and whether a retry may succeed."""
        return self._managed.failure, self._managed.failure_is_retryable

    def execute(self, statement: str, parameters: Sequence[Parameter]) -> Any:
        """Run a statement. On an asynchronous connection, the result must be awaited."""
        return self._execute(statement, parameters, returns_check=False)

    def execute_last(self, statement: str, parameters: Sequence[Parameter]) -> Any:
        """Like `execute`, for a write without RETURNING that the commit will probably follow."""
        return self._execute(statement, parameters, returns_check=True)

    def _execute(
        self, statement: str, parameters: Sequence[Parameter], *, returns_check: bool
    ) -> Any:
        managed = self._managed
        cursor = managed.cursor()
        prepare = None
        if isinstance(cursor, ClientCursorMixin):  # Django's default
            is_async = isinstance(cursor, psycopg.AsyncCursor)
            cursor_class = psycopg.AsyncCursor if is_async else psycopg.Cursor
            cursor = managed._track_cursor(cursor_class(managed))
            prepare = False  # the application prepares nothing, and its pooler may rely on that
        if returns_check:
            statement += RETURNING_ONE_PHASE_CHECK
            cursor.row_factory = tuple_row
            managed._check_cursor = cursor
        cursor.adapters.register_dumper(bytes, BytesBinaryDumper)
        placeholder = "${}" if isinstance(cursor, _RAW_CURSORS) else "%s"
        return cursor.execute(*bind_parameters(statement, parameters, placeholder), prepare=prepare)
