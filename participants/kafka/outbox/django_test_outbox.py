"""Store a global transaction's records in the transaction of a Django `TestCase`.

There, the ORM's work is a savepoint instead of a branch, and the records must roll back with it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

from syncpoint.coordinator.transaction.transaction import RunningTransaction


class DjangoTestOutbox:
    """The rows that one outbox has stored in test cases."""

    def __init__(self) -> None:
        self._ids: WeakKeyDictionary[RunningTransaction, list[int]] = WeakKeyDictionary()

    def open_executor(self, transaction: RunningTransaction, database: object) -> Any:
        """Return the executor of the transaction's inserts, or None outside a test case."""
        alias = getattr(database, "_django", None)
        if alias is None or not alias.is_in_test_case():
            return None
        return _SavepointExecutor(alias.join(), self._ids.setdefault(transaction, []))

    def find_first_id(self, transaction: RunningTransaction) -> int | None:
        """Return the id that separates a transaction's rows from the test's earlier ones."""
        return min(self._ids.get(transaction, ()), default=None)


class _SavepointExecutor:
    """Uses the driver's connection, which `assertNumQueries` does not count, as a branch does."""

    def __init__(self, connection: Any, ids: list[int]) -> None:
        self._connection = connection
        self._ids = ids

    def execute(self, statement: str, parameters: Sequence[Any]) -> int:
        from ...postgres.sql.parameters import bind_parameters  # needs psycopg

        statement, values = bind_parameters(statement, parameters, "decode(%s, 'hex')")
        with self._connection.cursor() as cursor:
            cursor.execute(f"{statement} RETURNING id", [value.hex() for value in values])
            self._ids.extend(row[0] for row in cursor)
            return int(cursor.rowcount)

    execute_last = execute
