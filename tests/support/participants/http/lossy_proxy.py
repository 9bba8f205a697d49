"""A loopback reverse proxy that strips headers, returns its own errors and drops responses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx

from tests.support.participants.http.services import WAIT_TIMEOUT, serving


class LossyProxy:
    """Forwards requests to `service`, stripping the headers in `dropped` in both directions."""

    def __init__(self, service: str) -> None:
        self.dropped: set[str] = set()
        self.answers_itself: int | None = None
        """If set, calls get this status and never reach the service."""
        self.loses_answers = False
        self.bodies_to_lose = 0
        """The number of next calls whose responses end after the headers."""
        self.refuses_orders = False
        """If true, phase-two requests get a 503 and never reach the service."""
        self.passed: list[str] = []
        self._client = httpx.AsyncClient(base_url=service, timeout=WAIT_TIMEOUT, trust_env=False)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        body, more = b"", True
        while more:
            message = await receive()
            body, more = body + message.get("body", b""), message.get("more_body", False)
        is_call = not scope["path"].startswith("/.")
        if is_call and self.answers_itself is not None:
            await self._respond(send, self.answers_itself, [], b"no service here")
            return
        if not is_call and self.refuses_orders:
            await self._respond(send, 503, [], b"no service here")
            return
        url = httpx.URL(path=scope["path"], query=scope["query_string"])
        headers = self._kept(scope["headers"])
        self.passed.append(scope["path"])
        response = await self._client.request(scope["method"], url, headers=headers, content=body)
        if is_call and self.loses_answers:
            raise ConnectionError("the server closes the connection")
        status, headers = response.status_code, self._kept(response.headers.raw)
        if is_call and self.bodies_to_lose:
            self.bodies_to_lose -= 1
            await send({"type": "http.response.start", "status": status, "headers": headers})
            raise ConnectionError("the server closes the connection")
        await self._respond(send, status, headers, response.content)

    def _kept(self, headers: Any) -> list[tuple[bytes, bytes]]:
        return [header for header in headers if header[0].decode().lower() not in self.dropped]

    async def _respond(self, send: Any, status: int, headers: Any, body: bytes) -> None:
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})


@asynccontextmanager
async def lossy_proxy(service: str, *headers: str) -> AsyncIterator[tuple[LossyProxy, str]]:
    """Yield the proxy and its URL."""
    proxy = LossyProxy(service)
    proxy.dropped = {header.lower() for header in headers}
    async with proxy._client, serving(proxy) as url:
        yield proxy, url
