"""A decision log in one SQLite file.

    PATH                the database; `schema` describes its tables
    PATH-wal, PATH-shm  SQLite's own, while the log is open and after a crash
    PATH.lock           held during a write and never removed; notes the highest horizon
    PATH.members/       one file for each live process
    PATH.access/        the tokens and audit log of `syncpoint serve`
    PATH.replaced-TIME  a log that `log restore --force` replaced; it can be deleted

A stale copy in place of the log is rejected if its horizon is lower than the one in `PATH.lock`, or
if a process found the open file replaced. A snapshot of the whole disk reverts both files, so it
cannot be detected.
"""

from __future__ import annotations

from .log import SQLiteLog

__all__ = ["SQLiteLog"]
