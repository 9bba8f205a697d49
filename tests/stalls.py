"""Run tests while their processes stall at random, to find tests that depend on timing.

    python -m tests.stalls tests/unit -x

Every worker is stopped for up to half a second, about twice a second. The arguments, by default
`tests/unit`, and the exit code are pytest's.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from contextlib import suppress

from tests.support.servers.signals import child_pids, suspend_process

WORKERS = 2
MAX_STALL_SECONDS = 0.5
MAX_SECONDS_BETWEEN_STALLS = 0.4


def main(arguments: list[str]) -> int:
    chosen = arguments or ["tests/unit"]
    pytest = [sys.executable, "-m", "pytest", "-q", "-n", str(WORKERS), "--dist", "loadfile"]
    with subprocess.Popen([*pytest, *chosen]) as running:
        while running.poll() is None:
            with suppress(OSError):  # the process has just exited
                for worker in child_pids(running.pid):
                    _stall(worker, random.uniform(0, MAX_STALL_SECONDS))
            time.sleep(random.uniform(0, MAX_SECONDS_BETWEEN_STALLS))
    return running.returncode


def _stall(process: int, seconds: float) -> None:
    suspend_process(process)
    try:
        time.sleep(seconds)
    finally:
        os.kill(process, signal.SIGCONT)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
