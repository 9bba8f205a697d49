"""The audit log of a whole cluster, shared through the decision log.

An audit file has only the actions taken on its own machine. Each process therefore copies its lines
to the *ring*, a fixed number of slots in the decision log in which new lines replace the oldest.
Readers get the local file merged with the ring.

A line is durable in the file first, so auditing continues while the decision log is unavailable.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, dropwhile, islice
from pathlib import Path

import msgspec

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.registers import RegisterSpace, RegisterValue
from syncpoint.coordinator.runtime.scheduling import run_background_job

from .access.tokens import Principal
from .audit import (
    INITIAL_HASH,
    AuditEntry,
    AuditLog,
    AuditPage,
    AuditVerification,
    decode_line,
    encode_line,
)
from .audit_rows import extend_page

SPACE = "audit"
CAPACITY = 10_000
MAX_TARGETS_BYTES = 50_000
"""Room for the targets of a bulk action in one line, which is enough for 1,000 UUIDs."""
MAX_SINGLE_READS = 50
"""Number of new lines above which reading the whole ring is faster than reading each."""


class AuditRing:
    """One process's cache of the ring. Methods that take a log can raise `LogUnavailable`.

    Every process copies its lines into the ring, where they form one hash chain with its own
    numbers. Line `n` is stored in register `n % CAPACITY` by compare-and-set, so a writer has seen
    every earlier line. The `origin` of a copy is the hash of the original, so no line is copied
    twice.
    """

    def __init__(self) -> None:
        self._values: dict[str, RegisterValue] = {}
        self._entries: dict[str, AuditEntry] = {}
        self._by_origin: dict[str, AuditEntry] = {}
        self._is_loaded = False
        self.newest: AuditEntry | None = None

    def entries(self) -> list[AuditEntry]:
        """Return the intact lines, newest first."""
        return sorted(self._entries.values(), key=lambda entry: -entry.number)

    def copy_of(self, original: AuditEntry) -> AuditEntry | None:
        """Return the line that names `original` as its origin, if any."""
        return self._by_origin.get(original.hash)

    def contains(self, original: AuditEntry) -> bool:
        """Return whether the ring has an unchanged copy of a line."""
        copy = self.copy_of(original)
        return copy is not None and copy == msgspec.structs.replace(
            _shorten(original),
            number=copy.number,
            of=copy.of,
            previous=copy.previous,
            origin=copy.origin,
            hash=copy.hash,
        )

    def predates(self, original: AuditEntry) -> bool:
        """Return whether a line is older than the lines that a full ring retains."""
        oldest = self._entries.get(_slot(self._next_number))
        return oldest is not None and original.at_ms <= oldest.at_ms

    async def refresh(self, log: Log) -> None:
        """Read the lines that other processes have added."""
        registers = RegisterSpace(log, SPACE)
        if self._is_loaded and await self._read_new_lines(registers):
            return
        values = await registers.read_all()
        self._values = {}
        self._entries = {}
        self._by_origin = {}
        self.newest = None
        for slot, value in values.items():
            self._store(slot, value)
        self._is_loaded = True

    async def _read_new_lines(self, registers: RegisterSpace) -> bool:
        """Continue after the newest cached line; return False if the cache must be reloaded."""
        slot = _slot(self._next_number - 1)
        if await registers.read(slot) != self._values.get(slot):
            return False
        for _ in range(MAX_SINGLE_READS):
            number = self._next_number
            value = await registers.read(_slot(number))
            if value == self._values.get(_slot(number)):
                return True
            if value is not None:
                self._store(_slot(number), value)
            if self._next_number != number + 1:
                break
        return False

    async def append(
        self, log: Log, originals: Iterable[AuditEntry], announcements: Mapping[int, AuditEntry]
    ) -> None:
        """Copy lines into the ring, after a `refresh`, unless it already has them.

        `announcements` has the original lines that the `of` of these lines refers to, by number.
        """
        registers = RegisterSpace(log, SPACE)
        for original in originals:
            while self.copy_of(original) is None:
                announcement = announcements.get(original.of or 0)
                announced = None if announcement is None else self.copy_of(announcement)
                copy = msgspec.structs.replace(
                    _shorten(original),
                    number=self._next_number,
                    of=None if announced is None else announced.number,
                    previous=INITIAL_HASH if self.newest is None else self.newest.hash,
                    origin=original.hash,
                    hash="",
                )
                slot = _slot(copy.number)
                text = encode_line(copy).decode()
                if value := await registers.compare_and_set(slot, text, self._values.get(slot)):
                    self._store(slot, value)
                else:
                    await self.refresh(log)

    def find_problems(self) -> list[str]:
        """Describe the lines that were changed or removed."""
        problems = [
            f"shared line in slot {slot} was changed"
            for slot in sorted(self._values.keys() - self._entries.keys())
        ]
        number = max(self._next_number - CAPACITY, 1)
        previous = INITIAL_HASH if number == 1 else None
        for entry in reversed(self.entries()):
            if entry.number != number or previous not in (None, entry.previous):
                problems.append(f"shared line {entry.number} does not follow the one before it")
            number = entry.number + 1
            previous = entry.hash
        return problems

    @property
    def _next_number(self) -> int:
        return 1 if self.newest is None else self.newest.number + 1

    def _store(self, slot: str, value: RegisterValue) -> None:
        self._values[slot] = value
        if replaced := self._entries.pop(slot, None):
            self._by_origin.pop(replaced.origin, None)
        entry = decode_line(value.text.encode())
        if entry is not None and _slot(entry.number) == slot:
            self._entries[slot] = self._by_origin[entry.origin] = entry
            if entry.number >= self._next_number:
                self.newest = entry


def _slot(number: int) -> str:
    return f"{number % CAPACITY:05}"


def _shorten(entry: AuditEntry) -> AuditEntry:
    """Replace the targets that exceed `MAX_TARGETS_BYTES` with their count."""
    sizes = accumulate(len(msgspec.json.encode(target)) + 1 for target in entry.targets)
    kept = sum(size <= MAX_TARGETS_BYTES for size in sizes)
    if kept == len(entry.targets):
        return entry
    rest = f"and {len(entry.targets) - kept} more"
    return msgspec.structs.replace(entry, targets=(*entry.targets[:kept], rest))


MAX_BACKLOG = CAPACITY // 2
"""Number of a file's newest lines that are copied, so that an old file cannot fill the ring."""
MAX_EXTRA_LINES = 1_000
"""Number of lines by which a page can grow to keep the lines of each action together."""
LOG_TIMEOUT = 2.0
"""How long a request waits for the decision log before it continues with only the file."""


