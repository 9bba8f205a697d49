"""Start sagas and act on schedules, for the HTTP API and the dashboard."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, PayloadCodecError
from syncpoint.coordinator.log.journal import Journal
from syncpoint.saga.journal.schedules import NoSuchSchedule, TriggeredMeanwhile

from ...admin import starts
from ...admin.sagas import SagaReader
from ...admin.starts import (
    DETAILED_OUTCOMES,
    SCHEDULE_ACTIONS,
    SagaIdTaken,
    ScheduleState,
    ScheduleView,
    Started,
)
from ..errors import HTTPProblem
from .schemas import ActionResult, AvailableAction
from .transactions import validate_reason

_STATUSES: dict[type[Exception], int] = {
    ConfigurationError: 400,
    NoSuchSchedule: 404,
    PayloadCodecError: 409,
    SagaIdTaken: 409,
    TriggeredMeanwhile: 409,
}


class StartSagaRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Request to enqueue a saga of `function` for a worker, which validates `arguments`.

    Repeating a request with the same `id` starts nothing. `at` is a delay such as `2h`, or an
    ISO 8601 time, in UTC unless it has an offset. `service` restricts which workers may run it.
    `ahead` gives it priority, as a head start in the queue such as `1h`.
    """

    function: str
    arguments: dict[str, Any] = {}
    id: str | None = None
    service: str = ""
    at: str = ""
    ahead: str = ""
    reason: str = ""
    dry_run: bool = False

    @property
    def about(self) -> str:
        """The function and the id for the audit log, which must not contain application data."""
        return f"{self.function} {self.id or ''}".strip()


class ScheduleActionRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Request to act on a schedule. Nothing changes unless `dry_run` is false.

    A trigger with its dry run's `version` is rejected if the schedule has been triggered since.
    """

    reason: str
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """Text that the audit log records after the target."""
        return ""


class StartResult(ActionResult, frozen=True, kw_only=True):
    """Result of an action, with the id of the `saga` that it enqueued or found, if any."""

    saga: str = ""


class ScheduleList(msgspec.Struct, frozen=True):
    """The schedules of all services, ordered by name."""

    schedules: list[ScheduleView]


class ScheduleResponse(msgspec.Struct, frozen=True):
    """One schedule, and the actions that are available for it."""

    schedule: ScheduleView
    options: list[AvailableAction]


async def _or_problem[T](pending: Awaitable[T]) -> T:
    try:
        return await pending
    except tuple(_STATUSES) as error:
        problem, _, fix = str(error).rpartition(": ")
        status = _STATUSES.get(type(error), 400)
        raise HTTPProblem(status, problem or fix, problem and fix) from error


async def _respond(pending: Awaitable[Started], dry_run: bool) -> StartResult:
    done = await _or_problem(pending)
    return StartResult(
        dry_run=dry_run, said=done.message, needless=done.is_needless, saga=done.saga,
        version=done.version,
    )  # fmt: skip


async def start_saga(reader: SagaReader, request: StartSagaRequest) -> StartResult:
    """Enqueue a saga by name."""
    pending = starts.start_saga(
        reader, request.function, request.arguments, saga=request.id, service=request.service,
        at=request.at, ahead=request.ahead, dry_run=request.dry_run,
    )  # fmt: skip
    return await _respond(pending, request.dry_run)


async def show_schedule(journal: Journal, name: str) -> ScheduleResponse:
    """Return one schedule."""
    view = await _or_problem(starts.find_schedule(journal, name, DETAILED_OUTCOMES))
    needless = ["pause" if view.state == ScheduleState.PAUSED else "resume"]
    if view.state in (ScheduleState.ACTIVE, ScheduleState.BLOCKED):
        needless.append("remove")
    if view.problem:
        needless.append("trigger")
    options = [
        AvailableAction(verb, verb.capitalize(), effect)
        for verb, effect in SCHEDULE_ACTIONS.items()
        if verb not in needless
    ]
    return ScheduleResponse(view, options)


async def act_on_schedule(
    journal: Journal, name: str, verb: str, request: ScheduleActionRequest
) -> StartResult:
    """Pause, resume, trigger or remove a schedule."""
    validate_reason(request.reason)
    pending = starts.act_on_schedule(
        journal, name, verb, dry_run=request.dry_run, version=request.version
    )
    return await _respond(pending, request.dry_run)
