"""HTTP callbacks to LRA participants."""

from __future__ import annotations

import asyncio
import ssl
from collections import defaultdict

import httpx

from syncpoint.coordinator.lra.addresses import LINK_BYTES_MAX, Allowed
from syncpoint.coordinator.lra.answers import Answer
from syncpoint.coordinator.lra.model import LongRunningAction, Task
from syncpoint.participants.lra import wire

CONNECT_SECONDS_MAX = 5.0
ANSWER_SECONDS_MAX = 30.0
KEEP_SECONDS = 1.0
CALLS_MAX = 20
"""The limit is per host, so that one hung service does not block the others."""
BODY_BYTES_MAX = 4096
"""A response is a single status word; anything beyond this size is not read."""

STATUS = "status"
_METHODS = {
    Task.COMPLETE: "PUT",
    Task.COMPENSATE: "PUT",
    Task.AFTER: "PUT",
    Task.FORGET: "DELETE",
    STATUS: "GET",
}


def recovery_url(lra: LongRunningAction, number: int) -> str:
    """Return the URL that identifies a participant, and at which it can change its links."""
    base, _, run = lra.id.partition("?")[0].rpartition("/")
    return f"{base}/recovery/{run}/{number}"


class Caller:
    """HTTP client for callbacks to allowed URLs. It does not follow redirects."""

    def __init__(self, allowlist: Allowed, tls: ssl.SSLContext) -> None:
        self._allowed = allowlist
        self._client = httpx.AsyncClient(
            timeout=httpx.Timeout(ANSWER_SECONDS_MAX, connect=CONNECT_SECONDS_MAX),
            limits=httpx.Limits(max_connections=None, keepalive_expiry=KEEP_SECONDS),
            trust_env=False,
            verify=tls,
        )
        self._rooms: defaultdict[bytes, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(CALLS_MAX)
        )

    async def close(self) -> None:
        await self._client.aclose()

    async def ask(self, lra: LongRunningAction, number: int, callback: str) -> Answer:
        """Send a callback or a status request. Failures are returned as responses, not raised."""
        participant = lra.participants[number]
        url = getattr(participant.links, callback)
        if reason := self._allowed.why_not(url):
            return Answer(403, why=reason)  # as a 4xx, a forbidden status link repeats the callback
        id_header = wire.ENDED if callback == Task.AFTER else wire.CONTEXT
        headers = (
            (id_header, lra.id),
            (wire.RECOVERY, recovery_url(lra, number)),
            (wire.DATA, participant.data),
            (wire.PARENT, lra.parent),
            ("Content-Type", "text/plain" if _METHODS[callback] == "PUT" else ""),
        )
        try:
            request = httpx.Request(
                _METHODS[callback],
                url,
                headers=[(key.encode(), text.encode("latin-1")) for key, text in headers if text],
                content=str(lra.status).encode() if callback == Task.AFTER else None,
                extensions={"timeout": self._client.timeout.as_dict()},
            )
            async with self._rooms[request.url.netloc], asyncio.timeout(ANSWER_SECONDS_MAX):
                return await self._send(request)
        except TimeoutError:
            return Answer(0, why=f"no complete response within {ANSWER_SECONDS_MAX:g} s")
        except (httpx.HTTPError, httpx.InvalidURL, UnicodeError) as error:
            return Answer(0, why=f"no response: {type(error).__name__} {error}".strip())

    async def _send(self, request: httpx.Request) -> Answer:
        response = await self._client.send(request, stream=True)
        try:
            body = b""
            async for part in response.aiter_raw():
                body += part
                if len(body) > BODY_BYTES_MAX:
                    break
        finally:
            await response.aclose()
        text = body[:BODY_BYTES_MAX].decode("utf-8", "replace")
        location = response.headers.get("location", "")
        if response.status_code != 202 or not location:
            return Answer(response.status_code, text)
        location = wire.encode_query(str(request.url.join(location)))
        is_long = len(location) > LINK_BYTES_MAX
        if reason := "it is too long" if is_long else self._allowed.why_not(location):
            return Answer(202, text, why=f"answered 202 with a Location that is ignored: {reason}")
        return Answer(202, text, location)
