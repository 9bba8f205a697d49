"""Bugs that a process can plant in the real consumer, and that the torture must find."""

from __future__ import annotations

from unittest.mock import patch

from syncpoint.participants.kafka.consumer import position_rows
from syncpoint.participants.kafka.consumer.position_rows import RowPositions


def remove_fence() -> None:
    """Update the position whatever its claim and offset."""
    fence = "claim = %s AND next_offset = %s"
    assert fence in position_rows._ADVANCE
    unfenced = position_rows._ADVANCE.replace(fence, "num_nulls(%s::bigint, %s::bigint) = 0")
    patch.object(position_rows, "_ADVANCE", unfenced).start()


def commit_position_separately() -> None:
    """Commit the position just before the work of an asynchronous handler."""
    advance = RowPositions.advance

    async def advance_separately(self, transaction, *arguments) -> None:
        if transaction.blocking:
            await advance(self, transaction, *arguments)
        else:
            async with self._group.coordinator.transaction(propagation="requires_new") as separate:
                await advance(self, separate, *arguments)

    patch.object(RowPositions, "advance", advance_separately).start()


def trust_copy() -> None:
    """Continue at Kafka's offset instead of the row's."""
    patch.object(position_rows, "_choose", lambda row, committed: (committed, "")).start()


BUGS = {
    "no-fence": remove_fence,
    "separate-transaction": commit_position_separately,
    "trusted-copy": trust_copy,
}
