"""Run a shell command on a pseudo-terminal, and compare its output with a page's."""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

TIMEOUT_SECONDS = 120.0
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def output_matches(expected: str, output: str) -> bool:
    """Compare line by line, ignoring blank lines and the amount of space between words.

    `...` matches any text within a line. On a line of its own, it matches any number of lines.
    """
    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n"
        for line in _normalized_lines(expected)
    )
    return bool(re.fullmatch(pattern, "".join(f"{line}\n" for line in _normalized_lines(output))))


def _normalized_lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]


class TerminalCommand:
    """A bash script whose stdout and stderr are a terminal, as they are for a reader."""

    def __init__(self, script: str, directory: Path, environment: Mapping[str, str]) -> None:
        self._terminal, child = pty.openpty()
        self._received = b""
        self.process = subprocess.Popen(
            ["bash", "-ec", script],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=child,
            stderr=child,
            start_new_session=True,
            # A background job of a shell inherits an ignored SIGINT, which would disable Ctrl-C.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        os.close(child)

    @property
    def output(self) -> str:
        text = _ESCAPE_SEQUENCE.sub("", self._received.decode(errors="replace"))
        return text + ("Killed\n" if self.process.returncode == -signal.SIGKILL else "")

    def read_until(self, expected: str) -> None:
        """Read until the output matches or the command has closed the terminal."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not output_matches(expected, self.output) and self._read(deadline):
            pass

    def wait(self) -> int:
        """Read the remaining output, and return the exit code."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._read(deadline):
            pass
        return self.process.wait(TIMEOUT_SECONDS)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._terminal)

    def _read(self, deadline: float) -> bool:
        remaining = max(0.0, deadline - time.monotonic())
        readable, _, _ = select.select([self._terminal], [], [], remaining)
        assert readable and remaining, f"timed out after this output:\n{self.output}"
        with suppress(OSError):  # Linux reports the end of a terminal's output as EIO
            received = os.read(self._terminal, 65536)
            self._received += received
            return bool(received)
        return False
