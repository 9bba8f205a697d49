"""Suspend and resume processes. Each suspension returns only when the process has stopped."""

from __future__ import annotations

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

__all__ = ["child_pids", "is_process_stopped", "pause", "resume", "stopped", "suspend_process"]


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
