"""The audit log: a record of every action, written before the action takes effect.

The file is append-only, with one JSON object per line. Each line contains its own SHA-256 and that
of the previous line, so changed, removed or inserted lines are detected. Writers lock the file, so
several daemons and CLI commands can share one chain.

Entries name actions, targets and reasons, but no secrets. Their only application data is the masked
key of a dead letter.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO

import msgspec

from syncpoint.coordinator.errors import AuditUnavailable, ConfigurationError, one_line
from syncpoint.coordinator.passwords import mask_identifier, mask_passwords
from syncpoint.coordinator.runtime.commands import remove_options
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.posix import fsync_path, require_posix
from syncpoint.coordinator.runtime.scheduling import now_ms

from .access.tokens import AuthMethod, Principal, Role

with suppress(ImportError):  # POSIX only
    import fcntl

logger = logging.getLogger("syncpoint.audit")

READ_BLOCK_SIZE = 65_536
MAX_TEXT_LENGTH = 1_000
"""Longer texts are truncated, since they are untrusted input."""

INITIAL_HASH = "0" * 64
_EMPTY_HASH_SUFFIX = b',"hash":""}'
_HASH_SUFFIX = b',"hash":"%s"}\n'


class AuditEntry(msgspec.Struct, frozen=True):
    """One line of the audit log.

    An action has two entries. The first announces it and has an empty `outcome`. The second has the
    `outcome`, and `of` is the number of the first. If the second is missing, the process died in
    between and the action may have taken effect. `at_ms` is from the writer's clock. For a bulk
    action, `targets` lists all targets in the first entry and the affected ones in the second.
    `source` is the interface and the machine that the action came from. In a line that was copied
    into the decision log, `origin` is the hash of the original.
    """

    number: int
    at_ms: int
    by: str
    role: Role
    auth_method: AuthMethod = msgspec.field(name="way")
    action: str
    target: str
    reason: str
    outcome: str
    of: int | None
    previous: str
    targets: tuple[str, ...] = ()
    source: str = ""
    origin: str = ""
    hash: str = ""


class AuditPage(msgspec.Struct, frozen=True):
    """Audit entries, newest first. `older` is the cursor for the next page, or null at the end.

    `incomplete` means that the decision log did not respond, so entries of other machines may be
    missing.
    """

    entries: tuple[AuditEntry, ...]
    older: int | None
    incomplete: bool = False


class AuditVerification(msgspec.Struct, frozen=True):
    """Result of verifying the hash chain.

    `problems` are in line order. `last` is the hash of the last line; store it elsewhere to detect
    later truncation. `shared_lines` and `shared_last` describe the lines in the decision log.
    """

    lines: int
    last: str
    problems: tuple[str, ...]
    shared_lines: int = 0
    shared_last: str = INITIAL_HASH


class AuditOutcome:
    """An action's outcome and affected `targets`, filled in by the audited block."""

    def __init__(self) -> None:
        self.text = ""
        self.targets: Sequence[str] = ()


