"""Reject in a Django `TestCase` the writes that Syncpoint would reject in production.

Two rules apply: a `snapshot()` block is read-only, and a global transaction can take over a
surrounding `atomic()` block only if that has not written. In production the server detects such
writes. It cannot in a `TestCase`, whose single transaction has the test's own writes too, so the
sibling module `connections` passes each statement through the wrappers here.

A statement whose effect is unknown is allowed, because code that works in production must pass its
tests.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any

from django.db.backends.base.creation import TEST_DATABASE_PREFIX

from syncpoint.adapter import TransactionError

from ...sql_scanner import Effect, scan, split_statements, uses_row_counts
from ..interface import open_transaction_error

_ROW_LOCKS = frozenset((("for", "update"), ("for", "share"), ("for", "no"), ("key", "share")))
_READ_COUNTERS = {
    "postgresql": "SELECT sum(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_stat_xact_user_tables",
    "mysql": "SHOW STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace)'",
}


def is_in_test_case(connection: Any) -> bool:
    return any(block._from_testcase for block in connection.atomic_blocks)


def is_forbidden_by_test(connection: Any) -> bool:
    """Return True if a running test case omits the connection's alias from its `databases`."""
    return type(connection.connect).__module__ == "django.test.testcases"


def is_blocked_by_pytest(backend: Any) -> bool:
    """Return True while pytest-django blocks all databases, as in a test that requests none."""
    return str(backend.ensure_connection.__module__).startswith("pytest_django")


def has_test_database(database: dict[str, Any]) -> bool:
    """Return True if an entry of `DATABASES` names the database that the runner creates."""
    test = database["TEST"]
    prefix = str(test["NAME"] or TEST_DATABASE_PREFIX)
    return bool(test["MIRROR"]) or str(database["NAME"]).startswith(prefix)


def reject_snapshot_write(execute: Callable[..., Any], statement: Any, *args: Any) -> Any:
    def reject() -> None:
        raise TransactionError("a snapshot is read-only: write or lock rows outside its block")

    return _watch(args[-1]["connection"], statement, partial(execute, statement, *args), reject)


class SurroundingWrites:
    """Tracks the writes of the `atomic()` block that would be the outermost one in production."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._writer: object = None

    def execute(self, execute: Callable[..., Any], statement: Any, *args: Any) -> Any:
        run = partial(execute, statement, *args)
        block = self._identify_block()
        if block is None or block == self._writer or self._binds_transaction(statement):
            self._writer = block
            return run()
        return _watch(self._connection, statement, run, partial(setattr, self, "_writer", block))

    def ensure_none(self) -> None:
        """Raise `ConfigurationError` if a global transaction could not take over the block."""
        if self._writer is not None and self._writer == self._identify_block():
            fix = "Move that work into the transactional function, or use atomic_requests()"
            raise open_transaction_error("has written, or holds locks or a snapshot", fix)

    def _binds_transaction(self, statement: object) -> bool:
        """Return True for work other than a write that a branch cannot take over."""
        summary = scan(str(statement), self._connection.vendor)
        level = self._connection.isolation_level
        if self._connection.vendor == "mysql":
            return "call" in summary.commands or (
                level == "serializable" and "select" in summary.commands
            )
        return (
            level.name in ("REPEATABLE_READ", "SERIALIZABLE")
            or not {"lock", "notify"}.isdisjoint(summary.commands)
            or not {"pg_notify", "pg_advisory_xact_lock"}.isdisjoint(summary.calls)
        )

    def _identify_block(self) -> object:
        """Return the block with its savepoint, since a decorator enters the same one many times."""
        connection = self._connection
        entries = zip(connection.atomic_blocks[1:], connection.savepoint_ids, strict=False)
        return next((entry for entry in entries if not entry[0]._from_testcase), None)


def _watch(
    connection: Any, statement: object, run: Callable[[], Any], on_write: Callable[[], None]
) -> Any:
    """Run a statement. Report a write before it, or after it if only the server can tell."""
    text = str(statement)
    is_mysql = connection.vendor == "mysql"
    summary = scan(text, connection.vendor)
    is_procedure = not {"call", "do"}.isdisjoint(summary.commands)
    statements = split_statements(text, connection.vendor, standard_strings=not is_mysql)
    pairs = (pair for tokens in statements for pair in pairwise(tokens))
    if (summary.effect is Effect.WRITES and not is_procedure) or not _ROW_LOCKS.isdisjoint(pairs):
        on_write()
        return run()
    # On MySQL, another query would discard further results and the row counts.
    is_fragile = is_mysql and (is_procedure or len(summary.commands) > 1 or uses_row_counts(text))
    if is_fragile or not (summary.calls or is_procedure):
        return run()
    before = _read_counters(connection)
    result = run()
    if _read_counters(connection) != before:
        on_write()
    return result


def _read_counters(connection: Any) -> Any:
    """Use the driver's cursor, which `assertNumQueries` does not count."""
    with suppress(connection.Database.Error), connection.connection.cursor() as cursor:
        cursor.execute(_READ_COUNTERS[connection.vendor])
        return cursor.fetchall()
    return None  # the application's statement fails too
