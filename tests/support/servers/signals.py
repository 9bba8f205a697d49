"""Suspend, resume and kill processes. A suspension or kill returns once it has taken effect."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from syncpoint.coordinator.embedded.process import (
    child_pids,
    is_process_stopped,
    suspend_process,
    suspend_tree,
)
from syncpoint.coordinator.embedded.process import resume_processes as resume
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import wait_for_row

__all__ = [
    "child_pids",
    "is_process_stopped",
    "kill_backend",
    "pause",
    "resume",
    "stopped",
    "suspend_process",
]


def pause(server: EmbeddedServer) -> list[int]:
    """Suspend all processes of a PostgreSQL server, and return their pids for `resume`."""
    assert server.process_id is not None
    return suspend_tree(server.process_id)


@contextmanager
def stopped(server: EmbeddedServer) -> Iterator[list[int]]:
    """Suspend the server for the duration of the block."""
    processes = pause(server)
    try:
        yield processes
    finally:
        resume(processes)


def kill_backend(server: EmbeddedServer, process_id: int) -> None:
    """SIGKILL a backend, and wait until the server has finished crash recovery.

    The server accepts connections until the postmaster notices the exit, which can be after the
    backend's socket has closed. Only a new checkpointer proves that it has restarted.
    """
    checkpointer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"
    (former,) = wait_for_row(server, checkpointer)
    assert process_id in child_pids(server.process_id)
    os.kill(process_id, signal.SIGKILL)
    wait_for_row(server, f"{checkpointer} AND pid <> {former} AND NOT pg_is_in_recovery()")
