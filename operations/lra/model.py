"""The journal events of a long running action (LRA), and the state derived from them.

Events change state only in `LongRunningAction.apply`. This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum

import msgspec

from syncpoint.coordinator.model import MemberId
from syncpoint.participants.lra.protocol import (
    ActionStatus,
    Links,
    ParticipantStatus,
    encode_query,
    without_query,
)


class LRAOutcome(StrEnum):
    """The outcome requested for an LRA."""

    CLOSE = "close"
    CANCEL = "cancel"


class CallbackType(StrEnum):
    """The callback to send to a participant next."""

    COMPLETE = "complete"
    COMPENSATE = "compensate"
    FORGET = "forget"
    AFTER = "after"


# Journal events. Later versions may append fields to each.


class LRAStarted(msgspec.Struct, frozen=True, array_like=True, tag="began"):
    """The first event. `id` and `parent` are URLs; `due_ms` is 0 if there is no time limit."""

    id: str
    client: str = ""
    parent: str = ""
    due_ms: int = 0


class ParticipantJoined(msgspec.Struct, frozen=True, array_like=True, tag="joined"):
    """A participant has joined; participants are numbered from 0 in join order.

    `nested` is set to its id if the participant is a nested LRA.
    """

    links: Links = Links()
    data: str = ""
    nested: str = ""


class ParticipantLeft(msgspec.Struct, frozen=True, array_like=True, tag="left"):
    """A participant has left and receives no more callbacks."""

    number: int


class ParticipantMoved(msgspec.Struct, frozen=True, array_like=True, tag="moved"):
    """A participant has changed its callback URLs."""

    number: int
    links: Links


class ParticipantDataChanged(msgspec.Struct, frozen=True, array_like=True, tag="noted"):
    """A participant has replaced the data that every callback passes back to it."""

    number: int
    data: str


class DeadlineSet(msgspec.Struct, frozen=True, array_like=True, tag="limited"):
    """The LRA's deadline has changed; 0 removes it."""

    due_ms: int


class OutcomeRequested(msgspec.Struct, frozen=True, array_like=True, tag="told"):
    """Close or cancel was requested.

    `settled` means that the parent has the same final outcome. `cause` is for display.
    """

    outcome: LRAOutcome
    settled: bool = False
    cause: str = ""


class OwnerAssigned(msgspec.Struct, frozen=True, array_like=True, tag="driven"):
    """`member` sends the callbacks from now on, and any previous owner must stop."""

    member: MemberId


class ParticipantResponded(msgspec.Struct, frozen=True, array_like=True, tag="answered"):
    """A participant's last known status. `why` describes the last inconclusive response.

    `status_url` is where to poll it, if it gave no status link when it joined. `attempts` is
    the number of consecutive failures that the writer has seen, if it counted them.
    """

    number: int
    status: ParticipantStatus
    why: str = ""
    status_url: str = ""
    attempts: int = 0


class ForgetDelivered(msgspec.Struct, frozen=True, array_like=True, tag="forgotten"):
    """A participant has confirmed the `forget` callback."""

    number: int


class AfterDelivered(msgspec.Struct, frozen=True, array_like=True, tag="notified"):
    """A participant has confirmed the `after` callback, which reports the final status."""

    number: int


class FailureAcknowledged(msgspec.Struct, frozen=True, array_like=True, tag="acknowledged"):
    """An operator has acknowledged the LRA's failure, which finishes it."""

    by: str


LRAEvent = (
    LRAStarted
    | ParticipantJoined
    | ParticipantLeft
    | ParticipantMoved
    | ParticipantDataChanged
    | DeadlineSet
    | OutcomeRequested
    | OwnerAssigned
    | ParticipantResponded
    | ForgetDelivered
    | AfterDelivered
    | FailureAcknowledged
)

_FAILED = (ParticipantStatus.FAILED_TO_COMPLETE, ParticipantStatus.FAILED_TO_COMPENSATE)


