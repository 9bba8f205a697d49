"""Call a function before the next statement on a driver's synchronous connection.

Django hands out the driver's own connection, on which it sees no statements. The drivers have no
event for them, so one attribute of that connection object is replaced until the hook is removed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class StatementHook:
    """Takes the place of psycopg's `lock`, or of the `query` method of a MySQL driver.

    Every kind of cursor uses that attribute. `callback` may remove the hook, run statements of its
    own, or raise to prevent the statement.
    """

    def __init__(self, connection: Any, name: str, callback: Callable[[], None]) -> None:
        self._connection = connection
        self._name = name
        self._callback = callback
        self._original = getattr(connection, name)
        self._is_inherited = name not in vars(connection)
        setattr(connection, name, self)

    @classmethod
    def install(cls, connection: Any, callback: Callable[[], None]) -> StatementHook | None:
        """Return the new hook, or None if the driver has no such attribute, like psycopg2."""
        name = "lock" if hasattr(connection, "pgconn") else "query"
        return cls(connection, name, callback) if hasattr(connection, name) else None

    def remove(self) -> None:
        """Restore the connection's attribute."""
        if self._is_inherited:
            delattr(self._connection, self._name)
        else:
            setattr(self._connection, self._name, self._original)

    def __call__(self, *args: Any, **options: Any) -> Any:
        self._callback()
        query = getattr(self._connection, self._name)  # a branch may have wrapped it by now
        return (self._original if isinstance(query, StatementHook) else query)(*args, **options)

    def __enter__(self) -> None:
        self._callback()
        self._original.__enter__()

    def __exit__(self, *details: object) -> None:
        self._original.__exit__(*details)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)
