"""Read an outbox's rows on any driver.

They travel as JSON in lines of base64, whatever the driver's encoding and field size limit.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any

import msgspec


def select_as_json_lines(query: str) -> str:
    """Wrap a PostgreSQL query, whose rows are ordered by their column `id`."""
    return f"""\
SELECT unnest(string_to_array(
           encode(convert_to(json_agg(entry ORDER BY id)::text, 'UTF8'), 'base64'), chr(10)))
  FROM ({query}) AS entry"""


def parse_json_lines(rows: Sequence[Sequence[str]]) -> list[dict[str, Any]]:
    """Return the rows of the wrapped query, each by column name."""
    data = b"".join(base64.b64decode(line) for (line,) in rows)
    return msgspec.json.decode(data or b"[]", type=list[dict[str, Any]])


async def fetch_in_transaction(database: Any, query: str) -> Any:
    """Run a query in a participant's branch of the current transaction, on its connection."""
    executor = await _get_drivers(database).executor()
    if hasattr(executor, "fetch"):  # on asyncpg, `execute` returns no cursor
        return await executor.fetch(query)
    return await _use_tuples(await executor.execute(query, ())).fetchall()


def fetch_in_transaction_blocking(database: Any, query: str) -> Any:
    """Like `fetch_in_transaction`, for a participant that is not a Django alias."""
    executor = _get_drivers(database).blocking_executor()
    if hasattr(executor, "fetch"):  # on psycopg2, `execute` returns no cursor
        return executor.fetch(query)
    return _use_tuples(executor.execute(query, ())).fetchall()


def _get_drivers(database: Any) -> Any:
    return database._outbox_drivers


def _use_tuples(cursor: Any) -> Any:
    from psycopg.rows import tuple_row

    cursor.row_factory = tuple_row
    return cursor
