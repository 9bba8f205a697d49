"""Tell an outbox's relay of new rows, so that it need not wait for its next poll."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from syncpoint.coordinator.model import Outcome

if TYPE_CHECKING:
    from syncpoint.coordinator.engine.wakeups import Wakeups
    from syncpoint.coordinator.transaction.transaction import RunningTransaction

COMMITTED = ""
"""The kind of wake-up that follows a commit."""
UNCOMMITTED = "uncommitted"
"""The kind of wake-up for a row whose commit will not be announced."""


class RelaySignal:
    """The wake-ups of the outbox `name`. Any thread may call the methods."""

    def __init__(self, name: str) -> None:
        self.channel = f"outbox/{name}"
        self.relays: tuple[Callable[[str], None], ...] = ()
        """For each relay that runs in this process, a function that takes the kind of wake-up."""
        self._wakeups: Wakeups | None = None

    def wake(self, kind: str = COMMITTED) -> None:
        """Wake the relays of this process."""
        for wake in self.relays:
            wake(kind)

    def wake_before_commit(self) -> None:
        """Wake the relays of this process for a row whose commit will not be announced."""
        self.wake(UNCOMMITTED)

    def wake_at_end(self, transaction: RunningTransaction) -> None:
        """After the commit, wake the relays of this process, or else those of others."""
        self._wakeups = transaction.engine.wakeups
        callbacks = transaction.hooks.after_end
        if self._on_end not in callbacks:
            callbacks.append(self._on_end)

    def _on_end(self, outcome: Outcome) -> None:
        if outcome is Outcome.ABORTED:
            return
        # In a called service, the outcome is still unknown.
        kind = COMMITTED if outcome is Outcome.COMMITTED else UNCOMMITTED
        if self.relays:
            self.wake(kind)
        elif self._wakeups is not None:
            self._wakeups.announce(self.channel, kind)
