"""See the statements that an application sends directly on its enlisted connection."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import Any


class QueryHook:
    """Takes the place of a connection's `query` method, through which every cursor executes.

    If `is_wanted`, `announce` receives the text of each statement before it is sent, and `report`
    after it has succeeded.
    """

    def __init__(
        self,
        connection: Any,
        is_wanted: Callable[[], bool],
        announce: Callable[[str], None],
        report: Callable[[str], None],
    ) -> None:
        self._connection = connection
        self._is_wanted = is_wanted
        self._announce = announce
        self._report = report
        self._query = connection.query
        self._is_inherited = "query" not in vars(connection)
        connection.query = self

    def remove(self) -> None:
        """Restore the connection's method."""
        if self._is_inherited:
            del self._connection.query
        else:
            self._connection.query = self._query

    def __call__(self, sql: str | bytes, *args: Any, **options: Any) -> Any:
        if not self._is_wanted():
            return self._query(sql, *args, **options)
        text = sql if isinstance(sql, str) else sql.decode("latin-1")
        self._announce(text)
        result = self._query(sql, *args, **options)
        if isawaitable(result):
            return self._report_after(result, text)
        self._report(text)
        return result

    async def _report_after(self, sending: Awaitable[Any], text: str) -> Any:
        result = await sending
        self._report(text)
        return result
