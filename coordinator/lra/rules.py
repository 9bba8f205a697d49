"""Pure state transitions of an LRA: each function validates a request and returns its events.

The input is the state of the whole journal, and the events must be appended as the very next entry.
If another entry gets there first, call the function again with the new state.
"""

from __future__ import annotations

from syncpoint.coordinator.lra.answers import FAILED
from syncpoint.coordinator.lra.model import (
    Acknowledged,
    Answered,
    Event,
    Forgotten,
    Joined,
    Left,
    Limited,
    LongRunningAction,
    Moved,
    Noted,
    Notified,
    Participant,
    Told,
    Way,
)
from syncpoint.participants.lra.wire import ActionStatus, Links

PARTICIPANTS_MAX = 1000
"""Per action, including nested actions and participants that have left."""
NESTING_MAX = 10
"""Levels below a top-level action. An id contains those of all its ancestors."""
SKIPPED = "skipped: "
"""Prefix of the `why` of a participant that an operator has skipped."""


class Refused(Exception):
    """A rejected LRA request. `status` is the HTTP status that the protocol specifies."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def begin_nested(lra: LongRunningAction, nested: str) -> list[Event]:
    """Register a nested LRA as a participant of this one. Idempotent."""
    if lra.numbers.get(Participant(nested=nested).key):
        return []
    _refuse_unless_active(lra)
    _refuse_if_full(lra)
    if lra.id.count("ParentLRA") >= NESTING_MAX:
        raise Refused(
            409, f"actions may be nested {NESTING_MAX} levels deep: join the parent action instead"
        )
    return [Joined(nested=nested)]


def join(lra: LongRunningAction, links: Links, data: str, due_ms: int) -> list[Event]:
    """Enlist a participant. Joining again updates its links and data."""
    number = number_of(lra, links)
    if number is None:
        is_listener = bool(links.after and not links.compensate)
        if not (is_listener and lra.is_ending):
            _refuse_unless_active(lra)
        _refuse_if_full(lra)
        return [Joined(links, data), *_limit(lra, due_ms)]
    can_still_cancel = lra.way is Way.CLOSE and not lra.is_settled
    if not can_still_cancel:
        _refuse_unless_active(lra)
    return [*move(lra, number, links), *_note(lra, number, data), *_limit(lra, due_ms)]


def number_of(lra: LongRunningAction, links: Links) -> int | None:
    """Return the number of the participant with this `compensate` or `after` link, if any."""
    return min(lra.numbers.get(Participant(links).key, ()), default=None)


def leave(lra: LongRunningAction, number: int | None) -> list[Event]:
    """Remove a participant, so that it receives no callbacks."""
    _refuse_unless_active(lra)
    if number is None or not 0 <= number < len(lra.participants):
        raise Refused(400, f"no such participant has joined {lra.id}")
    return [] if lra.participants[number].has_left else [Left(number)]


def move(lra: LongRunningAction, number: int, links: Links) -> list[Event]:
    """Change a participant's callback URLs. Also allowed while the LRA is ending."""
    return [] if lra.participants[number].links == links else [Moved(number, links)]


def renew(lra: LongRunningAction, due_ms: int) -> list[Event]:
    """Extend the deadline, or remove it if `due_ms` is 0. An earlier deadline is ignored."""
    _refuse_unless_active(lra)
    is_later = due_ms == 0 or due_ms > lra.due_ms
    return [Limited(due_ms)] if is_later and due_ms != lra.due_ms else []


def end(
    lra: LongRunningAction, outcome: Way, *, settled: bool = False, cause: str = ""
) -> list[Event]:
    """Request close or cancel. `settled` means that the parent has the same final outcome.

    The first request wins, except that a closed nested LRA can still be cancelled.
    """
    if lra.way is None:
        return [Told(outcome, settled, cause)]
    if lra.is_settled:
        return []
    if outcome is Way.CANCEL or settled:
        return [Told(outcome, settled, cause)]
    return []


def note(lra: LongRunningAction, links: Links, data: str) -> list[Event]:
    """Store the participant data that was sent with a close or cancel request."""
    number = number_of(lra, links)
    return [] if number is None else _note(lra, number, data)


def _note(lra: LongRunningAction, number: int, data: str) -> list[Event]:
    return [Noted(number, data)] if data and data != lra.participants[number].data else []


def acknowledge(lra: LongRunningAction, by: str) -> list[Event]:
    """Acknowledge a failed LRA, so that it can finish."""
    if lra.acknowledged_by:
        return []
    if not lra.has_failed:
        raise Refused(412, lra.status)
    return [Acknowledged(by)]


def skip(lra: LongRunningAction, number: int, by: str, reason: str) -> list[Event]:
    """Stop calling a participant; unless it had finished, it counts as failed.

    If that leaves only skipped failures, the operator has seen them all and the action ends.
    """
    participant = lra.participants[number]
    if lra.way is None or lra.task_of(number) is None:
        raise Refused(412, f"is not waiting for participant {number}")
    if participant.nested:
        nested = participant.name.rpartition("/")[2]
        raise Refused(412, f"is waiting for the nested action {nested}: skip its participant")
    status = participant.status if participant.has_ended(lra.way) else FAILED[lra.way]
    events: list[Event] = [
        Answered(number, status, f"{SKIPPED}{by}: {reason}"),
        Forgotten(number),
        Notified(number),
    ]
    updated = lra.after(events)
    if updated.has_failed and all(
        other.why.startswith(SKIPPED) for other in updated.participants if other.has_failed
    ):
        events.append(Acknowledged(by))
    return events


def _refuse_if_full(lra: LongRunningAction) -> None:
    if len(lra.participants) >= PARTICIPANTS_MAX:
        raise Refused(
            409,
            f"an action may have {PARTICIPANTS_MAX} participants: let one participant cover "
            "several items, or spread them over nested actions",
        )


def _limit(lra: LongRunningAction, due_ms: int) -> list[Event]:
    """Apply a deadline if it is earlier than the current one."""
    is_earlier = due_ms and (lra.due_ms == 0 or due_ms < lra.due_ms)
    return [Limited(due_ms)] if is_earlier and lra.way is None else []


def _refuse_unless_active(lra: LongRunningAction) -> None:
    if lra.status is not ActionStatus.ACTIVE:
        raise Refused(412, f"{lra.id} is not active any more: {lra.status}")
