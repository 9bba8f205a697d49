"""Run long-lived processes of any installed version and control them from a test."""

from __future__ import annotations

import json
import select
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from tests.released.versions import RELEASE_0_2_0, TIMEOUT, command, environment


class RemoteError(Exception):
    """An exception in a `Process`. The message is "ClassName: message"."""


class Process:
    """Python with the given arguments on an installed version; killed when its block ends.

    The programs of the recorded release `programs` are importable in it.
    """

    def __init__(
        self,
        version: Path,
        *arguments: str | Path,
        cwd: Path,
        variables: Mapping[str, str],
        programs: Path = RELEASE_0_2_0,
    ) -> None:
        descriptor, name = tempfile.mkstemp(".stderr", dir=cwd)
        self._stderr = Path(name)
        with open(descriptor, "wb") as stderr:
            self._process = subprocess.Popen(
                command(*arguments),
                cwd=cwd,
                env=environment(version, programs, **variables),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                text=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()
        print(self.stderr())  # pytest shows it if the test fails

    def stderr(self) -> str:
        """Return the standard error output so far."""
        return self._stderr.read_text()

    def is_running(self) -> bool:
        return self._process.poll() is None

    def wait(self) -> int:
        """Wait until the process exits, and return its exit code."""
        return self._process.wait(TIMEOUT)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._process.terminate()

    def kill(self) -> None:
        """Send SIGKILL and wait for the exit, unless that was done before."""
        if not self._process.stdout.closed:
            self._process.kill()
            self._process.communicate()

    def call(self, name: str, *arguments: object) -> Any:
        """Run a command in a program that uses the line protocol of `0.2.0/depot.py`.

        Raises:
            RemoteError: The command raised an exception.
        """
        print(json.dumps([name, *arguments]), file=self._process.stdin, flush=True)
        readable, _, _ = select.select([self._process.stdout], [], [], TIMEOUT)
        line = self._process.stdout.readline() if readable else ""
        assert line, f"no response to {name}{arguments}"
        response = json.loads(line)
        if "error" in response:
            raise RemoteError(f"{response['error']}: {response['message']}")
        return response["result"]
