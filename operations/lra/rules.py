"""The state transitions of a long running action (LRA), as pure functions.

Each function validates a request, such as joining or ending the LRA, and returns its events. The
input is the state of the whole journal, and the events must be appended as the very next entry. If
another entry gets there first, call the function again with the new state.

The responses of participants to callbacks and status requests are classified here too.
"""

from __future__ import annotations

import msgspec

from syncpoint.participants.lra.protocol import (
    ActionStatus,
    Links,
    ParticipantStatus,
    parse_participant_status,
)

from .model import (
    AfterDelivered,
    DeadlineSet,
    FailureAcknowledged,
    ForgetDelivered,
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    LRAParticipantState,
    OutcomeRequested,
    ParticipantDataChanged,
    ParticipantJoined,
    ParticipantLeft,
    ParticipantMoved,
    ParticipantResponded,
)

# Classification of participants' responses

SUCCESS_STATUS = {
    LRAOutcome.CLOSE: ParticipantStatus.COMPLETED,
    LRAOutcome.CANCEL: ParticipantStatus.COMPENSATED,
}
IN_PROGRESS_STATUS = {
    LRAOutcome.CLOSE: ParticipantStatus.COMPLETING,
    LRAOutcome.CANCEL: ParticipantStatus.COMPENSATING,
}
FAILURE_STATUS = {
    LRAOutcome.CLOSE: ParticipantStatus.FAILED_TO_COMPLETE,
    LRAOutcome.CANCEL: ParticipantStatus.FAILED_TO_COMPENSATE,
}
_ALL_FAILED = tuple(FAILURE_STATUS.values())


class ParticipantResponse(msgspec.Struct, frozen=True):
    """A participant's HTTP response. `status` is 0 if there was none, and `error` says why."""

    status: int
    body: str = ""
    location: str = ""
    error: str = ""

    @property
    def description(self) -> str:
        """A description of the response for logs and operators."""
        return self.error or f"answered {self.status}"


class CallbackResult(msgspec.Struct, frozen=True):
    """A participant's status, as inferred from a response.

    `needs_callback` means that the callback must be sent, possibly again. `is_conclusive` is False
    if the response did not reveal the status, so that the request is retried.
    """

    status: ParticipantStatus
    needs_callback: bool = False
    is_conclusive: bool = True


def classify_callback(outcome: LRAOutcome, response: ParticipantResponse) -> CallbackResult:
    """Interpret the response to `complete` or `compensate`.

    A failure is permanent if a 409 names any status, or a 2xx names a failed one, as Narayana's
    participant library does when a callback throws. Any other error may be transient.
    """
    reported = parse_participant_status(response.body)
    if 200 <= response.status < 300:
        if reported in _ALL_FAILED:
            return CallbackResult(FAILURE_STATUS[outcome])
        if response.status == 202 or reported in IN_PROGRESS_STATUS.values():
            return CallbackResult(IN_PROGRESS_STATUS[outcome], is_conclusive=not response.error)
        return CallbackResult(SUCCESS_STATUS[outcome])
    if response.status == 410:
        return CallbackResult(SUCCESS_STATUS[outcome])
    if response.status == 409 and reported is not None:
        return CallbackResult(FAILURE_STATUS[outcome])
    return CallbackResult(IN_PROGRESS_STATUS[outcome], is_conclusive=False)


def classify_status(outcome: LRAOutcome, response: ParticipantResponse) -> CallbackResult:
    """Interpret the response to a status request."""
    if response.status == 410:
        return CallbackResult(SUCCESS_STATUS[outcome])
    if response.status in (202, 409) and parse_participant_status(response.body) in _ALL_FAILED:
        return CallbackResult(FAILURE_STATUS[outcome])
    if response.status == 202:
        return CallbackResult(IN_PROGRESS_STATUS[outcome])
    if response.status != 200:
        # If the participant does not support status requests, repeat the callback instead.
        needs_callback = 400 <= response.status < 500
        return CallbackResult(
            IN_PROGRESS_STATUS[outcome], needs_callback=needs_callback, is_conclusive=False
        )
    reported = parse_participant_status(response.body)
    if reported is SUCCESS_STATUS[outcome]:
        return CallbackResult(SUCCESS_STATUS[outcome])
    if reported in _ALL_FAILED or (
        reported is ParticipantStatus.COMPENSATED and outcome is LRAOutcome.CLOSE
    ):
        return CallbackResult(FAILURE_STATUS[outcome])
    is_in_progress = reported in IN_PROGRESS_STATUS.values()
    return CallbackResult(IN_PROGRESS_STATUS[outcome], needs_callback=not is_in_progress)


# State transitions

MAX_BACKOFF = 30.0
"""The longest delay in seconds before a failed callback is retried."""
MAX_PARTICIPANTS = 1000
"""Per action, including nested actions and participants that have left."""
MAX_NESTING = 10
"""Levels below a top-level action. An id contains those of all its ancestors."""
SKIPPED = "skipped: "
"""Prefix of the `why` of a participant that an operator has skipped."""
MARKED = "marked as succeeded: "
"""Prefix of the `why` of a participant that an operator has marked as succeeded."""


