"""Summarize a branch's log record and its participant's report as one state."""

from __future__ import annotations

from collections.abc import Iterable

from syncpoint.coordinator.log.base import OperatorDecision

from ...admin.detail import BranchDetail
from ...admin.transaction_views import ObservedPhase

_OUTCOMES: dict[str, str] = {
    ObservedPhase.COMMITTING: "committed",
    ObservedPhase.COMMITTED: "committed",
    ObservedPhase.ROLLING_BACK: "rolled back",
    ObservedPhase.ABORTED: "rolled back",
}
_REPORTS = {
    "unknown: working": "running, not prepared yet",
    "nothing": "no open transaction",
}


def describe_branch(branch: BranchDetail, phase: str, decisions: Iterable[OperatorDecision]) -> str:
    """Return the branch's outcome if it is known, and otherwise the participant's report.

    The transaction's decision alone proves nothing: an incident or an operator may have ended the
    branch differently, and a restore may have made it prepared again.
    """
    is_manual = any(_is_decided_by(decision, branch) for decision in decisions)
    if phase in _OUTCOMES and _has_ended(branch, phase) and not (branch.evidence or is_manual):
        return _OUTCOMES[phase]
    return _REPORTS.get(branch.holds, branch.holds)


def _is_decided_by(decision: OperatorDecision, branch: BranchDetail) -> bool:
    if ":" in decision.subject:
        return decision.subject.endswith(f":{branch.branch}")
    # An operator who decides a whole transaction may be wrong about its last resource.
    return branch.recorded != "ended"


def _has_ended(branch: BranchDetail, phase: str) -> bool:
    if branch.holds in ("prepared", "open"):
        return False
    if branch.recorded != "to be ended":
        return branch.recorded == "ended"
    # The log marks neither a last resource nor a rolled back branch as ended.
    if _OUTCOMES[phase] == "rolled back":
        return branch.holds in ("nothing prepared", "nothing")
    return phase == ObservedPhase.COMMITTED
