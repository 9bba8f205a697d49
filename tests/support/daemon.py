"""A daemon for tests: `syncpoint serve` as a process of its own, on a free port."""

from __future__ import annotations

import json
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import httpx

from syncpoint.coordinator.server.access.principal import Principal, Role
from syncpoint.coordinator.server.access.state_dir import StateDirectory

SECONDS_MAX = 100.0


class Daemon:
    """What it says, by HTTP and in its log, which has to be an object a line."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process = process
        self._output = output
        self.verify: ssl.SSLContext | bool = True
        self.url = ""
        self.url = self.wait_for(lambda: self.said("listening"))[0]["url"]

    def records(self) -> list[dict[str, Any]]:
        """Every line of its log so far."""
        complete, _, _ = self._output.read_text("utf-8").rpartition("\n")
        return [json.loads(line) for line in complete.splitlines()]

    def said(self, what: str) -> list[dict[str, Any]]:
        return [each for each in self.records() if each.get("what") == what]

    def get(self, path: str, token: str = "") -> httpx.Response:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return httpx.get(
            self.url + path,
            headers=headers,
            timeout=SECONDS_MAX,
            trust_env=False,
            verify=self.verify,
        )

    def token(self, name: str, role: Role, days: float = 1) -> str:
        """A new token for it, as `syncpoint token create` makes one."""
        (folder,) = self._output.parent.glob("*.access")
        by = Principal("tests", Role.ADMIN, "terminal")
        return StateDirectory(folder).create_token(by, name, role, days)[1]

    @cached_property
    def reader(self) -> str:
        """A token for the tests' own look at it."""
        return self.token("tests", Role.READER)

    def metrics(self) -> dict[str, float]:
        """Every value by its name and labels, without the prefix."""
        shown = self.get("/metrics", self.reader).text
        lines = (line.rpartition(" ") for line in shown.splitlines())
        return {
            name.removeprefix("syncpoint_"): float(value)
            for name, _, value in lines
            if not name.startswith("#")
        }

    def wait_for(self, condition: Callable[[], Any]) -> Any:
        """What the condition says once it holds; fails with the log if that takes too long."""
        until = time.monotonic() + SECONDS_MAX
        while not (found := condition()):
            if time.monotonic() > until or self.process.poll() is not None:
                raise AssertionError(f"{self.process.returncode}: {self._output.read_text()}")
            time.sleep(0.02)
        return found

    def wait_until_ready(self) -> dict[str, Any]:
        """What it says of itself then."""
        self.wait_for(lambda: self.get("/readyz").status_code == 200)
        return self.readiness()

    def readiness(self) -> dict[str, Any]:
        """All that it says of whether it is ready."""
        found: dict[str, Any] = self.get("/readyz", self.reader).json()
        return found

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """The exit code after this signal."""
        self.process.send_signal(number)
        return self.process.wait(SECONDS_MAX)


@contextmanager
def daemon(folder: Path, *options: str) -> Iterator[Daemon]:
    """Run one in a folder, with its `syncpoint.toml` unless the options say otherwise.

    It is killed at the end of the block if it still runs.
    """
    output = folder / f"daemon-{time.monotonic_ns()}.jsonl"
    command = [sys.executable, "-m", "syncpoint", "serve", "--port", "0", *options]
    with output.open("wb") as file:
        process = subprocess.Popen(
            [*command, "--log-format", "json"], cwd=folder, stdout=subprocess.DEVNULL, stderr=file
        )
    try:
        yield Daemon(process, output)
    finally:
        process.kill()
        process.wait()