class LRARequestError(Exception):
    """A rejected LRA request. `status` is the HTTP status that the protocol specifies."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def begin_nested(lra: LongRunningAction, nested: str) -> list[LRAEvent]:
    """Register a nested LRA as a participant of this one. Idempotent."""
    if lra.numbers.get(LRAParticipantState(nested=nested).key):
        return []
    _ensure_active(lra)
    _check_capacity(lra)
    if lra.id.count("ParentLRA") >= MAX_NESTING:
        raise LRARequestError(
            409, f"actions may be nested {MAX_NESTING} levels deep: join the parent action instead"
        )
    return [ParticipantJoined(nested=nested)]


def join(lra: LongRunningAction, links: Links, data: str, due_ms: int) -> list[LRAEvent]:
    """Enlist a participant. Joining again updates its links and data."""
    number = find_participant(lra, links)
    if number is None:
        is_listener = bool(links.after and not links.compensate)
        if not (is_listener and lra.is_ending):
            _ensure_active(lra)
        _check_capacity(lra)
        return [ParticipantJoined(links, data), *_tighten_deadline(lra, due_ms)]
    can_still_cancel = lra.outcome is LRAOutcome.CLOSE and not lra.is_settled
    if not can_still_cancel:
        _ensure_active(lra)
    return [
        *move(lra, number, links),
        *_update_data(lra, number, data),
        *_tighten_deadline(lra, due_ms),
    ]


def find_participant(lra: LongRunningAction, links: Links) -> int | None:
    """Return the number of the participant with this `compensate` or `after` link, if any."""
    return min(lra.numbers.get(LRAParticipantState(links).key, ()), default=None)


def leave(lra: LongRunningAction, number: int | None) -> list[LRAEvent]:
    """Remove a participant, so that it receives no callbacks."""
    _ensure_active(lra)
    if number is None or not 0 <= number < len(lra.participants):
        raise LRARequestError(400, f"no such participant has joined {lra.id}")
    return [] if lra.participants[number].has_left else [ParticipantLeft(number)]


def move(lra: LongRunningAction, number: int, links: Links) -> list[LRAEvent]:
    """Change a participant's callback URLs. Also allowed while the LRA is ending."""
    return [] if lra.participants[number].links == links else [ParticipantMoved(number, links)]


def renew(lra: LongRunningAction, due_ms: int) -> list[LRAEvent]:
    """Extend the deadline, or remove it if `due_ms` is 0. An earlier deadline is ignored."""
    _ensure_active(lra)
    is_later = due_ms == 0 or due_ms > lra.due_ms
    return [DeadlineSet(due_ms)] if is_later and due_ms != lra.due_ms else []


def end(
    lra: LongRunningAction, outcome: LRAOutcome, *, settled: bool = False, cause: str = ""
) -> list[LRAEvent]:
    """Request close or cancel. `settled` means that the parent has the same final outcome.

    The first request wins, except that a closed nested LRA can still be cancelled.
    """
    if lra.outcome is None:
        return [OutcomeRequested(outcome, settled, cause)]
    if lra.is_settled:
        return []
    if outcome is LRAOutcome.CANCEL or settled:
        return [OutcomeRequested(outcome, settled, cause)]
    return []


def set_data(lra: LongRunningAction, links: Links, data: str) -> list[LRAEvent]:
    """Store the participant data that was sent with a close or cancel request."""
    number = find_participant(lra, links)
    return [] if number is None else _update_data(lra, number, data)


def _update_data(lra: LongRunningAction, number: int, data: str) -> list[LRAEvent]:
    return (
        [ParticipantDataChanged(number, data)]
        if data and data != lra.participants[number].data
        else []
    )


def acknowledge(lra: LongRunningAction, by: str) -> list[LRAEvent]:
    """Acknowledge a failed LRA, so that it can finish."""
    if lra.acknowledged_by:
        return []
    if not lra.has_failed:
        raise LRARequestError(412, lra.status)
    return [FailureAcknowledged(by)]


def skip(lra: LongRunningAction, number: int, by: str, reason: str) -> list[LRAEvent]:
    """Stop calling a participant; unless it had finished, it counts as failed.

    If that leaves only skipped failures, the operator has seen them all and the action ends.
    """
    participant = lra.participants[number]
    if lra.outcome is None or lra.next_callback(number) is None:
        raise LRARequestError(412, f"is not waiting for participant {number}")
    if participant.nested:
        nested = participant.name.rpartition("/")[2]
        raise LRARequestError(
            412, f"is waiting for the nested action {nested}: skip its participant"
        )
    status = (
        participant.status if participant.has_ended(lra.outcome) else FAILURE_STATUS[lra.outcome]
    )
    events: list[LRAEvent] = [
        ParticipantResponded(number, status, f"{SKIPPED}{by}: {reason}"),
        ForgetDelivered(number),
        AfterDelivered(number),
    ]
    updated = lra.apply(events)
    if updated.has_failed and all(
        other.why.startswith(SKIPPED) for other in updated.participants if other.has_failed
    ):
        events.append(FailureAcknowledged(by))
    return events


def _check_capacity(lra: LongRunningAction) -> None:
    if len(lra.participants) >= MAX_PARTICIPANTS:
        raise LRARequestError(
            409,
            f"an action may have {MAX_PARTICIPANTS} participants: let one participant cover "
            "several items, or spread them over nested actions",
        )


def _tighten_deadline(lra: LongRunningAction, due_ms: int) -> list[LRAEvent]:
    """Apply a deadline if it is earlier than the current one."""
    is_earlier = due_ms and (lra.due_ms == 0 or due_ms < lra.due_ms)
    return [DeadlineSet(due_ms)] if is_earlier and lra.outcome is None else []


def _ensure_active(lra: LongRunningAction) -> None:
    if lra.status is not ActionStatus.ACTIVE:
        raise LRARequestError(412, f"{lra.id} is not active any more: {lra.status}")
