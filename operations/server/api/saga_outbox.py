"""The rows of the saga outbox on a saga's page, and the action that discards them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from hashlib import blake2s

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.saga_outbox_inspection import WaitingSagaRow
from syncpoint.coordinator.time_format import pluralize
from syncpoint.saga.core.status import QUEUED
from syncpoint.saga.core.timeline import Timeline
from syncpoint.saga.journal.listing import PARKED

from ...admin.roles import SAGA_RULES
from ...admin.saga_outbox import Discard, OutboxContents, advise, describe_row, reject_waiting
from ...admin.saga_summary import SagaSummary
from ...admin.sagas import SagaSurvey
from ..errors import HTTPProblem
from ..monitor.poller import ClusterPoller
from .schemas import ActionResult, AvailableAction, SagaResponse
from .transactions import ActionRequest, validate_reason

_DISCARD = AvailableAction(
    "discard",
    "Discard from the saga outbox",
    "deletes its held rows or, if it has none, all its rows: that start or event is lost",
    role=SAGA_RULES["discard"].role,
)


def add_rows(response: SagaResponse, rows: Sequence[WaitingSagaRow]) -> SagaResponse:
    """Return a saga's details with its rows, and with the action on them."""
    if not rows:
        return response
    return replace(response, outbox_rows=rows, options=[*response.options, _DISCARD])


def show_waiting(saga: str, waiting: OutboxContents) -> SagaResponse:
    """Return the details of a saga that the log lacks, or raise a 404 problem."""
    rows = waiting.rows
    if not rows:
        reasons = ["it was never started, or has finished and was purged", *waiting.describe_gaps()]
        raise HTTPProblem(404, f"there is no saga {saga}", ". ".join(reasons))
    first = next((row for row in rows if row.problem), rows[0])
    summary = SagaSummary(
        describe_row(first), advise(rows), "error" if first.problem else "warning"
    )
    response = SagaResponse(
        saga=saga,
        run="",
        function=next((row.name for row in rows if not row.is_event), ""),
        version=_compute_version(rows),
        began_ms=first.created_ms,
        owner_alive=False,
        line=Timeline(parked="a row is held in the saga outbox" if first.problem else ""),
        options=[],
        service=first.service,
        summary=summary,
        explanation=summary,
        activity=PARKED if first.problem else QUEUED,
    )
    return add_rows(response, rows)


def describe_unlisted(survey: SagaSurvey) -> list[str]:
    """Return a notice for a list of sagas, if some in a saga outbox need attention."""
    count = sum(bool(saga.status.outbox) for saga in survey.stuck)
    text = f"Not listed: {pluralize(count, 'saga')} in the saga outbox. See Needs attention."
    return [text] if count else []


@asynccontextmanager
async def explain_missing_saga(coordinator: Coordinator, saga: str) -> AsyncIterator[None]:
    """Turn an action's 404 problem into a 409 one if the saga's start is in a saga outbox."""
    try:
        yield
    except HTTPProblem as problem:
        if problem.status == 404 and (result := await reject_waiting(coordinator, saga)):
            raise HTTPProblem(409, f"saga {saga} {result.summary}", result.detail) from problem
        raise


async def discard_rows(
    coordinator: Coordinator, poller: ClusterPoller, saga: str, request: ActionRequest
) -> ActionResult:
    """Preview the deletion of a saga's rows, or run it if they are still those of `version`."""
    validate_reason(request.reason)
    plan = await Discard.plan(coordinator, saga)
    if not plan.rows:
        raise HTTPProblem(404, f"saga {saga} has no rows in a saga outbox", "see its page")
    version = request.check_version(f"saga {saga}", _compute_version(plan.rows))
    said = plan.proposal
    if not request.dry_run:
        said = await plan.run(coordinator)
        await poller.read_saga_outboxes()
        poller.wake()
    return ActionResult(
        dry_run=request.dry_run, said=said, consequences=plan.consequences, version=version
    )


def _compute_version(rows: Sequence[WaitingSagaRow]) -> str:
    ids = [(row.database, row.id) for row in rows]
    return f"o-{blake2s(msgspec.json.encode(ids), digest_size=8).hexdigest()}"