class LRAParticipantState(msgspec.Struct, frozen=True):
    """The state of one participant. A nested LRA is a participant of its parent."""

    links: Links = Links()
    data: str = ""
    nested: str = ""
    status: ParticipantStatus = ParticipantStatus.ACTIVE
    why: str = ""
    has_left: bool = False
    is_forgotten: bool = False
    is_notified: bool = False

    @property
    def url(self) -> str:
        """The URL that identifies the participant within its action."""
        return self.nested or self.links.compensate or self.links.after

    @property
    def name(self) -> str:
        """The URL without its query string, safe for log records and readers."""
        return without_query(self.url)

    @property
    def key(self) -> tuple[str, str]:
        """Identity for repeated joins: the kind of participant, and its normalized URL."""
        if self.nested:
            kind = "nested"
        elif self.links.compensate:
            kind = "compensate"
        else:
            kind = "after"
        return kind, encode_query(self.url)

    @property
    def has_failed(self) -> bool:
        return self.status in _FAILED

    @property
    def must_forget_failure(self) -> bool:
        """Whether it failed and still has to be sent `forget`."""
        is_due = self.has_failed and not self.nested and not self.is_forgotten
        return is_due and bool(self.links.forget)

    @property
    def must_forget_completion(self) -> bool:
        """Whether it has to be sent `forget` once a provisional close becomes final."""
        is_due = self.status is ParticipantStatus.COMPLETED and not self.is_forgotten
        return is_due and bool(self.links.forget or self.nested)

    @property
    def must_be_notified(self) -> bool:
        """Whether it has to be sent `after` once the action has ended."""
        return bool(self.links.after) and not self.is_notified

    def has_ended(self, outcome: LRAOutcome) -> bool:
        """Return whether the participant needs no further call to reach `outcome`."""
        if self.has_left or self.has_failed:
            return True
        if outcome is LRAOutcome.CLOSE:
            ended = (ParticipantStatus.COMPLETED, ParticipantStatus.COMPENSATED)
            return self.status in ended or not (self.nested or self.links.complete)
        is_compensated = self.status is ParticipantStatus.COMPENSATED
        return is_compensated or not (self.nested or self.links.compensate)


class ParticipantCounts(msgspec.Struct, frozen=True):
    """Numbers of participants by state, so that an action's status takes constant time."""

    not_closed: int = 0
    not_cancelled: int = 0
    failed: int = 0
    failures_to_forget: int = 0
    completions_to_forget: int = 0
    to_notify: int = 0

    def add(self, participant: LRAParticipantState, sign: int = 1) -> ParticipantCounts:
        """Return the counts with a participant added, or removed if `sign` is -1."""
        if participant.has_left:
            return self
        return ParticipantCounts(
            self.not_closed + sign * (not participant.has_ended(LRAOutcome.CLOSE)),
            self.not_cancelled + sign * (not participant.has_ended(LRAOutcome.CANCEL)),
            self.failed + sign * participant.has_failed,
            self.failures_to_forget + sign * participant.must_forget_failure,
            self.completions_to_forget + sign * participant.must_forget_completion,
            self.to_notify + sign * participant.must_be_notified,
        )


