"""Serve one service's application with uvicorn, and report its start and its warnings to the run.

The arguments are the service's name, its HTTP port and the run's port.
"""

from __future__ import annotations

import asyncio
import ctypes
import importlib
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Coroutine

import uvicorn

import syncpoint
from tests.faults.torture.soak.model import PR_SET_PDEATHSIG, Leaks, Ready, Warned, encode_message
from tests.support.held_resources import find_leaks, tracking


class Reporter(logging.Handler):
    """The connection to the run."""

    def __init__(self, port: int) -> None:
        super().__init__(logging.WARNING)
        self._socket = socket.create_connection(("127.0.0.1", port))

    def emit(self, record: logging.LogRecord) -> None:
        self.send(Warned(record.getMessage()))

    def report_leaks(
        self, coordinator: syncpoint.Coordinator, find: Callable[..., Coroutine] = find_leaks
    ) -> None:
        """Answer each message from the run, which asks for nothing else."""
        for _ in self._socket.makefile():
            held = asyncio.run_coroutine_threadsafe(find(coordinator), coordinator.loop)
            self.send(Leaks(tuple(held.result()), len(asyncio.all_tasks(coordinator.loop))))

    def send(self, message: Ready | Warned | Leaks) -> None:
        with self.lock:
            self._socket.sendall(encode_message(message))


class ReportingServer(uvicorn.Server):
    def __init__(self, app: str, reporter: Reporter) -> None:
        super().__init__(uvicorn.Config(app, log_config=None))
        self._reporter = reporter

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if not self.started:
            sys.exit(1)
        self._reporter.send(Ready(os.getpid(), syncpoint.__file__))


def bind_shared_port(port: int) -> socket.socket:
    """Bind a port whose connections the kernel balances among the processes that listen on it."""
    shared = socket.socket(proto=socket.IPPROTO_TCP)  # for which asyncio sets TCP_NODELAY
    shared.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    shared.bind(("127.0.0.1", port))
    return shared


def attach_to_run(run_port: str) -> Reporter:
    """Send this process's warnings to the run, and let it die with the run."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # uvicorn raises it again at its end
    reporter = Reporter(int(run_port))
    logging.basicConfig(
        format="%(asctime)s %(levelname)s %(name)s %(message)s",
        handlers=[logging.StreamHandler(), reporter],
    )
    logging.getLogger("syncpoint").setLevel(logging.INFO)
    return reporter


def main(service: str, http_port: str, run_port: str) -> None:
    reporter = attach_to_run(run_port)
    coordinator = importlib.import_module(f"{__package__}.{service}").coordinator
    threading.Thread(target=reporter.report_leaks, args=[coordinator], daemon=True).start()
    with tracking():
        ReportingServer(f"{__package__}.{service}:app", reporter).run(
            [bind_shared_port(int(http_port))]
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
