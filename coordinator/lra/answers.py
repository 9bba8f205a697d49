"""Classification of participants' responses to callbacks and status requests."""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.lra.model import Way
from syncpoint.participants.lra.wire import ParticipantStatus, read_status

ENDED = {
    Way.CLOSE: ParticipantStatus.COMPLETED,
    Way.CANCEL: ParticipantStatus.COMPENSATED,
}
ENDING = {
    Way.CLOSE: ParticipantStatus.COMPLETING,
    Way.CANCEL: ParticipantStatus.COMPENSATING,
}
FAILED = {
    Way.CLOSE: ParticipantStatus.FAILED_TO_COMPLETE,
    Way.CANCEL: ParticipantStatus.FAILED_TO_COMPENSATE,
}
_ALL_FAILED = tuple(FAILED.values())


class Answer(msgspec.Struct, frozen=True):
    """A participant's HTTP response. `status` is 0 if there was none, and `error` says why."""

    status: int
    body: str = ""
    location: str = ""
    why: str = ""

    @property
    def told(self) -> str:
        """A description of the response for logs and operators."""
        return self.why or f"answered {self.status}"


class Known(msgspec.Struct, frozen=True):
    """A participant's status, as inferred from a response.

    `needs_callback` means that the callback must be sent, possibly again. `is_conclusive` is False
    if the response did not reveal the status, so that the request is retried.
    """

    status: ParticipantStatus
    calls: bool = False
    is_clear: bool = True


def read_callback(outcome: Way, response: Answer) -> Known:
    """Interpret the response to `complete` or `compensate`.

    A failure is permanent if a 409 names any status, or a 2xx names a failed one, as Narayana's
    participant library does when a callback throws. Any other error may be transient.
    """
    reported = read_status(response.body)
    if 200 <= response.status < 300:
        if reported in _ALL_FAILED:
            return Known(FAILED[outcome])
        if response.status == 202 or reported in ENDING.values():
            return Known(ENDING[outcome], is_clear=not response.why)
        return Known(ENDED[outcome])
    if response.status == 410:
        return Known(ENDED[outcome])
    if response.status == 409 and reported is not None:
        return Known(FAILED[outcome])
    return Known(ENDING[outcome], is_clear=False)


def read_state(outcome: Way, response: Answer) -> Known:
    """Interpret the response to a status request."""
    if response.status == 410:
        return Known(ENDED[outcome])
    if response.status in (202, 409) and read_status(response.body) in _ALL_FAILED:
        return Known(FAILED[outcome])
    if response.status == 202:
        return Known(ENDING[outcome])
    if response.status != 200:
        # If the participant does not support status requests, repeat the callback instead.
        needs_callback = 400 <= response.status < 500
        return Known(ENDING[outcome], calls=needs_callback, is_clear=False)
    reported = read_status(response.body)
    if reported is ENDED[outcome]:
        return Known(ENDED[outcome])
    if reported in _ALL_FAILED or (
        reported is ParticipantStatus.COMPENSATED and outcome is Way.CLOSE
    ):
        return Known(FAILED[outcome])
    is_in_progress = reported in ENDING.values()
    return Known(ENDING[outcome], calls=not is_in_progress)
