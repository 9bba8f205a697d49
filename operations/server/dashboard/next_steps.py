"""Choose what a page recommends: each problem once, and the one action that helps."""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from syncpoint.saga.core.marks import PAST_PIVOT_NEXT_STEP
from syncpoint.saga.core.park_advice import FUNCTION_NEXT_STEP

from ...admin.sagas import HELD_ROW, WAITING_ROW
from ..api.schemas import Alert, AlertDetail, AttentionGroup, AvailableAction, SagaResponse

_NO_WORKER = "no worker"
_SAGA_BUG = re.compile(r"(.+) raised an undeclared exception in ([\d,]+) saga")
_GROUP_KINDS = {
    "parked": ("parked saga", "failed compensation", HELD_ROW),
    "keeps failing": ("failing step", "failing compensation", "failing callback"),
    _NO_WORKER: ("no worker", "not picked up", WAITING_ROW),
}


class ProblemLine(msgspec.Struct, frozen=True):
    """An alert or one of its details, with the groups of Needs attention that it covers."""

    alert: Alert
    detail: AlertDetail
    groups: Sequence[AttentionGroup]


class Recommendation(msgspec.Struct, frozen=True):
    """An action on `saga`, which is the displayed saga or the child that it waits for."""

    saga: str
    option: AvailableAction


def list_problems(
    alerts: Sequence[Alert], groups: Sequence[AttentionGroup] = ()
) -> list[ProblemLine]:
    """Return a line for each problem. A service's missing worker explains its overdue sagas."""
    lines = [
        ProblemLine(alert, detail, [each for each in groups if _covers(alert, detail, each)])
        for alert in alerts
        if not _repeats_parked_sagas(alert, groups)
        for detail in alert.details or [AlertDetail([], alert.text, alert.page)]
    ]
    stopped = [line.detail.services for line in lines if line.alert.name == _NO_WORKER]
    return [
        line
        for line in lines
        if line.alert.name != "sagas overdue" or line.detail.services not in stopped
    ]


def _repeats_parked_sagas(alert: Alert, groups: Sequence[AttentionGroup]) -> bool:
    """Return True if a function's exceptions have parked as many sagas as its alert counts."""
    bug = _SAGA_BUG.match(alert.text) if alert.name == "saga bug" else None
    if bug is None:
        return False
    parked = sum(
        group.count
        for group in groups
        if group.kind in _GROUP_KINDS["parked"]
        and group.function == bug[1]
        and not group.failure.operation
        and " " not in group.failure.error  # other reasons for parking are phrases, not classes
    )
    return parked >= int(bug[2].replace(",", ""))


def _covers(alert: Alert, detail: AlertDetail, group: AttentionGroup) -> bool:
    name = alert.name
    if name == "needs a person":  # the API has this name for both sagas and transactions
        if "parked" not in alert.text:
            return group.example.page.startswith("/transactions/")
        name = "parked"
    is_in_service = detail.services[0] in group.services if detail.services else not group.services
    return is_in_service and group.kind in _GROUP_KINDS.get(name, ())


def recommend_action(saga: SagaResponse) -> Recommendation | None:
    """Return the action that continues a saga once the cause is fixed, if one does."""
    if saga.explanation.next.startswith((PAST_PIVOT_NEXT_STEP, FUNCTION_NEXT_STEP)):
        return None
    own = {option.action: Recommendation(saga.saga, option) for option in saga.options}
    if saga.line.parked:
        return own.get("retry" if saga.is_lra else "resume")  # resuming an LRA only ends it
    if saga.blocker and saga.blocker_options:
        return Recommendation(saga.blocker.saga, saga.blocker_options[0])
    return own.get("retry") if saga.line.retrying and not saga.waits_for else None
