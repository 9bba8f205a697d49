"""Classification of participants' responses to callbacks and status requests."""

from __future__ import annotations

import msgspec

from syncpoint.participants.lra.protocol import ParticipantStatus, parse_participant_status

from .model import LRAOutcome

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