class AuditLog:
    """An audit log file, created on the first write."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @asynccontextmanager
    async def action(
        self,
        principal: Principal,
        action: str,
        target: str = "",
        reason: str = "",
        targets: Sequence[str] = (),
    ) -> AsyncIterator[AuditOutcome]:
        """Audit the enclosed block: record the action before it and the outcome after it.

        Raises:
            AuditUnavailable: The first entry could not be made durable. The block does not run.
        """
        entry = await self.record(principal, action, target, reason, targets)
        outcome = AuditOutcome()
        try:
            yield outcome
        except BaseException as error:
            outcome.text = outcome.text or f"failed: {type(error).__name__}"
            raise
        finally:
            # Write the outcome even if the request was cancelled.
            await asyncio.shield(
                self._finish_action(entry, outcome.text or "done", outcome.targets)
            )

    @contextmanager
    def action_sync(self, principal: Principal, action: str, target: str = "") -> Iterator[None]:
        """Synchronous version of `action`."""
        entry = self.write(principal, action, target)
        outcome = "done"
        try:
            yield
        except BaseException as error:
            outcome = f"failed: {type(error).__name__}"
            raise
        finally:
            self.write(principal, action, target, "", outcome, entry.number)

    async def record(
        self,
        principal: Principal,
        action: str,
        target: str = "",
        reason: str = "",
        targets: Sequence[str] = (),
    ) -> AuditEntry:
        """Durably record an action before it runs.

        Raises:
            AuditUnavailable: The entry was not written, so the action must not run.
        """
        return await asyncio.to_thread(
            self.write, principal, action, target, reason, targets=targets
        )

    async def record_outcome(
        self, entry: AuditEntry, outcome: str, targets: Sequence[str] = ()
    ) -> AuditEntry:
        """Record the outcome of an action, or raise `AuditUnavailable`."""
        by = Principal(entry.by, entry.role, entry.auth_method, entry.source)
        return await asyncio.to_thread(
            self.write, by, entry.action, entry.target, "", outcome, entry.number, targets
        )

    async def _finish_action(self, entry: AuditEntry, outcome: str, targets: Sequence[str]) -> None:
        try:
            await self.record_outcome(entry, outcome, targets)
        except AuditUnavailable as error:
            # The action has taken effect, so raising would wrongly report a failure.
            message = "the outcome of line {number} ({outcome}) could not be written: {error}"
            emit(
                logger,
                logging.ERROR,
                "audit-failed",
                message,
                number=entry.number,
                outcome=outcome,
                error=str(error),
            )

    def write(
        self,
        principal: Principal,
        action: str,
        target: str = "",
        reason: str = "",
        outcome: str = "",
        of: int | None = None,
        targets: Sequence[str] = (),
    ) -> AuditEntry:
        """Append an entry synchronously, or raise `AuditUnavailable`."""
        try:
            with self._locked() as file:
                last = self._last_entry(file)
                entry = build_entry(
                    *(principal, action, target, reason, outcome, of, targets),
                    number=1 if last is None else last.number + 1,
                    previous=INITIAL_HASH if last is None else last.hash,
                )
                _append(file, encode_line(msgspec.structs.replace(entry, hash="")))
        except OSError as error:
            raise AuditUnavailable(
                f"the audit log {self.path} cannot be written ({error.strerror or error}), so "
                "nothing was done: free disk space or fix the permissions of its directory, and "
                "try again"
            ) from error
        fields = {"by": entry.by, "number": entry.number, "hash": entry.hash}
        subject = f"{entry.action} {entry.target}".strip()
        message = "{subject}, by {by}: line {number}, {hash}"
        emit(logger, logging.INFO, "audited", message, subject=subject, **fields)
        return entry

    async def page(self, older: int | None = None, limit: int = 50) -> AuditPage:
        """Return the newest entries, or those before the cursor `older`.

        Corrupt lines are skipped; `verify` reports them.

        Raises:
            ConfigurationError: The file cannot be read.
        """
        return await asyncio.to_thread(self.read, older, limit)

    def read(self, older: int | None = None, limit: int = 50) -> AuditPage:
        """Synchronous version of `page`."""
        try:
            with self.path.open("rb") as file:
                end = file.seek(0, os.SEEK_END)
                lines = _read_lines_before(
                    file, end if older is None else min(max(older, 0), end), limit
                )
        except FileNotFoundError:
            return AuditPage((), None)
        except OSError as error:
            raise self._read_error(error) from error
        entries = tuple(entry for _, line in lines if (entry := decode_line(line)) is not None)
        return AuditPage(entries, lines[-1][0] if lines and lines[-1][0] > 0 else None)

    def read_backwards(self, end: int | None = None) -> Iterator[tuple[int, AuditEntry]]:
        """Yield each intact entry before the offset `end`, newest first, with its end offset."""
        try:
            with self.path.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                end = size if end is None else min(end, size)
                while lines := _read_lines_before(file, end, 100):
                    for start, line in lines:
                        if entry := decode_line(line):
                            yield end, entry
                        end = start
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._read_error(error) from error

    def verify(self, known: str = "") -> AuditVerification:
        """Verify the whole hash chain and, if `known` is given, that it contains that hash.

        Raises:
            ConfigurationError: The file is missing or unreadable.
        """
        problems = []
        previous = INITIAL_HASH
        number = 0
        count = 0
        has_known = not known
        try:
            with self.path.open("rb") as file:
                for count, line in enumerate(file, 1):
                    entry = decode_line(line)
                    if entry is None:
                        problems.append(f"line {count} was changed")
                        continue
                    if (entry.previous, entry.number) != (previous, number + 1):
                        problems.append(f"line {count} does not follow the one before it")
                    previous = entry.hash
                    number = entry.number
                    has_known = has_known or entry.hash == known
        except OSError as error:
            raise self._read_error(error) from error
        if not has_known:
            problems.append(
                f"no line has the hash {known}: lines were removed, or all were rewritten"
            )
        return AuditVerification(count, previous, tuple(problems))

    def _read_error(self, error: OSError) -> ConfigurationError:
        message = f"the audit log {self.path} cannot be read: {error.strerror}"
        hint = ": do this as the daemon's user" if isinstance(error, PermissionError) else ""
        return ConfigurationError(message + hint)

    @contextmanager
    def _locked(self) -> Iterator[BinaryIO]:
        """Open the file with an exclusive lock."""
        new = not self.path.exists()
        require_posix("the audit log")
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        with os.fdopen(os.open(self.path, flags, 0o600), "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if new:
                fsync_path(self.path.parent)
            yield file

    def _last_entry(self, file: BinaryIO) -> AuditEntry | None:
        """Return the last complete entry.

        A partial line left by a crash is truncated; its write never succeeded.
        """
        end = file.seek(0, os.SEEK_END)
        for start, line in _read_lines_before(file, end, 1):
            if not line.endswith(b"\n"):
                file.truncate(start)
                return self._last_entry(file)
            if entry := decode_line(line):
                return entry
            raise AuditUnavailable(
                f"the last line of the audit log {self.path} was changed, so nothing was done: "
                "keep the file as evidence under another name, and a new one begins"
            )
        return None


def build_entry(
    principal: Principal,
    action: str,
    target: str,
    reason: str,
    outcome: str,
    of: int | None,
    targets: Sequence[str],
    *,
    number: int,
    previous: str,
) -> AuditEntry:
    """Return an entry with the current time, its hash, and truncated texts without secrets."""
    entry = AuditEntry(
        number=number,
        at_ms=now_ms(),
        by=_truncate(principal.name),
        role=principal.role,
        auth_method=principal.auth_method,
        action=_truncate(action),
        target=mask_identifier(target)[:MAX_TEXT_LENGTH],  # preserve whitespace in ids
        reason=_truncate(reason),
        outcome=mask_passwords(remove_options(outcome))[:MAX_TEXT_LENGTH],
        of=of,
        previous=previous,
        targets=tuple(targets),
        source=_truncate(principal.source),
    )
    return msgspec.json.decode(encode_line(entry), type=AuditEntry)


def _truncate(text: str) -> str:
    return mask_passwords(one_line(text))[:MAX_TEXT_LENGTH]


def encode_line(entry: AuditEntry) -> bytes:
    """Encode an entry as a line that ends with the hash of the preceding text."""
    text = msgspec.json.encode(entry).removesuffix(_EMPTY_HASH_SUFFIX)
    return text + _HASH_SUFFIX % hashlib.sha256(text).hexdigest().encode()


def decode_line(line: bytes) -> AuditEntry | None:
    """Decode a line, or return None if it is corrupt."""
    text = line[: -len(_HASH_SUFFIX % bytes(64))]
    if line != text + _HASH_SUFFIX % hashlib.sha256(text).hexdigest().encode():
        return None
    try:
        return msgspec.json.decode(line, type=AuditEntry)
    except msgspec.DecodeError:
        return None


def _append(file: BinaryIO, line: bytes) -> None:
    """Append a line and fsync it; on failure, remove any partial write."""
    end = file.seek(0, os.SEEK_END)
    try:
        if file.write(line) != len(line):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.fsync(file.fileno())
    except OSError:
        file.truncate(end)
        raise


def _read_lines_before(file: BinaryIO, end: int, limit: int) -> list[tuple[int, bytes]]:
    """Return (offset, line) for up to `limit` lines ending at or before `end`, last first."""
    start = end
    text = b""
    while start > 0 and text.count(b"\n") <= limit:
        size = min(READ_BLOCK_SIZE, start)
        start -= size
        file.seek(start)
        text = file.read(size) + text
    lines = []
    for line in reversed(BytesIO(text).readlines()):
        end -= len(line)
        lines.append((end, line))
    return lines[:limit]
