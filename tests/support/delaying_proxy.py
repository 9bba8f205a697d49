"""A proxy that records requests, and delays one until the test releases it.

    async with DelayingProxy(port) as proxy:
        proxy.hold(b"PREPARE TRANSACTION")
        ...
        await proxy.held.wait()
        proxy.deliver.set()

As on a slow network, a delayed request is delivered even if the client has disconnected.
"""

from __future__ import annotations

import asyncio

from tests.support.proxy import Proxy, _Link, _read


class DelayingProxy(Proxy):
    """A loopback proxy for one local server port that can delay a request."""

    def __init__(self, server_port: int) -> None:
        super().__init__(server_port)
        self.requests: list[bytes] = []
        self.held = asyncio.Event()
        self.deliver = asyncio.Event()
        self.delivered = asyncio.Event()
        self._hold: bytes | None = None

    def hold(self, request: bytes) -> None:
        """Delay the next request that contains these bytes, and later ones on its connection."""
        self._hold = request

    def count(self, part: bytes) -> int:
        """Return the number of requests that contained `part`."""
        return sum(part in request for request in self.requests)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        link = _DelayingLink(self, reader, writer, task)
        self._links.add(link)
        try:
            await link.run(self._server_port)
        finally:
            self._links.discard(link)

    async def _let_pass(self, data: bytes) -> None:
        self.requests.append(data)
        if self._hold is not None and self._hold in data:
            self._hold = None
            self.held.set()
            await self.deliver.wait()
            self.delivered.set()


class _DelayingLink(_Link):
    async def _pass_requests(self) -> None:
        assert isinstance(self._proxy, DelayingProxy) and self._server is not None
        while data := await _read(self._client[0]):
            await self._proxy._let_pass(data)
            self._server[1].write(data)
