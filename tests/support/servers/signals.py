"""Suspend and resume processes with SIGSTOP and SIGCONT."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from syncpoint.participants.postgres.embedded import EmbeddedServer


def is_process_stopped(process: int) -> bool:
    """Return whether all threads have stopped, which happens shortly after SIGSTOP."""
    stats = Path(f"/proc/{process}/task").glob("*/stat")
    return all(stat.read_text().rpartition(")")[2].split()[0] in "TZ" for stat in stats)


def pause(server: EmbeddedServer) -> list[int]:
    """Suspend all processes of a PostgreSQL server, and return their pids."""
    postmaster = server.process_id
    assert postmaster is not None
    os.kill(postmaster, signal.SIGSTOP)  # first, so that it starts no more of them
    processes = [postmaster, *child_pids(postmaster)]
    _signal(processes, signal.SIGSTOP)
    return processes


def resume(processes: Sequence[int]) -> None:
    """Resume the processes that `pause` suspended."""
    _signal(processes, signal.SIGCONT)


@contextmanager
def stopped(server: EmbeddedServer) -> Iterator[list[int]]:
    """Suspend the server for the duration of the block."""
    processes = pause(server)
    try:
        yield processes
    finally:
        resume(processes)


def _signal(processes: Sequence[int], number: signal.Signals) -> None:
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def child_pids(process: int) -> list[int]:
    """Return the pids of a process's children. Raise `OSError` if it has exited."""
    pids = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    return [int(pid) for pid in pids]
