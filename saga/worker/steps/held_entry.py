"""The one exception to the rule that a step starts only after its journal entry is durable."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container

from syncpoint.coordinator.model import CarriedEntry
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...core.events import (
    CallAdmitted,
    CallCompleted,
    CallDeferred,
    CallStep,
    CallWaiting,
    ChildReported,
    EntryRecorded,
    JournalPurged,
    SagaInput,
)
from ...core.model import JournalEntry, StepId
from ...core.protocol import SagaStateMachine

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
        machine: SagaStateMachine,
        call: CallStep,
        entry: CarriedEntry,
        decoded: JournalEntry,
        append: Callable[[], None],
    ) -> None:
        self._machine = machine
        self.call = call
        self.entry = entry
        self.recorded = EntryRecorded(entry.number, decoded)
        self.is_carried = False
        self.is_awaited = False
        self.is_lost = False
        self._written = asyncio.Event()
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

    async def protect(self, transaction: RunningTransaction) -> None:
        """Return once the step's transaction may commit."""
        if self._append is not None:
            self.is_carried = True
            transaction.contents.carry(self.entry)
        else:
            self.is_awaited = True
            await self._written.wait()

    def settle(
        self, inputs: deque[SagaInput], running: Container[StepId], cancel: Callable[[StepId], None]
    ) -> bool:
        """Handle the newest of the driver's queued inputs, and return True if it may process them.

        They wait until the entry is written, or it is lost and the step is no longer `running`.
        """
        event = inputs[-1]
        step = self.call.started.step
        is_answer = isinstance(event, EntryRecorded) and event.number == self.entry.number
        if is_answer or isinstance(event, JournalPurged):
            inputs.rotate()  # to the front
            self.close()
            if isinstance(event, EntryRecorded) and event.entry.token == self.recorded.entry.token:
                self._machine.adopt_call(self.call)
                self._written.set()
            elif not self.is_lost:
                self.is_lost = True
                if step in running:
                    cancel(step)
        else:
            self.release(has_call_ended=step not in running)
        if self.is_lost and step not in running:  # the state machine never learns of the call
            others = [
                queued
                for queued in inputs
                if not isinstance(queued, CallCompleted | CallDeferred | CallWaiting | CallAdmitted)
                and not (isinstance(queued, ChildReported) and queued.record.step == step)
            ]
            inputs.clear()
            inputs.extend(others)
            return True
        return self._written.is_set()
