"""`syncpoint check` for called services. It changes nothing in them."""

from __future__ import annotations

from uuid_utils import uuid7

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import LogId, TransactionId
from syncpoint.coordinator.participant import Finding, Level

from .messages import (
    CALL_HEADER,
    REFUSED_HEADER,
    VOTES_HEADER,
    InvalidMessage,
    MessageSigner,
    SecondPhaseRequest,
    SecondPhaseResponse,
)
from .remote_service import Address, Sender

_FORWARD_HEADERS_HINT = "forward all headers that begin with Syncpoint-, in both directions"


async def check_service(
    base: Address, sender: Sender, signer: MessageSigner, log: LogId | None
) -> Finding:
    """Probe a service with an empty second-phase request, which only this cluster accepts."""
    request = SecondPhaseRequest(log or LogId("0" * 16), TransactionId(str(uuid7())))
    try:
        status, headers, text = await sender.post(base, signer.sign(request))
    except TransactionError as error:
        reason = str(error.__cause__) or type(error.__cause__).__name__
        return Finding(
            str(base), Level.NOTE, f"does not answer: {reason}", "start it before its callers"
        )
    rejection = headers.get(REFUSED_HEADER)
    if rejection and log is None and status == 409:
        return Finding(str(base), Level.OK, "it answers; there is no log yet to compare")
    if rejection:
        fix = "give all services the same secret and the same log"
        return Finding(str(base), Level.MUST_CHANGE, f"it would refuse a call: {rejection}", fix)
    try:
        result = signer.verify(text, SecondPhaseResponse)
    except InvalidMessage:
        message = f"it responds with {status}, but not with a Syncpoint message"
        fix = "install TransactionMiddleware there, and let POST to /.syncpoint through"
        return Finding(str(base), Level.MUST_CHANGE, message, fix)
    return _check_header_forwarding(str(base), result, VOTES_HEADER in headers)


def _check_header_forwarding(base: str, result: SecondPhaseResponse, has_votes: bool) -> Finding:
    """Check that the transaction header and the votes header both got through."""
    summary = "it answers, and has the same secret and the same log"
    if result.carried is None:
        message = f"{summary}, but cannot tell whether a proxy drops the header {CALL_HEADER}"
        return Finding(base, Level.NOTE, message, "upgrade Syncpoint there, and check again")
    if not result.carried:
        message = (
            f"a proxy drops the header {CALL_HEADER}: the service would commit outside the "
            "transaction"
        )
        return Finding(base, Level.MUST_CHANGE, message, _FORWARD_HEADERS_HINT)
    if not has_votes:
        message = (
            f"a proxy drops the header {VOTES_HEADER} of its responses: every call would abort"
        )
        return Finding(base, Level.MUST_CHANGE, message, _FORWARD_HEADERS_HINT)
    return Finding(base, Level.OK, summary)
