"""Suspension of local processes, for simulating a server that hangs.

`kill` returns before SIGSTOP takes effect. The kernel wakes one thread to stop the others, and
these keep serving requests until that thread is scheduled. The functions here wait until every
thread has stopped. They read /proc on Linux, and run `ps` on other systems such as macOS.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

MAX_SUSPEND_SECONDS = 60.0
_POLL_SECONDS = 0.001
_PROC = Path("/proc")
_HALTED_STATES = frozenset("TtZX")  # stopped, stopped by a debugger, or exited


def suspend_process(pid: int) -> None:
    """Send SIGSTOP, and wait until all threads of the process have stopped or it has exited.

    Raises `TimeoutError` after `MAX_SUSPEND_SECONDS`.
    """
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + MAX_SUSPEND_SECONDS
    while not is_process_stopped(pid):
        if time.monotonic() > deadline:
            raise TimeoutError(f"process {pid} still runs {MAX_SUSPEND_SECONDS:g} s after SIGSTOP")
        time.sleep(_POLL_SECONDS)


def suspend_tree(pid: int) -> list[int]:
    """Suspend a process and all its descendants, and return their pids for `resume_processes`."""
    suspended: list[int] = []
    generation = [pid]
    while generation:
        for each in generation:
            suspend_process(each)
        suspended += generation
        generation = child_pids(*generation)  # complete, since a stopped process cannot fork
    return suspended


def resume_processes(pids: Iterable[int]) -> None:
    """Send SIGCONT to those of the processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def is_process_stopped(pid: int) -> bool:
    """Return whether no thread of the process can run, because it is stopped or has exited."""
    if _has_proc():
        states = [state for _, _, state in _read_proc(_PROC / str(pid) / "task")]
    else:
        states = [state for each, _, state in _run_ps() if each == pid]
    return _HALTED_STATES.issuperset(states)


def child_pids(*parents: int) -> list[int]:
    """Return the pids of the children of the given processes."""
    processes = _read_proc(_PROC) if _has_proc() else _run_ps()
    return [pid for pid, parent, _ in processes if parent in parents]


def _has_proc() -> bool:
    return (_PROC / "self" / "task").is_dir()


def _read_proc(directory: Path) -> list[tuple[int, int, str]]:
    """Return the id, parent pid and state of each process or thread in a directory of /proc."""
    rows = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for name in filter(str.isdigit, os.listdir(directory)):
            with suppress(OSError, ValueError):  # it has just exited
                stat = (directory / name / "stat").read_bytes()
                state, parent, _ = stat.rpartition(b")")[2].split(maxsplit=2)
                rows.append((int(name), int(parent), state.decode()))
    return rows


def _run_ps() -> list[tuple[int, int, str]]:
    """Return the pid, parent pid and state of every process."""
    command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state="]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    rows = map(str.split, output.splitlines())
    return [(int(pid), int(parent), state[0]) for pid, parent, state in rows]
