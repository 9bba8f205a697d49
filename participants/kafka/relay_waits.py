"""Hold back the outbox rows that must wait for a prepared transaction.

A row of an ordered outbox lists the transactions that were prepared when it got its id; see
`outbox_table`. One of them may have an earlier record for the same key that is not visible yet. The
row therefore waits for those that have inserted into the table, and so do the later rows of its
topic. No clock is involved, and a new relay needs nothing from its predecessor.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from itertools import takewhile
from typing import Any

import msgspec

from syncpoint.coordinator.model import Xid
from syncpoint.coordinator.runtime.log_setup import emit

from .outbox import OutboxRow, fetch_rows
from .outbox_table import SEQUENCE

logger = logging.getLogger("syncpoint.relay")

WARN_AFTER_SECONDS = 10.0

# Drawing an id locks the sequence until the transaction ends. A lock on the table would also match
# other participants' relays. PostgreSQL lists a prepared transaction until its commit is visible.
_PREPARED_WRITERS = f"""
SELECT transaction::text::bigint, gid FROM pg_catalog.pg_prepared_xacts
 WHERE database = current_database() AND transaction::text::bigint = ANY (%(xids)s::bigint[])
   AND transaction = ANY (ARRAY(
       SELECT unnest(array_agg(transactionid)) FROM pg_catalog.pg_locks WHERE pid IS NULL
        GROUP BY virtualtransaction HAVING bool_or(relation = (SELECT {SEQUENCE}))))
"""


class RowWaits:
    """The topics that a relay skips, because their next row waits for a transaction."""

    def __init__(self, database: str) -> None:
        self._database = database
        self.topics: dict[str, WaitingRow] = {}

    async def release(self, connection: Any) -> list[int]:
        """End the waits that are over, and return the ids of their rows."""
        waits = list(self.topics.values())
        reasons = await self._find_reasons(connection, [wait.row for wait in waits])
        released = []
        for wait in waits:
            if wait.row.id in reasons:
                wait.reason = reasons[wait.row.id]
                wait.warn_if_long()
            else:
                del self.topics[wait.row.topic]
                released.append(wait.row.id)
        return released

    def clear(self) -> list[int]:
        """Forget all waits, and return the ids of their rows."""
        waits, self.topics = self.topics, {}
        return [wait.row.id for wait in waits.values()]

    async def fetch_ready(
        self, connection: Any, fetch: Callable[[], Awaitable[list[OutboxRow]]]
    ) -> list[OutboxRow]:
        """Return the first rows that need not wait. `fetch` reads rows, and skips `topics`."""
        rows = await fetch()
        while any(row.prepared_before for row in rows):
            reasons = await self._find_reasons(connection, rows)
            now = asyncio.get_running_loop().time()
            for row in reversed(rows):
                if row.id in reasons:
                    self.topics[row.topic] = WaitingRow(row, reasons[row.id], now)
            ended = {xid for row in rows if row.id not in reasons for xid in row.prepared_before}
            # A transaction that has just ended may have rows that the first read could not see.
            rows = await fetch()
            if ready := _take_ready(rows, ended):
                return ready
        return rows

    async def _find_reasons(self, connection: Any, rows: Collection[OutboxRow]) -> dict[int, str]:
        """Return the reason, by id, for each of the rows that must wait."""
        xids = list({xid for row in rows for xid in row.prepared_before})
        if not xids:
            return {}
        writers = dict(await fetch_rows(connection, _PREPARED_WRITERS, {"xids": xids}))
        return {
            row.id: self._describe_wait(writers[xid])
            for row in rows
            for xid in row.prepared_before
            if xid in writers
        }

    def _describe_wait(self, gid: str) -> str:
        xid = Xid.parse(gid)
        name = repr(gid) if xid is None else xid.transaction
        return f"it waits for {name}, a transaction that is prepared in {self._database}"


class WaitingRow(msgspec.Struct):
    """The first row of a topic that must wait. `since` is in event loop time."""

    row: OutboxRow
    reason: str
    since: float
    has_warned: bool = False

    def warn_if_long(self) -> None:
        """Log the wait once, if it has lasted."""
        if self.has_warned or asyncio.get_running_loop().time() < self.since + WARN_AFTER_SECONDS:
            return
        self.has_warned = True
        emit(
            logger,
            logging.WARNING,
            "row-waiting",
            "row {row:d} of syncpoint_outbox and the later rows for topic {topic} are not "
            "published yet: {reason}. If this lasts, run `syncpoint recover`",
            row=self.row.id,
            topic=self.row.topic,
            reason=self.reason,
        )


def _take_ready(rows: list[OutboxRow], ended: set[int]) -> list[OutboxRow]:
    return list(takewhile(lambda row: ended.issuperset(row.prepared_before), rows))