class ClusterAuditLog:
    """An audit file and the ring, as one log."""

    def __init__(self, file: AuditLog | None) -> None:
        self.file = file
        self.ring = AuditRing()

    async def publish(self, log: Log) -> None:
        """Copy the file's new lines into the ring, or raise `LogUnavailable`."""
        await self.ring.refresh(log)
        await self.ring.append(log, *await asyncio.to_thread(self._find_unpublished))

    def _find_unpublished(self) -> tuple[list[AuditEntry], dict[int, AuditEntry]]:
        """Return the lines to copy, oldest first, and the lines that they may refer to."""
        pending: list[AuditEntry] = []
        by_number: dict[int, AuditEntry] = {}
        is_new = True
        oldest_needed = None
        for _, entry in islice(self._file_lines(None), CAPACITY):
            by_number.setdefault(entry.number, entry)
            is_new = (
                is_new
                and len(pending) < MAX_BACKLOG
                and not (self.ring.copy_of(entry) or self.ring.predates(entry))
            )
            if is_new:
                pending.append(entry)
                oldest_needed = min(entry.of or entry.number, oldest_needed or entry.number)
            elif oldest_needed is None or entry.number <= oldest_needed:
                break
        return pending[::-1], by_number

    def read(
        self, older: int | None = None, limit: int = 50, whole_actions: bool = False
    ) -> AuditPage:
        """Return the newest lines of the file and the cached ring, or those from a cursor on.

        A negative cursor identifies a line by its hash, so it is valid in every daemon. A positive
        one is an offset in the file, for lines that are older than the whole ring. With
        `whole_actions`, the page grows until it has the announcement of each of its outcomes.
        """
        in_file = older is not None and older >= 0
        shared = [] if in_file else self.ring.entries()
        copied = {entry.origin for entry in shared}  # the ring can grow while this thread reads
        local = (
            line
            for line in self._file_lines(older if in_file else None)
            if not ((in_file or line[1].hash in copied) and self.ring.contains(line[1]))
        )
        merged: Iterator[tuple[int, AuditEntry]] = heapq.merge(
            local, ((0, entry) for entry in shared), key=lambda line: -line[1].at_ms
        )
        if older is not None and not in_file:
            merged = dropwhile(lambda line: _cursor(line[1]) != older, merged)
        lines = list(islice(merged, limit + 1))
        if whole_actions:
            lines += islice(merged, MAX_EXTRA_LINES)
            limit = extend_page([entry for _, entry in lines[: limit + MAX_EXTRA_LINES]], limit)
        entries = tuple(entry for _, entry in lines[:limit])
        if len(lines) <= limit:
            return AuditPage(entries, None)
        offset, following = lines[limit]
        if offset and all(entry.at_ms > following.at_ms for entry in shared):
            return AuditPage(entries, offset)
        return AuditPage(entries, _cursor(following))

    def verify(self, known: str = "") -> AuditVerification:
        """Verify the file, the cached ring, and the ring's copies of the file's lines.

        `lines` and `last` describe the file, or the ring if this machine has no file.

        Raises:
            ConfigurationError: The file is unreadable, or there is neither a file nor a ring.
        """
        shared = self.ring.entries()
        problems = self.ring.find_problems()
        last = shared[0].hash if shared else INITIAL_HASH
        if self.file is not None and (self.file.path.exists() or not (shared or problems)):
            is_in_ring = any(entry.hash == known for entry in shared)
            result = self.file.verify("" if is_in_ring else known)
        else:
            result = AuditVerification(len(shared), last, ())
            if known and not any(known in (entry.hash, entry.origin) for entry in shared):
                problems.append(f"no shared line has the hash {known}: it was removed or changed")
        problems += [
            f"shared line {copy.number} differs from line {entry.number} of the file"
            for _, entry in self._file_lines(None)
            if (copy := self.ring.copy_of(entry)) and not self.ring.contains(entry)
        ]
        return msgspec.structs.replace(
            result,
            problems=(*result.problems, *problems),
            shared_lines=len(shared),
            shared_last=last,
        )

    def _file_lines(self, end: int | None) -> Iterator[tuple[int, AuditEntry]]:
        return iter(()) if self.file is None else self.file.read_backwards(end)


