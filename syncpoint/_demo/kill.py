"""Run a child process to its crash point and kill it there with `kill -9`.

At the crash point the child prints one line and blocks until its stdin closes. It therefore stays
there until it is killed, and never outlives its parent.
"""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

REACHED = "reached"
REACH_TIMEOUT = 30.0


class CrashPointMissed(Exception):
    """The child exited or timed out before reaching its crash point."""


def kill_at(module: str, *arguments: str) -> int:
    """Run a Python module to its crash point, kill it there and return its process id.

    Raises:
        CrashPointMissed: It did not reach the point. The message quotes its output.
    """
    with stopped_at(module, *arguments) as process:
        process.send_signal(signal.SIGKILL)
        if process.wait() != -signal.SIGKILL:
            raise CrashPointMissed(f"it exited with {process.returncode} before it could be killed")
        return process.pid


@contextmanager
def stopped_at(module: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Hold a Python module at its crash point during the block, and kill it afterwards."""
    process = subprocess.Popen(
        [sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        _wait_until_reached(process)
        yield process
    finally:
        process.kill()
        process.communicate()


def _wait_until_reached(process: subprocess.Popen[str]) -> None:
    assert process.stdout is not None and process.stderr is not None
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        in_time = bool(selector.select(REACH_TIMEOUT))
    line = process.stdout.readline().strip() if in_time else ""
    if line != REACHED:
        process.kill()
        errors = process.stderr.read().strip().splitlines()
        raise CrashPointMissed(errors[-1] if errors else f"the program printed {line!r}")


def wait_to_be_killed() -> None:
    """In the child: report that the crash point is reached, and block."""
    sys.stdout.write(REACHED + "\n")
    sys.stdout.flush()
    while os.read(sys.stdin.fileno(), 1):
        pass
    os._exit(1)  # the parent has exited
