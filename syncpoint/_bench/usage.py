"""Measure resource use: CPU time, memory, log writes and fsyncs.

Server CPU time and memory are read from /proc, and are None where it does not exist.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from syncpoint.coordinator.log.incidents import timeline_key
from syncpoint.coordinator.log.sqlite import SQLiteLog

FSYNCS_PER_CHECKPOINT = 3
"""One for the WAL before it is copied, one for the database file, one for the new WAL header."""

_BACKGROUND_METHODS = ("finish", "swept", "raise_horizon", "forget", "remember")
_PROC = Path("/proc")


class LogUsage(msgspec.Struct, frozen=True):
    """Counts of calls to a log and of writes to its file during an interval."""

    decisions: int
    writes: int
    """Write transactions, each with one fsync."""
    lazy_calls: int
    """Started calls that no caller waits for: completion records and housekeeping."""
    lazy_ended: int
    checkpoints: int

    def since(self, earlier: LogUsage) -> LogUsage:
        """Return the usage since `earlier`. A lazy call counts if it may overlap the interval."""
        return LogUsage(
            self.decisions - earlier.decisions,
            self.writes - earlier.writes,
            self.lazy_calls - earlier.lazy_ended,
            self.lazy_ended - earlier.lazy_ended,
            self.checkpoints - earlier.checkpoints,
        )

    @property
    def decision_writes(self) -> int:
        """The number of write transactions that callers waited for.

        Exact if decisions are proposed one at a time. If several share a write, it is an upper
        bound, since a lazy call may have shared it too. A write that belongs to neither a decision
        nor a lazy call counts here, so that it cannot go unnoticed.
        """
        return max(min(self.decisions, self.writes), self.writes - self.lazy_calls)

    @property
    def fsyncs(self) -> int:
        """The number of fsyncs of the log's files, accurate to one checkpoint."""
        return self.writes + FSYNCS_PER_CHECKPOINT * self.checkpoints


class LogUsageCounter:
    """Counts the usage of an open log by wrapping its methods. Use at most one per log."""

    def __init__(self, log: SQLiteLog) -> None:
        self._log = log
        self._lazy_calls = self._lazy_ended = 0
        for name in _BACKGROUND_METHODS:
            setattr(log, name, self._counted(getattr(log, name)))
        exchange, counted_exchange = log.exchange, self._counted(log.exchange)

        def count_timeline_writes(key: str, value: str, expected: str | None) -> Awaitable[str]:
            # Housekeeping records timelines this way; Kafka transactions wait for other keys.
            method = counted_exchange if key.startswith(timeline_key("")) else exchange
            return method(key, value, expected)

        vars(log)["exchange"] = count_timeline_writes

    def usage(self) -> LogUsage:
        """Return the usage since the log was opened."""
        statistics = self._log.statistics
        return LogUsage(
            statistics.proposals,
            statistics.write_transactions,
            self._lazy_calls,
            self._lazy_ended,
            _count_checkpoints(self._log.path),
        )

    def _counted(self, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(method)
        async def call(*arguments: Any, **options: Any) -> Any:
            self._lazy_calls += 1
            try:
                return await method(*arguments, **options)
            finally:
                self._lazy_ended += 1

        return call


def _count_checkpoints(log: Path) -> int:
    """Return the checkpoint sequence number: bytes 12 to 15 of the WAL header.

    Opening the WAL is safe: SQLite holds no POSIX lock on it, unlike on its two other files.
    """
    try:
        with open(f"{log}-wal", "rb") as file:
            return int.from_bytes(file.read(16)[12:16], "big")
    except FileNotFoundError:
        return 0


def servers_cpu_seconds(processes: Iterable[int]) -> float | None:
    """Return the CPU time of these processes and their children, over all live threads."""
    roots = set(processes)
    if not roots or not (_PROC / "self" / "schedstat").exists():
        return None
    nanoseconds = 0
    for directory in _PROC.glob("[0-9]*"):
        try:
            text = (directory / "stat").read_text()
            # The name, in parentheses, may hold anything; the state and the parent come after it.
            parent = int(text[text.rindex(")") + 2 :].split()[1])
            if parent in roots or int(directory.name) in roots:
                # The times in `stat` are too coarse: a session may use less than a tick.
                for thread in (directory / "task").glob("*/schedstat"):
                    nanoseconds += int(thread.read_text().split()[0])
        except OSError:
            continue  # the process has exited
    return nanoseconds / 1e9


def resident_peak_mb() -> float | None:
    """Return this process's peak resident memory in MB."""
    try:
        status = (_PROC / "self" / "status").read_text()
    except OSError:
        return None
    for line in status.splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024 / 1e6
    return None
