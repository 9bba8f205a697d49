"""The one exception to the rule that a step starts only after its journal entry is durable."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from syncpoint.coordinator.model import CarriedEntry
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ...core.events import CallStep, EntryRecorded

HOLD_SECONDS = 0.1
"""The longest that a running step keeps its start out of the journal, until it begins to commit."""


class HeldEntry:
    """The unwritten entry that starts a running transactional step, and ends the previous one.

    The step's commit writes it, which saves a commit of the log. If the step is slow or fails, or
    the saga has more to record, the entry is released instead: `append` writes it, and the commit
    waits for that. Either way the step cannot commit if another writer has taken the entry's place.

    Attributes:
        is_carried: The step's transaction will write the entry.
        is_awaited: The step's commit has had to wait for the separate append.
        is_lost: Another writer has taken the entry's number, or the journal was purged.
    """

    def __init__(
        self,
        call: CallStep,
        entry: CarriedEntry,
        recorded: EntryRecorded,
        append: Callable[[], None],
    ) -> None:
        self.call = call
        self.entry = entry
        self.recorded = recorded
        self.is_carried = False
        self.is_awaited = False
        self.is_lost = False
        self.written = asyncio.Event()
        self._append: Callable[[], None] | None = append
        self._timer = asyncio.get_running_loop().call_later(HOLD_SECONDS, self.release)

    def release(self, *, has_call_ended: bool = False) -> None:
        """Append the entry separately, unless that would abort a commit in progress."""
        append = self._append
        if append is not None and (has_call_ended or not self.is_carried):
            self.close()
            append()

    def close(self) -> None:
        """Start no further write of the entry."""
        self._append = None
        self._timer.cancel()

    async def protect(self, transaction: GlobalTransaction) -> None:
        """Return once the step's transaction may commit."""
        if self._append is not None:
            self.is_carried = True
            transaction._carry(self.entry)
        else:
            self.is_awaited = True
            await self.written.wait()
