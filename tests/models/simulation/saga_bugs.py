"""Planted bugs about sagas that are started inside a transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import structs

from syncpoint.coordinator.events import Decide
from syncpoint.coordinator.log.base import Proposal, ProposalResult
from syncpoint.coordinator.log.state import JournalState, LogState
from syncpoint.coordinator.model import SagaStart, TransactionId
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.models.simulation.planting import Bug, mutant
from tests.models.simulation.world import REAL


def _starts_nothing(self: Any) -> list[Any]:
    return [
        structs.replace(action, sagas=()) if isinstance(action, Decide) else action
        for action in TransactionStateMachine._on_all_voted(self)
    ]


def _starts_by_itself(self: Any, event: Any) -> list[Any]:
    """Commit as if starting a saga needed no record."""
    private = self._private
    actions = TransactionStateMachine._on_commit_requested(self, event)
    self._private = private
    return actions


class _StartsImmediately(JournalState):
    def begin(self, starts: Sequence[SagaStart], awaits: TransactionId | None) -> None:
        super().begin(starts, None)


class _DelegatedStartsImmediately(LogState):
    def __init__(self, identity: Any) -> None:
        super().__init__(identity)
        self.sagas = _StartsImmediately()


class _IgnoresTakenIds(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        free = tuple(saga for saga in proposal.sagas if self.sagas.holder(saga) is None)
        return super().propose(structs.replace(proposal, sagas=free))


SAGA_BUGS: tuple[Bug, ...] = (
    Bug(
        "saga-lost",
        "a saga's start is recorded with the commit",
        REAL._replace(transaction=mutant(_on_all_voted=_starts_nothing)),
    ),
    Bug(
        "saga-unrecorded",
        "a commit that starts a saga is recorded, also one that wrote nothing",
        REAL._replace(transaction=mutant(_on_commit_requested=_starts_by_itself)),
    ),
    Bug(
        "saga-before-answer",
        "a saga begins once the last resource has answered commit",
        REAL._replace(register=_DelegatedStartsImmediately),
    ),
    Bug(
        "saga-id-taken",
        "a taken id refuses the commit",
        REAL._replace(register=_IgnoresTakenIds),
    ),
)
