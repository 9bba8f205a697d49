"""The location of the test servers' data."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

SHARED_MEMORY = Path("/dev/shm")
MIN_FREE_BYTES = 6 << 30


def find_memory_directory() -> Path | None:
    """Return a file system in memory with room for the servers of all workers, if there is one.

    The servers keep their durability settings there, but `fsync` costs nothing. Their data survives
    every fault that the tests inject, since those kill processes and not the machine.
    """
    if os.access(SHARED_MEMORY, os.W_OK) and shutil.disk_usage(SHARED_MEMORY).free > MIN_FREE_BYTES:
        return SHARED_MEMORY
    return None
