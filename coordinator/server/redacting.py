"""Hide application data from roles below operator.

Statements, arguments, results and exception messages may contain such data. Operators still see
them, since they are needed for diagnosis.
"""

from __future__ import annotations

from functools import singledispatch

from msgspec.structs import replace

from syncpoint.coordinator.operating.sagas import SagaView
from syncpoint.coordinator.server.answers import Need, Needs, Saga, Sagas, Transaction
from syncpoint.saga.timeline import Failure, StepLine, Work

HIDDEN = "shown to operators"


@singledispatch
def redacted(response: object) -> object:
    """Return a copy of a response without application data."""
    return response


@redacted.register
def _(response: Transaction) -> Transaction:
    return replace(response, blocked=[replace(x, query="", note=HIDDEN) for x in response.blocked])


@redacted.register
def _(response: Saga) -> Saga:
    line = replace(
        response.line,
        steps=[_step(item) for item in response.line.steps],
        result=None if response.line.result is None else HIDDEN,
        cause=_kind(response.line.cause),
        parked=_kind(response.line.parked),
        progress=None if response.line.progress is None else HIDDEN,
        events=[replace(item, value=HIDDEN, error="") for item in response.line.events],
    )
    return replace(response, line=line)


@redacted.register
def _(response: Sagas) -> Sagas:
    return replace(response, sagas=[_view(item) for item in response.sagas])


@redacted.register
def _(response: Needs) -> Needs:
    return replace(response, needs=[_need(item) for item in response.needs])


def _kind(text: str) -> str:
    """Return the kind of failure or the exception class, without the exception's message."""
    return text.partition(": ")[0].removesuffix(", last")


def _step(line: StepLine) -> StepLine:
    return replace(
        line,
        arguments=HIDDEN,
        result=None if line.result is None else HIDDEN,
        error=_kind(line.error),
        failures=_failures(line),
        compensation=line.compensation
        and replace(line.compensation, failures=_failures(line.compensation)),
    )


def _failures(work: Work) -> list[Failure]:
    return [Failure(item.at_ms, _kind(item.error)) for item in work.failures]


def _view(view: SagaView) -> SagaView:
    progress = None if view.progress is None else HIDDEN
    return replace(view, parked=_kind(view.parked), cause=_kind(view.cause), progress=progress)


def _need(item: Need) -> Need:
    return replace(item, evidence=_kind(item.evidence)) if item.page.startswith("/sagas/") else item
