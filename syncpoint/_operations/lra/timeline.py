"""The callbacks of an LRA that have failed and are being retried. No clock or I/O."""

from __future__ import annotations

from collections.abc import Iterable

from syncpoint.saga.core.failing import FailingOperation

from .model import (
    AfterDelivered,
    ForgetDelivered,
    LongRunningAction,
    LRAEvent,
    ParticipantResponded,
)


def should_record_repeat(attempts: int, threshold: int) -> bool:
    """Return whether a repeated failure is journaled, so that the journal grows logarithmically."""
    return attempts == threshold or (attempts > 2 and attempts.bit_count() == 1)


class CallbackFailures:
    """Folds an LRA's events into the current series of failures of each participant."""

    def __init__(self) -> None:
        self._series: dict[int, tuple[int, int, int]] = {}
        """By participant, the attempts and the times of the first and the last recorded one."""

    def apply(self, events: Iterable[LRAEvent], clock_ms: int) -> None:
        """Fold the events of the next journal entry."""
        for event in events:
            if isinstance(event, ParticipantResponded) and event.why:
                attempts, since_ms, _ = self._series.get(event.number, (0, clock_ms, 0))
                self._series[event.number] = max(attempts + 1, event.attempts), since_ms, clock_ms
            elif isinstance(event, ParticipantResponded | ForgetDelivered | AfterDelivered):
                self._series.pop(event.number, None)

    def list_operations(self, lra: LongRunningAction) -> list[FailingOperation]:
        """Return the failing callbacks that are still due."""
        operations = []
        for number, (attempts, since_ms, last_ms) in self._series.items():
            callback, participant = lra.next_callback(number), lra.participants[number]
            if callback is not None:
                operations.append(
                    FailingOperation(
                        str(number),
                        participant.name,
                        callback,
                        attempts,
                        participant.why,
                        since_ms,
                        last_ms,
                        is_exact=False,
                    )
                )
        return operations
