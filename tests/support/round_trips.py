"""Count the network round trips that a caller waits for, without measuring time.

    with RoundTripCounter() as counter:
        database = PostgreSQL("accounts", counter.url(direct_url))
        ...  # warm up: connecting and preparing statements take round trips too
        assert await counter.count(transfer, expected=4) == 4

A proxy labels each request with a depth: one more than that of the deepest response delivered so
far, from any server. A call's count is the depth that it adds, so requests that are in flight
together count once.

The count is never too low. It is too high if a response arrives before a parallel request has been
sent, or if background traffic overtakes the call. Requests are therefore delayed, and the result is
the minimum of several attempts with increasing delays. Load changes only the number of attempts.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from urllib.parse import urlsplit, urlunsplit

ATTEMPTS = 16
_FIRST_DELAY = 0.004
_DELAY_GROWTH = 1.4


class RoundTripCounter:
    """Loopback proxies for any number of servers, which run in their own thread.

    Attributes:
        requests: The depth, server port and bytes of every request during the best attempt.
    """

    def __init__(self) -> None:
        self.requests: list[tuple[int, int, bytes]] = []
        self._recorded: list[tuple[int, int, bytes]] = []
        self._depth = 0
        self._delay = 0.0
        self._listeners: dict[int, asyncio.Server] = {}
        self._links: dict[asyncio.Task, asyncio.StreamWriter] = {}
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="round-trip-counter")

    def __enter__(self) -> RoundTripCounter:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def url(self, direct: str) -> str:
        """Return the URL of the same database through the proxy."""
        parts = urlsplit(direct)
        port = asyncio.run_coroutine_threadsafe(self._listen(parts.port), self._loop).result()
        return urlunsplit(parts._replace(netloc=f"{parts.netloc.rpartition(':')[0]}:{port}"))

    async def count(
        self, call: Callable[[], Awaitable[object]], *, expected: int, attempts: int = ATTEMPTS
    ) -> int:
        """Return the round trips of `call`, repeating it until they are at most `expected`."""
        counts: list[int] = []
        for _ in self._attempts(counts, expected, attempts):
            await call()
        return min(counts)

    def count_blocking(
        self, call: Callable[[], object], *, expected: int, attempts: int = ATTEMPTS
    ) -> int:
        """Count like `count`, for a blocking call."""
        counts: list[int] = []
        for _ in self._attempts(counts, expected, attempts):
            call()
        return min(counts)

    def describe(self) -> str:
        """Return the requests of the best attempt, one per line, for an assertion message."""
        return "\n".join(f"{depth} :{port} {data[:300]!r}" for depth, port, data in self.requests)

    def _attempts(self, counts: list[int], expected: int, attempts: int) -> Iterator[None]:
        for attempt in range(attempts):
            self._delay = _FIRST_DELAY * _DELAY_GROWTH**attempt
            start, self._recorded = self._depth, []
            try:
                yield
            finally:
                self._delay = 0.0
            counts.append(self._depth - start)
            if counts[-1] == min(counts):
                self.requests = [(depth - start, *rest) for depth, *rest in self._recorded]
            if counts[-1] <= expected:
                return

    async def _listen(self, port: int) -> int:
        if port not in self._listeners:
            self._listeners[port] = await asyncio.start_server(
                lambda reader, writer: self._relay(port, reader, writer), "127.0.0.1", 0
            )
        return self._listeners[port].sockets[0].getsockname()[1]

    async def _relay(
        self, port: int, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter
    ) -> None:
        self._links[asyncio.current_task()] = to_client
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
        depth = 0

        async def forward_requests() -> None:
            nonlocal depth
            with suppress(OSError):
                while data := await from_client.read(65536):
                    depth = self._depth + 1
                    if self._delay:
                        self._recorded.append((depth, port, data))
                        # timing: the injected latency; load only adds attempts
                        await asyncio.sleep(self._delay)
                    to_server.write(data)
            to_server.close()

        async def forward_responses() -> None:
            with suppress(OSError):
                while data := await from_server.read(65536):
                    self._depth = max(self._depth, depth)
                    to_client.write(data)
            to_client.close()

        await asyncio.gather(forward_requests(), forward_responses())

    async def _close(self) -> None:
        for listener in self._listeners.values():
            listener.close()
        for to_client in self._links.values():
            to_client.transport.abort()
        await asyncio.gather(*self._links, return_exceptions=True)


def count_calls(target, *names):
    """Return a counter of the calls of these methods from now on."""
    calls = Counter()

    def counted(name, method):
        def call(*arguments, **options):
            calls[name] += 1
            return method(*arguments, **options)

        return call

    for name in names:
        setattr(target, name, counted(name, getattr(target, name)))
    return calls