class LongRunningAction(msgspec.Struct, frozen=True):
    """The state of an LRA. `outcome` is the one that was requested, or None while it is active.

    A closed nested LRA can still be cancelled until its parent ends. It is *settled* once its
    outcome is final. `was_provisional` means that it was closed before being settled. `cause` is
    why the outcome was requested, if known.
    """

    id: str = ""
    client: str = ""
    parent: str = ""
    due_ms: int = 0
    outcome: LRAOutcome | None = None
    is_settled: bool = False
    was_provisional: bool = False
    cause: str = ""
    owner: MemberId = MemberId("")
    acknowledged_by: str = ""
    participants: tuple[LRAParticipantState, ...] = ()
    counts: ParticipantCounts = ParticipantCounts()
    numbers: Mapping[tuple[str, str], tuple[int, ...]] = {}
    """The numbers of the participants that have not left, by `LRAParticipantState.key`."""

    def apply(self, events: Iterable[LRAEvent]) -> LongRunningAction:
        """Return the state that results from applying `events`."""
        state = self
        for event in events:
            state = state._apply_event(event)
        return state

    def _apply_event(self, event: LRAEvent) -> LongRunningAction:
        match event:
            case LRAStarted(id, client, parent, due_ms):
                return self._replace(id=id, client=client, parent=parent, due_ms=due_ms)
            case ParticipantJoined(links, data, nested):
                joined = LRAParticipantState(links, data, nested)
                return self._replace(
                    participants=(*self.participants, joined),
                    counts=self.counts.add(joined),
                    numbers=self._reindex(len(self.participants), None, joined),
                )
            case DeadlineSet(due_ms):
                return self._replace(due_ms=due_ms)
            case OutcomeRequested():
                return self._apply_outcome(event)
            case OwnerAssigned(member):
                return self._replace(owner=member)
            case FailureAcknowledged(by):
                return self._replace(acknowledged_by=by) if self.has_failed else self
        return self._apply_participant_event(event)

    def _apply_participant_event(
        self,
        event: ParticipantLeft
        | ParticipantMoved
        | ParticipantDataChanged
        | ParticipantResponded
        | ForgetDelivered
        | AfterDelivered,
    ) -> LongRunningAction:
        changed: dict[str, object]
        match event:
            case ParticipantLeft():
                changed = {"has_left": True}
            case ParticipantMoved(_, links):
                changed = {"links": links}
            case ParticipantDataChanged(_, data):
                changed = {"data": data}
            case ParticipantResponded(number, status, error, status_url):
                changed = {"status": status, "why": error}
                if status_url:
                    links = self.participants[number].links
                    changed["links"] = msgspec.structs.replace(links, status=status_url)
            case ForgetDelivered():
                changed = {"is_forgotten": True}
            case AfterDelivered():
                changed = {"is_notified": True}
        participants = list(self.participants)
        numbers = self.numbers
        old = participants[event.number]
        new = participants[event.number] = msgspec.structs.replace(old, **changed)
        if isinstance(event, ParticipantLeft | ParticipantMoved):
            numbers = self._reindex(event.number, old, new)
        counts = self.counts.add(old, -1).add(new)
        return self._replace(participants=tuple(participants), counts=counts, numbers=numbers)

    def _reindex(
        self, number: int, old: LRAParticipantState | None, new: LRAParticipantState
    ) -> Mapping[tuple[str, str], tuple[int, ...]]:
        numbers = dict(self.numbers)
        if old is not None:
            numbers[old.key] = tuple(n for n in numbers.get(old.key, ()) if n != number)
        if not new.has_left:
            numbers[new.key] = (*numbers.get(new.key, ()), number)
        return numbers

    def _apply_outcome(self, request: OutcomeRequested) -> LongRunningAction:
        if self.is_settled:
            return self
        is_settled = request.settled or request.outcome is LRAOutcome.CANCEL or not self.parent
        return self._replace(
            outcome=request.outcome,
            cause=request.cause or self.cause,
            is_settled=is_settled,
            was_provisional=self.was_provisional or not is_settled,
        )

    def _replace(self, **changed: object) -> LongRunningAction:
        return msgspec.structs.replace(self, **changed)

    @property
    def status(self) -> ActionStatus:
        if self.outcome is None:
            return ActionStatus.ACTIVE
        pending = (
            self.counts.not_closed
            if self.outcome is LRAOutcome.CLOSE
            else self.counts.not_cancelled
        )
        return _STATUSES[self.outcome][0 if pending else 1 + bool(self.counts.failed)]

    @property
    def is_ending(self) -> bool:
        """True if an outcome was requested and some participant has not reached it."""
        return self.status in (ActionStatus.CLOSING, ActionStatus.CANCELLING)

    @property
    def has_failed(self) -> bool:
        return self.status in (ActionStatus.FAILED_TO_CLOSE, ActionStatus.FAILED_TO_CANCEL)

    @property
    def is_finished(self) -> bool:
        """True if nothing more will happen. A failed LRA must be acknowledged first."""
        has_ended = self.is_settled and not self.is_ending and not self.has_pending_callbacks
        return has_ended and (not self.has_failed or bool(self.acknowledged_by))

    @property
    def has_pending_callbacks(self) -> bool:
        """True if some participant still has to be called."""
        if self.outcome is None:
            return False
        if self.is_ending or self.counts.failures_to_forget:
            return True
        must_forget = self.was_provisional and self.counts.completions_to_forget
        return self.is_settled and bool(must_forget or self.counts.to_notify)

    def next_callback(self, number: int) -> CallbackType | None:
        """Return the callback that is due for a participant, if any."""
        participant = self.participants[number]
        if self.outcome is None or participant.has_left:
            return None
        if not participant.has_ended(self.outcome):
            return (
                CallbackType.COMPLETE
                if self.outcome is LRAOutcome.CLOSE
                else CallbackType.COMPENSATE
            )
        if participant.must_forget_failure:
            return CallbackType.FORGET
        if not self.is_settled or self.is_ending:
            return None
        if self.was_provisional and participant.must_forget_completion:
            return CallbackType.FORGET
        return CallbackType.AFTER if participant.must_be_notified else None


_STATUSES = {
    LRAOutcome.CLOSE: (ActionStatus.CLOSING, ActionStatus.CLOSED, ActionStatus.FAILED_TO_CLOSE),
    LRAOutcome.CANCEL: (
        ActionStatus.CANCELLING,
        ActionStatus.CANCELLED,
        ActionStatus.FAILED_TO_CANCEL,
    ),
}
"""For each outcome, the status while in progress, after success and after a failure."""
