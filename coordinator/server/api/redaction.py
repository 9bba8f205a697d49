"""Hide application data from roles below operator.

Statements, arguments, results and exception messages may contain such data. Operators still see
them, since they are needed for diagnosis.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import singledispatch
from typing import TypeVar

from msgspec.structs import replace

from syncpoint.saga.core.failing import FailingOperation
from syncpoint.saga.core.timeline import StepLine, Work

from ...admin.sagas import SagaView
from ...description import AbortCause, TransactionDescription
from .schemas import (
    AttentionItem,
    AttentionList,
    MemberResponse,
    Overview,
    SagaListResponse,
    SagaResponse,
    TransactionPage,
    TransactionResponse,
    TransactionSummary,
)

REDACTED = "shown to operators"
_W = TypeVar("_W", bound=Work)
_CAUSES_WITHOUT_DATA = AbortCause.RECOVERY, AbortCause.OPERATOR, AbortCause.CLOSING


@singledispatch
def redact(response: object) -> object:
    """Return a copy of a response without application data."""
    return response


@redact.register
def _(response: TransactionResponse) -> TransactionResponse:
    return replace(
        response,
        blocked=[replace(x, query="", note=REDACTED) for x in response.blocked],
        waits_for=[replace(x, statement=x.statement and REDACTED) for x in response.waits_for],
        cycle=[replace(x, statement=x.statement and REDACTED) for x in response.cycle],
        description=redact_description(response.description),
    )


@redact.register
def _(response: TransactionPage | MemberResponse) -> TransactionPage | MemberResponse:
    return replace(response, transactions=list(map(_redact_summary, response.transactions)))


@redact.register
def _(response: Overview) -> Overview:
    return replace(
        response,
        longest=list(map(_redact_summary, response.longest)),
        oldest_in_doubt=response.oldest_in_doubt and _redact_summary(response.oldest_in_doubt),
    )


def redact_description(description: TransactionDescription) -> TransactionDescription:
    """Hide an abort message that may quote data, and labels that a payload codec protects."""
    if description.encoded:
        description = replace(description, labels=dict.fromkeys(description.labels, REDACTED))
    abort = description.abort
    if abort is None or not abort.message or abort.cause in _CAUSES_WITHOUT_DATA:
        return description
    cycle = tuple(replace(wait, statement=wait.statement and REDACTED) for wait in abort.cycle)
    return description.with_abort(replace(abort, message=REDACTED, cycle=cycle))


def _redact_summary(summary: TransactionSummary) -> TransactionSummary:
    return replace(summary, description=redact_description(summary.description))


@redact.register
def _(response: SagaResponse) -> SagaResponse:
    line = replace(
        response.line,
        steps=[_redact_step(item) for item in response.line.steps],
        arguments=REDACTED if response.line.arguments else response.line.arguments,
        traceback="",
        said=[replace(item, outcome=_strip_message(item.outcome)) for item in response.line.said],
        result=None if response.line.result is None else REDACTED,
        cause=_strip_message(response.line.cause),
        parked=_strip_message(response.line.parked),
        failing_operations=response.line.failing_operations
        and _redact_failing(response.line.failing_operations),
        progress=None if response.line.progress is None else REDACTED,
        events=[replace(item, value=REDACTED, error="") for item in response.line.events],
    )
    return replace(response, failing=_redact_failing(response.failing), line=line)


@redact.register
def _(response: SagaListResponse) -> SagaListResponse:
    return replace(response, sagas=[_redact_saga_view(item) for item in response.sagas])


@redact.register
def _(response: AttentionList) -> AttentionList:
    return replace(response, needs=[_redact_attention_item(item) for item in response.needs])


def _strip_message(text: str) -> str:
    """Return the kind of failure or the exception class, without the exception's message."""
    return text.partition(": ")[0].removesuffix(", last")


def _redact_step(line: StepLine) -> StepLine:
    return replace(
        _redact_work(line),
        arguments=REDACTED,
        result=None if line.result is None else REDACTED,
        error=_strip_message(line.error),
        compensation=line.compensation and _redact_work(line.compensation),
    )


def _redact_work(work: _W) -> _W:
    groups = [replace(item, error=_strip_message(item.error)) for item in work.failure_groups]
    failures = [replace(item, error=_strip_message(item.error)) for item in work.failures]
    return replace(work, failures=failures, failure_groups=groups, traceback="")


def _redact_failing(operations: Iterable[FailingOperation]) -> list[FailingOperation]:
    return [replace(item, error=_strip_message(item.error)) for item in operations]


def _redact_saga_view(view: SagaView) -> SagaView:
    progress = None if view.progress is None else REDACTED
    return replace(
        view,
        parked=_strip_message(view.parked),
        cause=_strip_message(view.cause),
        failing=_redact_failing(view.failing),
        progress=progress,
    )


def _redact_attention_item(item: AttentionItem) -> AttentionItem:
    item = replace(item, description=item.description and redact_description(item.description))
    return (
        replace(item, evidence=_strip_message(item.evidence), failing=_redact_failing(item.failing))
        if item.page.startswith("/sagas/")
        else item
    )
