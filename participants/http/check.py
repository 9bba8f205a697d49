"""`syncpoint check` for called services. It changes nothing in them."""

from __future__ import annotations

import httpx
from uuid_utils import uuid7

from syncpoint.coordinator.model import LogId, TransactionId
from syncpoint.coordinator.participant import Finding, Level

from .messages import (
    CALL_HEADER,
    PROBE,
    REFUSED_HEADER,
    VOTES_HEADER,
    InvalidMessage,
    MessageSigner,
    SecondPhaseRequest,
    SecondPhaseResponse,
)
from .remote_service import second_phase_url

_FORWARD_HEADERS_HINT = "forward all headers that begin with Syncpoint-, in both directions"


async def check_service(
    base: httpx.URL, client: httpx.AsyncClient, signer: MessageSigner, log: LogId | None
) -> Finding:
    """Probe a service with an empty second-phase request, which only this cluster accepts."""
    request = SecondPhaseRequest(log or LogId("0" * 16), TransactionId(str(uuid7())))
    try:
        response = await client.post(
            second_phase_url(base), content=signer.sign(request), headers={CALL_HEADER: PROBE}
        )
    except httpx.HTTPError as error:
        reason = str(error) or type(error).__name__
        return Finding(
            str(base), Level.NOTE, f"does not answer: {reason}", "start it before its callers"
        )
    rejection = response.headers.get(REFUSED_HEADER)
    if rejection and log is None and response.status_code == httpx.codes.CONFLICT:
        return Finding(str(base), Level.OK, "it answers; there is no log yet to compare")
    if rejection:
        fix = "give all services the same secret and the same log"
        return Finding(str(base), Level.MUST_CHANGE, f"it would refuse a call: {rejection}", fix)
    try:
        result = signer.verify(response.text, SecondPhaseResponse)
    except InvalidMessage:
        message = f"it responds with {response.status_code}, but not with a Syncpoint message"
        fix = "install TransactionMiddleware there, and let POST to /.syncpoint through"
        return Finding(str(base), Level.MUST_CHANGE, message, fix)
    return _check_header_forwarding(str(base), result, VOTES_HEADER in response.headers)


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
