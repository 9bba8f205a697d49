"""Decide when a Kafka branch commits: after the other branches that wrote, but within a bound.

Consumers of any client then find a record's rows, unless a database is slow or down. The wait is
bounded because an open Kafka transaction blocks its partitions for all readers.

Atomicity does not depend on the order, so the state machine is unaware of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from ..events import Action, Commit
from ..model import Branch, BranchId

MAX_DEFER_SECONDS = 5.0


class CommitOrder:
    """Splits the actions of a second phase. `writers` are the branches that the decision names."""

    def __init__(
        self,
        actions: Iterable[Action],
        writers: Collection[BranchId],
        commits_last: Callable[[Branch], bool],
    ) -> None:
        self.immediate: list[Action] = []
        self.deferred: list[Commit] = []
        self._awaited: set[BranchId] = set()
        for action in actions:
            if not isinstance(action, Commit) or action.branch.id not in writers:
                self.immediate.append(action)
            elif commits_last(action.branch):
                self.deferred.append(action)
            else:
                self.immediate.append(action)
                self._awaited.add(action.branch.id)

    @property
    def must_wait(self) -> bool:
        """True while the deferred commits would overtake another branch."""
        return bool(self.deferred and self._awaited)

    def stop_awaiting(self, branch: BranchId) -> None:
        """Note that a branch has finished, or that recovery has left it to a later sweep."""
        self._awaited.discard(branch)