class DaemonAuditLog(AuditLog):
    """A daemon's audit log, which publishes each line and shows those of all processes.

    `get_log` returns the open decision log, or raises `TransactionError`.
    """

    def __init__(self, path: Path, get_log: Callable[[], Log]) -> None:
        super().__init__(path)
        self._cluster = ClusterAuditLog(AuditLog(path))
        self._get_log = get_log
        self._lock = asyncio.Lock()
        self._published_size = 0

    async def record(
        self,
        principal: Principal,
        action: str,
        target: str = "",
        reason: str = "",
        targets: Sequence[str] = (),
    ) -> AuditEntry:
        entry = await super().record(principal, action, target, reason, targets)
        await self.publish_changes()
        return entry

    async def record_outcome(
        self, entry: AuditEntry, outcome: str, targets: Sequence[str] = ()
    ) -> AuditEntry:
        written = await super().record_outcome(entry, outcome, targets)
        await self.publish_changes()
        return written

    async def page(
        self, older: int | None = None, limit: int = 50, whole_actions: bool = False
    ) -> AuditPage:
        is_current = False
        with suppress(TransactionError, TimeoutError):
            async with asyncio.timeout(LOG_TIMEOUT), self._lock:
                await self._cluster.ring.refresh(self._get_log())
                is_current = True
        page = await asyncio.to_thread(self._cluster.read, older, limit, whole_actions)
        return msgspec.structs.replace(page, incomplete=not is_current)

    async def publish_changes(self, timeout: float | None = LOG_TIMEOUT) -> None:
        """Publish the file's new lines, from any writer. A later call repeats a failed one."""
        with suppress(TransactionError, OSError):  # `TimeoutError` is an `OSError`
            async with asyncio.timeout(timeout), self._lock:
                size = self.path.stat().st_size
                if size != self._published_size:
                    await self._cluster.publish(self._get_log())
                    self._published_size = size

    async def run(self, interval: float) -> None:
        """Load the ring, then keep publishing lines that other writers or an outage left."""
        is_loaded = False

        async def synchronize() -> None:
            nonlocal is_loaded
            if not is_loaded:
                with suppress(TransactionError):
                    async with self._lock:
                        await self._cluster.ring.refresh(self._get_log())
                    is_loaded = True
            await self.publish_changes(None)

        await run_background_job("shared-audit", synchronize, interval, immediately=True)


def _cursor(entry: AuditEntry) -> int:
    """Return a negative number that a line shares with its copy, and that JavaScript can hold."""
    return -1 - int.from_bytes((entry.origin or entry.hash).encode()[:32]) % (2**52 - 47)
