"""Start, control and observe the client processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from tests.faults.torture.failover.model import ClientPlan, Response
from tests.released import versions
from tests.support.servers.signals import suspend_process


class Client:
    """A client process and its successors after restarts.

    Args:
        release: The directory of an installed release to run on, or None for the checkout.
    """

    def __init__(self, plan: ClientPlan, directory: Path, release: Path | None) -> None:
        self.plan = plan
        self.responses: list[Response] = []
        self._directory = directory
        self._release = release
        self._starts = 0
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, skew: float = 0.0) -> None:
        """Start a process, after killing the previous one."""
        self.kill()
        self._starts += 1
        plan = msgspec.structs.replace(self.plan, name=self.name, skew=skew)
        arguments = "-m", "tests.faults.torture.failover.client", msgspec.json.encode(plan).decode()
        command, environment = [sys.executable, *arguments], None
        if self._release is not None:
            command, environment = versions.command(*arguments), versions.environment(self._release)
            environment["PYTHONPATH"] += f"{os.pathsep}{versions.ROOT}"
        with (self._directory / f"{self.name}.log").open("wb") as log:
            self._process = subprocess.Popen(
                command,
                cwd=self._release or versions.ROOT,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        self._reader = threading.Thread(target=self._read, args=(self._process,), daemon=True)
        self._reader.start()

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        for line in process.stdout:
            if line.endswith(b"\n"):
                self.responses.append(msgspec.json.decode(line, type=Response))

    @property
    def name(self) -> str:
        """The name of the current process."""
        return f"{self.plan.name}{self._starts}"

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def send(self, command: str) -> None:
        with suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), f"{command}\n".encode())

    def send_signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            if number == signal.SIGSTOP and self._process.returncode is None:
                suspend_process(self._process.pid)  # waits until the signal has taken effect

    def kill(self) -> None:
        if self._process is not None:
            with self._process:
                self._process.kill()
                self._reader.join()
            self._process = None


@contextmanager
def paused(clients: Sequence[Client]) -> Iterator[None]:
    """Stop the clients with SIGSTOP for the duration of the block."""
    for client in clients:
        client.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for client in clients:
            client.send_signal(signal.SIGCONT)
