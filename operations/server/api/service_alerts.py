"""The details of alerts, which name the services at fault and link to the sagas that wait for them.

Every role sees them, so they have the classes of exceptions, but not their messages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from urllib.parse import quote

from msgspec.structs import replace

from syncpoint.saga.core.failing import FailureKind, classify_failures
from syncpoint.saga.core.status import SagaStatus

from ...admin.due import describe_due
from ...admin.find import get_saga_page
from ...admin.transaction_views import COMPLETED_BRANCH_STATES, AwaitedService, TransactionView
from ..monitor.services import ServiceState, ServiceSurvey, WaitReason
from .schemas import Alert, AlertDetail

MAX_NAMES = 3


def get_service_page(service: str, reason: WaitReason | None = None) -> str:
    """Return the path of a service's page, which lists the sagas that wait for it."""
    return f"/services/{quote(service, safe='')}" + (f"?reason={reason}" if reason else "")


def get_due_page(kind: str) -> str:
    """Return the path of the page that lists the due work of this kind."""
    pages = {"schedule": "/schedules", "outbox": "/participants"}
    return f"{pages.get(kind, '/sagas?activity=queued')}#due"


def name_services(alert: Alert, services: Iterable[str]) -> Alert:
    """Return an alert with one detail, which puts these services before its text."""
    return replace(alert, details=[create_detail(services, alert.text, alert.page)])


def create_detail(services: Iterable[str], text: str, page: str) -> AlertDetail:
    """Return a detail whose text begins with those of the services that have a name."""
    names = sorted(set(services) - {""})
    return AlertDetail(names, f"{_join(names)}: {text}" if names else text, page)


def explain_in_doubt(
    awaited: Sequence[AwaitedService], oldest: TransactionView, text: str
) -> Iterator[AlertDetail]:
    """Yield a detail for each awaited service, and one with `text` if `oldest` awaits none."""
    for each in awaited:
        count = len(each.transactions)
        subject = f"{count:,} transaction{'s are' if count > 1 else ' is'}"
        advice = f"{subject} in doubt in {each.participant}: {each.advice}"
        page = f"/transactions/{each.transactions[0].transaction}"
        yield AlertDetail([each.service], advice, page)
    if not any(oldest in each.transactions for each in awaited):
        pending = (each for each in oldest.branches if each.state not in COMPLETED_BRANCH_STATES)
        services = [each.service for each in pending if each.service] or [oldest.began_by]
        yield create_detail(services, text, f"/transactions/{oldest.transaction}")


def explain_missing_workers(survey: ServiceSurvey) -> Iterator[AlertDetail]:
    """Yield a detail for each service that has work due and no process to do it."""
    for name, state in survey.states.items():
        functions = sorted({saga.status.function for saga in state.stuck if saga.is_unowned})
        if not functions:
            continue
        waiting = describe_waiting(state, [WaitReason.NO_WORKER])
        if not name:
            yield AlertDetail([], f"No live process runs {_join(functions)}{waiting}", "/needs")
            continue
        which = f" for {_join(functions)}" if state.has_worker else ""
        page = get_service_page(name, WaitReason.NO_WORKER)
        yield AlertDetail([name], f"{name} has no worker{which}{waiting}", page)


def explain_parked(survey: ServiceSurvey) -> Iterator[AlertDetail]:
    """Yield a detail for each service with parked sagas, which names the oldest one's failure."""
    for name, state in survey.states.items():
        parked = [saga.status for saga in state.stuck if saga.status.parked]
        if not parked:
            continue
        failure = get_failure(parked[0])
        cause = " in ".join(filter(None, (failure.error, failure.step))) or "cause unknown"
        if len(parked) == 1:
            text = f"1 saga is parked until an operator acts ({cause})"
        else:
            text = f"{len(parked):,} sagas are parked until an operator acts (the oldest: {cause})"
        page = get_service_page(name, WaitReason.PARKED) if name else "/needs"
        yield create_detail([name], text, page)


def explain_failing(survey: ServiceSurvey) -> Iterator[AlertDetail]:
    """Yield a detail for each service with sagas that keep failing."""
    for name, state in survey.states.items():
        failing = [saga for saga in state.stuck if not (saga.status.parked or saga.is_unowned)]
        if not failing:
            continue
        oldest = failing[0].status
        operation = failing[0].failing[0]
        error = "" if oldest.is_lra else operation.kind.error
        summary = f"{operation.summary} (last error: {error})" if error else operation.summary
        if len(failing) == 1:
            root = survey.find_root(oldest)
            subject = "saga" if root.run == oldest.run else f"{oldest.function} for"
            text = f"{subject} {root.saga:.100} keeps failing: {summary}"
            page = get_saga_page(root.saga, root.run)
        else:
            text = f"{len(failing):,} sagas keep failing; in the oldest, {summary}"
            page = get_service_page(name, WaitReason.FAILING) if name else "/needs"
        yield create_detail([name], text, page)


def explain_overdue(survey: ServiceSurvey) -> Iterator[AlertDetail]:
    """Yield a detail for each service with overdue sagas, about the oldest."""
    for name, state in survey.states.items():
        if overdue := [work for work in state.due if work.overdue]:
            text = describe_due(max(overdue, key=lambda work: work.oldest_seconds or 0))
            if len(overdue) > 1:
                text += f"; {sum(work.count or 0 for work in state.due):,} are due in all"
            page = get_service_page(name) if name else get_due_page("queued")
            yield create_detail([name], text, page)


def explain_member_problem(survey: ServiceSurvey, problem: str) -> Iterator[AlertDetail]:
    """Yield a detail for each service whose processes report a problem."""
    for name, state in survey.states.items():
        affected = [beat for beat in state.members.values() if problem in beat.problems]
        if not affected:
            continue
        where = f"{len(affected):,} of {len(state.members):,} processes"
        if len(affected) == 1:
            where = f"process {affected[0].process} on {affected[0].host}"
        text = f"{problem} (reported by {where}){describe_waiting(state, WaitReason)}"
        yield create_detail([name], text, get_service_page(name))


def describe_waiting(state: ServiceState, reasons: Iterable[WaitReason]) -> str:
    """Return a final clause such as "; 5 sagas wait", or nothing if no root waits."""
    count = state.count_waiting(reasons)
    return f"; {count:,} {'sagas wait' if count > 1 else 'saga waits'}" if count else ""


def get_failure(status: SagaStatus) -> FailureKind:
    """Return the first way in which a saga fails, which is empty if it does not."""
    return next(iter(classify_failures(status.parked, status.retrying)), FailureKind())


def _join(names: list[str]) -> str:
    more = f" and {len(names) - MAX_NAMES:,} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more
