"""A TCP proxy that injects a network fault when a given request passes.

    async with Proxy(port) as proxy:
        proxy.on(b"PREPARE TRANSACTION", Fault.LOSE_ANSWER)

A rule fires once, on the connection that sent the matching request. `LOSE_REQUEST` closes the
connection without forwarding the request. `LOSE_ANSWER` forwards it and closes the connection when
the response (not just an HTTP/2 PING) arrives. `BLACK_HOLE` silently drops all further traffic in
both directions.

`hold` delays a request until the test sets `deliver`. As on a slow network, the request is then
delivered even if the client has disconnected.

`reply_to` forwards a request, but answers it with other bytes once the test sets `deliver`.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections import deque
from contextlib import suppress
from enum import Enum
from types import TracebackType
from typing import Any
from urllib.parse import urlsplit, urlunsplit

MAX_RECORDED_REQUESTS = 10_000


class Fault(Enum):
    LOSE_REQUEST = "lose request"
    LOSE_ANSWER = "lose answer"
    BLACK_HOLE = "black hole"


class Proxy:
    """A loopback proxy for one local server port."""

    def __init__(self, server_port: int) -> None:
        self.fired: list[Fault] = []
        self.requests: deque[bytes] = deque(maxlen=MAX_RECORDED_REQUESTS)
        self.held = asyncio.Event()
        self.deliver = asyncio.Event()
        self.delivered = asyncio.Event()
        self.black_hole_after_fault = False
        """If true, all traffic is dropped once a rule has fired."""
        self.max_response_bytes = math.inf
        """After this many bytes in a row from the server, a connection reads no more of them."""
        self.port = 0
        self._hold: bytes | None = None
        self._reply: tuple[bytes, bytes] | None = None
        self._server_port = server_port
        self._rules: list[tuple[bytes, Fault]] = []
        self._links: set[_Link] = set()
        self._black = False
        self._listener: asyncio.Server | None = None

    def on(self, request: bytes, fault: Fault) -> None:
        """Inject `fault` into the next request that contains these bytes."""
        self._rules.append((request, fault))

    def hold(self, request: bytes) -> None:
        """Delay the next request that contains these bytes, and later ones on its connection."""
        self._hold = request

    def reply_to(self, request: bytes, reply: bytes) -> None:
        """Replace the response to the next request that contains these bytes."""
        self._reply = request, reply

    def count(self, part: bytes) -> int:
        """Return the number of requests that contained `part`."""
        return sum(part in request for request in self.requests)

    def black_hole(self) -> None:
        """Drop all traffic from now on, on existing and new connections."""
        self._black = True

    def forget_links(self) -> None:
        """Silently drop all traffic on existing connections. New ones work normally."""
        for link in self._links:
            link._black = True

    def heal(self) -> None:
        """Clear all faults and close the existing connections."""
        self._black = False
        self._rules.clear()
        self.cut()

    def lead_to(self, server_port: int, *, cut: bool = True) -> None:
        """Forward to another server, and by default close the existing connections."""
        self._server_port = server_port
        if cut:
            self.cut()

    def cut(self) -> None:
        """Close all links now."""
        for link in list(self._links):
            link.close()

    def url(self, direct: str) -> str:
        """Return the URL of the same database through this proxy."""
        parts = urlsplit(direct)
        credentials = (parts.netloc.rpartition("@")[0] + "@") if "@" in parts.netloc else ""
        return urlunsplit(parts._replace(netloc=f"{credentials}127.0.0.1:{self.port}"))

    async def __aenter__(self) -> Proxy:
        self._listener = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port = self._listener.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._listener is not None
        self._listener.close()
        tasks = [link.task for link in self._links]
        self.cut()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._listener.wait_closed()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        link = _Link(self, reader, writer, task)
        self._links.add(link)
        try:
            await link.run(self._server_port)
        finally:
            self._links.discard(link)

    async def _delay(self, data: bytes) -> None:
        if self._hold is not None and self._hold in data:
            self._hold = None
            self.held.set()
            await self.deliver.wait()
            self.delivered.set()

    def _take_reply(self, data: bytes) -> bytes | None:
        if self._reply is None or self._reply[0] not in data:
            return None
        (_, reply), self._reply = self._reply, None
        return reply

    def _fault_of(self, data: bytes) -> Fault | None:
        for rule in self._rules:
            if rule[0] in data:
                self._rules.remove(rule)
                self.fired.append(rule[1])
                if self.black_hole_after_fault:  # the request that fired the rule still passes
                    asyncio.get_running_loop().call_soon(self.black_hole)
                return rule[1]
        return None


def has_keepalive(connection: Any) -> bool:
    """Return whether TCP keepalive is enabled on a client connection."""
    end = connection._transport.get_extra_info("socket")
    return bool(end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))


class _Link:
    def __init__(
        self,
        proxy: Proxy,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        task: asyncio.Task[None],
    ) -> None:
        self.task = task
        self._proxy = proxy
        self._client = (reader, writer)
        self._server: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._dropping_response = False
        self._response_bytes = 0
        self._frames: _Frames | None = None
        self._black = False
        self._cut = asyncio.Event()

    async def run(self, port: int) -> None:
        try:
            self._server = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            self.close()
            return
        if self._proxy.max_response_bytes < math.inf:  # the kernel would grow it by megabytes
            end = self._server[1].get_extra_info("socket")
            end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * 1024)
        requests = asyncio.create_task(self._pass_requests())
        responses = asyncio.create_task(self._forward_responses())
        await asyncio.wait({requests, responses}, return_when=asyncio.FIRST_COMPLETED)
        if self._black or self._proxy._black:
            await self._cut.wait()  # the peer must not notice that this end has closed
        self.close()
        await asyncio.gather(requests, responses, return_exceptions=True)
        for _, writer in (self._client, self._server):
            with suppress(OSError):
                await writer.wait_closed()

    def close(self) -> None:
        self._cut.set()
        for end in (self._client, self._server):
            if end is not None:
                end[1].transport.abort()

    async def _pass_requests(self) -> None:
        assert self._server is not None
        while data := await _read(self._client[0]):
            if data.startswith(b"PRI * HTTP/2.0"):
                self._frames = _Frames()
            self._proxy.requests.append(data)
            self._response_bytes = 0
            await self._proxy._delay(data)
            if (reply := self._proxy._take_reply(data)) is not None:
                await self._answer_instead(data, reply)
                return
            fault = self._proxy._fault_of(data)
            if fault is Fault.LOSE_REQUEST:
                return
            if fault is Fault.BLACK_HOLE:
                self._black = True
            if fault is Fault.LOSE_ANSWER:
                self._dropping_response = True
            if not self._black and not self._proxy._black:
                self._server[1].write(data)

    async def _answer_instead(self, request: bytes, reply: bytes) -> None:
        """Forward the request and send the reply. The client's next request closes the link."""
        assert self._server is not None
        self._black = True
        self._server[1].write(request)
        await self._proxy.deliver.wait()
        self._client[1].write(reply)
        await _read(self._client[0])
        self.close()

    async def _forward_responses(self) -> None:
        assert self._server is not None
        while data := await _read(self._server[0]):
            self._response_bytes += len(data)
            if self._response_bytes > self._proxy.max_response_bytes:
                await self._cut.wait()
                return
            is_response = self._frames is None or self._frames.contain_response(data)
            if self._dropping_response and is_response:
                return
            if not self._black and not self._proxy._black:
                self._client[1].write(data)


class _Frames:
    """Parses a server's HTTP/2 frames, most of which are not responses (RFC 9113, section 6).

    etcd sends a PING as soon as a request arrives, and drops the request if the connection closes
    then.
    """

    def __init__(self) -> None:
        self._received = b""

    def contain_response(self, data: bytes) -> bool:
        """Return whether `data` completes a HEADERS frame."""
        self._received += data
        kinds = set()
        while len(self._received) >= 9:
            end = 9 + int.from_bytes(self._received[:3], "big")
            if len(self._received) < end:
                break
            kinds.add(self._received[3])
            self._received = self._received[end:]
        return 1 in kinds


async def _read(reader: asyncio.StreamReader) -> bytes:
    with suppress(OSError):
        return await reader.read(65536)
    return b""
