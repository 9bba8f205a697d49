"""The lock file of an SQLite log, the detection of moved files, and write pauses for snapshots."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from ...errors import LogUnavailable
from ...runtime.posix import require_posix
from .. import base

with suppress(ImportError):  # POSIX only
    import fcntl

_INITIAL_BACKOFF = 0.0001
_MAX_BACKOFF = 0.001
MAX_NOTE_BYTES = 100
_MAX_MTIME_RESOLUTION_NS = 3_000_000_000
"""Upper bound of the timestamp resolution of file systems. Most have a few milliseconds."""


def require_file_locks() -> None:
    """Raise `ConfigurationError` if this system lacks the calls that the SQLite log needs."""
    require_posix("the SQLite log", 'use the log "memory:" in tests')


class FileLock:
    """An exclusive lock between processes, and between connections of one process.

    SQLite uses POSIX locks, which are lost when any code in the process opens and closes one of the
    database's files. Two processes could then both record a decision. An `flock` belongs to its
    descriptor, so it survives that, and the kernel releases it when the process dies. It is held
    for one transaction at a time.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the lock file, which is never removed. Raises `OSError`."""
        require_file_locks()
        self.path = path
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.identity = _file_identity(os.fstat(self._descriptor))

    def acquire(self, timeout_seconds: float) -> None:
        """Wait for the lock. Raises `LogUnavailable` after `timeout_seconds`.

        This polls because a blocking `flock` has no timeout, so one stopped process would block all
        others indefinitely.
        """
        backoff = _INITIAL_BACKOFF
        deadline = 0.0
        while True:
            try:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                now = time.monotonic()
                deadline = deadline or now + timeout_seconds
                if now >= deadline:
                    raise LogUnavailable(
                        f"another process has held {self.path} for {timeout_seconds} s: it may be "
                        "stopped or its disk may hang"
                    ) from None
                time.sleep(backoff)
                backoff = min(backoff * 1.5, _MAX_BACKOFF)
            except OSError as error:
                raise LogUnavailable(f"{self.path} cannot be locked: {error}") from error
            else:
                return

    def release(self) -> None:
        """Release the lock."""
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)

    def write_note(self, horizon: str) -> None:
        """Store a note in the lock file with the log's horizon, once that is durable in the log."""
        with suppress(
            OSError
        ):  # best effort: the note only helps to detect a stale copy of the log
            os.pwrite(self._descriptor, horizon.encode(), 0)
            os.ftruncate(self._descriptor, len(horizon))

    def read_note(self) -> str:
        """Return the note in the lock file, or an empty string."""
        return os.pread(self._descriptor, MAX_NOTE_BYTES, 0).decode(errors="replace")

    def close(self) -> None:
        """Close the descriptor, which releases the lock unless a forked process shares it."""
        os.close(self._descriptor)


class MovedFileDetector:
    """Detector for log files that were moved, deleted or replaced while open."""

    def __init__(self, path: Path, lock: FileLock) -> None:
        self._directory = path.parent
        self._opened = {path: _file_identity(os.stat(path)), lock.path: lock.identity}
        self._stable_state: tuple[int, ...] | None = None
        """The directory's state when it had been unchanged for a while with the files in place."""
        self.pause_file = PauseFile(path)
        self.pause: tuple[int, int] | None = None
        """The pause file that the last check found. Creating one changes the directory too."""

    def replaced_inode(self, path: Path) -> int | None:
        """Return the inode that was opened at `path`, if that file is no longer there."""
        with suppress(OSError):
            if _file_identity(os.stat(path)) == self._opened[path]:
                return None
        return self._opened[path][1]

    def files_in_place(self) -> bool:
        """Return whether the files are still at their paths.

        One `stat` usually suffices, because a directory's mtime changes with any of its entries.
        """
        try:
            directory = os.stat(self._directory)
            state = (*_file_identity(directory), directory.st_mtime_ns)
            if state == self._stable_state:
                return True
            if any(_file_identity(os.stat(path)) != known for path, known in self._opened.items()):
                return False
        except OSError:
            return False
        # Two changes within the timestamp resolution leave the same mtime.
        is_stable = time.time_ns() - directory.st_mtime_ns > _MAX_MTIME_RESOLUTION_NS
        self.pause = self.pause_file.find()
        self._stable_state = state if is_stable and self.pause is None else None
        return True


class PauseFile:
    """The file with which a reader asks all processes to hold back their writes.

    It is only a request, so a stopped reader blocks no process.
    """

    def __init__(self, log: Path) -> None:
        self._path = log.with_name(log.name + ".pause")

    def find(self) -> tuple[int, int] | None:
        """Return the inode and mtime of the current file, if there is one."""
        try:
            status = os.stat(self._path)
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns

    def create(self) -> tuple[int, int] | None:
        """Create the file, or return None if another reader has. Replaces an expired one."""
        if (found := self.find()) and abs(time.time() - found[1] / 1e9) > base.MAX_FREEZE_SECONDS:
            self.remove(found)
        with suppress(OSError):  # without the file, a write only makes the reader try again
            self._path.touch(0o600, exist_ok=False)
            return self.find()
        return None

    def remove(self, pause: tuple[int, int] | None) -> None:
        """Delete the file, unless it is another one by now."""
        if pause is not None and self.find() == pause:
            with suppress(OSError):
                self._path.unlink()

    def wait(self, pause: tuple[int, int]) -> None:
        """Wait until this file is gone, and delete it if that takes too long."""
        deadline = time.monotonic() + base.MAX_FREEZE_SECONDS
        while self.find() == pause and time.monotonic() < deadline:
            time.sleep(_MAX_BACKOFF)
        self.remove(pause)


def _file_identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
