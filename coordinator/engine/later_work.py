"""Learn how much time a transaction needs after a queue that it does not hold until its end.

A called service, a client's connections and the registration of a key see only their own part of
a transaction. Their waits can leave too little time for the rest, and they would never see a miss.
So the transaction tells them how much earlier than its deadline their part must end.

As in `overload.py`, that takes evidence: a transaction of the same function must have missed its
deadline after a long wait. The time that it spent afterwards may have been a single stall, so the
estimate expires unless further transactions need about as much.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

import msgspec

from .overload import QueueWait

_DECAY_WINDOW = 32
_LIFETIME_BUDGETS = 2
"""An estimate lasts for this many times the time that was left when its stage began."""
_CONFIRMING_FRACTION = 0.5
"""A transaction that spends this part of an estimate renews it."""


class Stage(msgspec.Struct):
    """A part of a transaction that may wait in a queue. Times are loop times."""

    key: tuple[str, str, int]
    """The transaction's function, the queue, and the number of earlier stages."""
    started: float
    ended: float = inf


class LaterWork:
    """The seconds that one engine's transactions need after each of their stages."""

    def __init__(self) -> None:
        self._seconds: dict[tuple[str, str, int], float] = {}
        self._expires_at: dict[tuple[str, str, int], float] = {}

    def get_seconds(self, stage: Stage) -> float:
        """Return the seconds to leave after a stage, which are 0 until a deadline was missed."""
        if stage.started < self._expires_at.get(stage.key, -inf):
            return self._seconds[stage.key]
        return 0.0

    def note_end(
        self, stages: Iterable[Stage], deadline: float, now: float, *, is_complete: bool
    ) -> None:
        """Learn from a transaction that ends. Only a complete one shows that less is needed."""
        for stage in stages:
            known = self.get_seconds(stage)
            spent = min(now, deadline) - stage.ended
            if now >= deadline:
                if spent > known and QueueWait("", stage.started, deadline).is_long(stage.ended):
                    known = self._seconds[stage.key] = spent
            elif is_complete and 0 <= spent < known:
                self._seconds[stage.key] = known + (spent - known) / _DECAY_WINDOW
            if known and spent >= _CONFIRMING_FRACTION * known:
                self._expires_at[stage.key] = now + _LIFETIME_BUDGETS * (deadline - stage.started)
