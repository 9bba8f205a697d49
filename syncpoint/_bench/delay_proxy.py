"""A loopback TCP proxy that simulates a network by delaying each request for one round trip.

It runs in its own process, and without asyncio, whose timers round up to whole milliseconds.
Responses are not delayed: one timer per round trip costs less CPU time than two, and clients and
servers see the same intervals.

The child runs this file by its path, in isolated mode, so it imports only the standard library.
"""

from __future__ import annotations

import select
import selectors
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

_HOST = "127.0.0.1"
_BUFFER_SIZE = 65536


@contextmanager
def run_delay_proxy(server_ports: Sequence[int], delay: float) -> Iterator[list[int]]:
    """Run a proxy that delays requests by `delay` seconds; yield its port for each server."""
    # In a separate session, Ctrl-C reaches only the parent. The child exits when its input ends.
    with subprocess.Popen(
        [sys.executable, "-I", __file__, str(delay), *map(str, server_ports)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        try:
            ports = [int(port) for port in process.stdout.readline().split()]
            if not ports:
                raise ChildProcessError("the proxy that simulates the round trip did not start")
            yield ports
        finally:
            process.kill()


class DelayProxy:
    """Forwards small messages; a peer that stops reading would block all connections."""

    def __init__(self, delay: float) -> None:
        self._delay = delay
        self._selector = selectors.DefaultSelector()
        self._delayed: deque[tuple[float, socket.socket, bytes]] = deque()

    def listen(self, server_port: int) -> int:
        """Accept connections for a server, and return the proxy's port."""
        listener = socket.create_server((_HOST, 0), backlog=socket.SOMAXCONN)
        accept = partial(self._accept, listener, server_port)
        self._selector.register(listener, selectors.EVENT_READ, accept)
        return int(listener.getsockname()[1])

    def run(self) -> None:
        """Forward data until standard input ends."""
        self._selector.register(sys.stdin, selectors.EVENT_READ, sys.exit)
        while True:
            for key, _ in self._wait():
                key.data()
            while self._delayed and self._delayed[0][0] <= time.monotonic():
                _, server, data = self._delayed.popleft()
                _forward(server, data)

    def _wait(self) -> list[tuple[selectors.SelectorKey, int]]:
        if not self._delayed:
            return self._selector.select()
        # Unlike epoll, select() has a timeout in microseconds.
        timeout = max(0.0, self._delayed[0][0] - time.monotonic())
        is_readable, _, _ = select.select([self._selector], [], [], timeout)
        return self._selector.select(0) if is_readable else []

    def _accept(self, listener: socket.socket, server_port: int) -> None:
        client, _ = listener.accept()
        try:
            server = socket.create_connection((_HOST, server_port))
        except OSError:
            client.close()
            return
        for source, target in ((client, server), (server, client)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            read = partial(self._read, source, target, source is client)
            self._selector.register(source, selectors.EVENT_READ, read)

    def _read(self, source: socket.socket, target: socket.socket, is_request: bool) -> None:
        try:
            data = source.recv(_BUFFER_SIZE)
        except OSError:
            data = b""
        if is_request:
            self._delayed.append((time.monotonic() + self._delay, target, data))
        else:
            _forward(target, data)
        if not data:
            # Both sockets close with their last reference, once both directions have ended.
            self._selector.unregister(source)


def _forward(target: socket.socket, data: bytes) -> None:
    """Send `data`, or the end of the stream if it is empty."""
    try:
        if data:
            target.sendall(data)
        else:
            target.shutdown(socket.SHUT_WR)
    except OSError:
        return  # the peer is gone, which the next read detects


def main() -> None:
    """Run as the child process. The arguments are the delay and the servers' ports."""
    with suppress(OSError):  # by default, Linux lets timers fire 50 µs late
        Path("/proc/self/timerslack_ns").write_text("1")
    proxy = DelayProxy(float(sys.argv[1]))
    ports = [str(proxy.listen(int(port))) for port in sys.argv[2:]]
    sys.stdout.write(f"{' '.join(ports)}\n")
    sys.stdout.flush()
    proxy.run()


if __name__ == "__main__":
    main()
