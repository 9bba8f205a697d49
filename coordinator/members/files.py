"""Membership on one machine: each process holds a lock on its own file while it lives.

The kernel releases the lock however the process dies, so a death is detected immediately and
without a clock. A member's file gets its name only once it is locked and holds a heartbeat. Names
are random and never reused, so any process that finds the lock free may delete the file. Readers
take the lock briefly and in shared mode, so that they do not mistake each other for the member.

A heartbeat is written in place, which keeps the locked file. A checksum reveals a torn read.

Each member watches only the next one by name, and deletes its file when it dies. All others notice
that from the directory's mtime, so the cost does not grow with the number of members. Reports of
lock waits are in a subdirectory, so that they leave this mtime alone.

A dead member's file is renamed instead while its sessions may still hold locks; see `silent_work`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import secrets
import time
import weakref
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ..errors import ConfigurationError, LogFull, LogUnavailable, ProtocolError
from ..model import MemberId
from ..runtime.posix import register_at_fork, require_posix
from .base import (
    MEMBER_ID_PATTERN,
    POLL_SECONDS,
    Assignment,
    Heartbeat,
    InFlightTransaction,
    advance_clock,
    check_can_join,
)
from .silent_work import list_releasable, measure_lifetime

with contextlib.suppress(ImportError):  # POSIX only
    import fcntl

_JOINING = ".joining-"
_EXITED = ".exited-"
_READ_BYTES = 64 * 1024
_MTIME_RESOLUTION_NS = 50_000_000
"""A directory that changed this recently may change again without a new mtime."""
_MAX_ATTEMPTS = 16
_FULL = (errno.ENOSPC, errno.EDQUOT)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Heartbeat)


class FileMembership:
    """`Membership` in a directory, which the first member to join creates.

    In a forked child its methods raise `ConfigurationError`. The child keeps no lock, and the
    parent remains the member.
    """

    has_failure_timeout = False

    def __init__(self, directory: Path | str) -> None:
        self.directory = Path(os.path.abspath(directory))
        self._waits = self.directory / "waits"
        self._member: MemberId | None = None
        self._descriptor = -1
        self._forked = False
        self._last_seen: dict[MemberId, Heartbeat] = {}
        self._changed_ns = 0
        """The directory's mtime at the last scan; 0 forces another scan."""
        _instances.add(self)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.directory} as {self._member or 'nobody'}>"

    async def join(self, member: MemberId, heartbeat: Heartbeat) -> None:
        self._check_not_forked()
        check_can_join(member, self._member)
        with self._convert_errors():
            self.directory.mkdir(mode=0o700, exist_ok=True)
            self._descriptor = self._create(member, heartbeat)
        self._member = member

    async def send_heartbeat(self, heartbeat: Heartbeat) -> None:
        self._check_not_forked()
        if self._member is None:
            raise ProtocolError("cannot send a heartbeat for a member that has not joined")
        with self._convert_errors():
            if os.fstat(self._descriptor).st_nlink == 0:
                # The file was deleted. Without it this member would count as dead.
                self.directory.mkdir(mode=0o700, exist_ok=True)
                previous, self._descriptor = self._descriptor, self._create(self._member, heartbeat)
                os.close(previous)
            else:
                _write(self._descriptor, heartbeat)
            if heartbeat.orders:
                os.utime(self.directory)  # makes all members rescan, and so receive the orders

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Heartbeat]:
        self._check_not_forked()
        return self._scan()

    async def peek(self) -> Mapping[MemberId, Heartbeat]:
        return await self.alive(promptly=True)

    async def next_assignment(self) -> Assignment:
        await asyncio.sleep(POLL_SECONDS)
        return Assignment()

    async def register_holder(self, seconds: float) -> None:
        """Do nothing: the lock on a member's file proves whether its process runs."""

    async def find_holder(self, member: MemberId) -> Heartbeat | None:
        self._check_not_forked()
        path = self.directory / member
        with self._convert_errors():
            written = _modified_at(path)
            heartbeat = self._probe(path) if MEMBER_ID_PATTERN.fullmatch(member) else None
            if heartbeat is None or self._member is None or _modified_at(path) != written:
                return heartbeat
            # Both times come from the file system, so this process's clock does not matter.
            return advance_clock(heartbeat, os.fstat(self._descriptor).st_mtime - written)

    async def publish_waits(self, data: bytes) -> None:
        self._check_not_forked()
        if self._member is None:
            raise ProtocolError("cannot publish waits for a member that has not joined")
        path = self._waits / self._member
        with self._convert_errors():
            if not data:
                path.unlink(missing_ok=True)
                return
            self._waits.mkdir(mode=0o700, exist_ok=True)
            draft = path.with_suffix(".new")
            draft.write_bytes(data)
            draft.replace(path)

    async def read_waits(self) -> Mapping[MemberId, bytes]:
        self._check_not_forked()
        reports: dict[MemberId, bytes] = {}
        with self._convert_errors():
            for path in self._waits.iterdir() if self._waits.exists() else ():
                if path.stem == self._member or not MEMBER_ID_PATTERN.fullmatch(path.stem):
                    continue
                with contextlib.suppress(FileNotFoundError):  # withdrawn meanwhile
                    if self._probe(self.directory / path.stem) is None:
                        path.unlink()
                    elif not path.suffix:
                        reports[MemberId(path.name)] = path.read_bytes()
        return reports

    def has_changes(self) -> bool:
        self._check_not_forked()
        with self._convert_errors():
            try:
                changed_ns = os.stat(self.directory).st_mtime_ns
            except FileNotFoundError:
                return True
            if not self._changed_ns or changed_ns != self._changed_ns:
                return True
            later = [member for member in self._last_seen if member > (self._member or "")]
            watched = min(later or self._last_seen, default=None)
            return watched is not None and self._probe(self.directory / watched) is None

    async def leave(self) -> None:
        member, self._member = self._member, None
        if member is None or self._forked:
            return
        descriptor, self._descriptor = self._descriptor, -1
        with contextlib.suppress(OSError):
            if os.fstat(descriptor).st_nlink:
                os.unlink(self.directory / member)
            os.unlink(self._waits / member)
        os.close(descriptor)

    def _create(self, member: MemberId, heartbeat: Heartbeat) -> int:
        """Create a locked file with a heartbeat, rename it to the member id, return its descriptor.

        Until the file is locked, another member may mistake it for a dead one's and delete it. It
        is then created again.
        """
        for _ in range(_MAX_ATTEMPTS):
            path = self.directory / f"{_JOINING}{secrets.token_hex(8)}"
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _write(descriptor, heartbeat)
                # Renamed last: a file under a member's id is always locked while that member lives.
                os.rename(path, self.directory / member)
            except BlockingIOError, FileNotFoundError:
                os.close(descriptor)
            except BaseException:
                with contextlib.suppress(OSError):
                    os.unlink(path)
                os.close(descriptor)
                raise
            else:
                return descriptor
        raise LogUnavailable(f"no file can be kept in {self.directory}: something removes them")

    def _scan(self) -> dict[MemberId, Heartbeat]:
        require_posix("the SQLite log")
        alive: dict[MemberId, Heartbeat] = {}
        with self._convert_errors():
            try:
                changed_ns = os.stat(self.directory).st_mtime_ns
                names = os.listdir(self.directory)
            except FileNotFoundError:
                changed_ns = 0
                names = []
            is_settled = abs(time.time_ns() - changed_ns) > _MTIME_RESOLUTION_NS
            for name in names:
                if not MEMBER_ID_PATTERN.fullmatch(name) and not name.startswith(_JOINING):
                    continue
                heartbeat = self._probe(self.directory / name)
                if heartbeat is not None and MEMBER_ID_PATTERN.fullmatch(name):
                    alive[MemberId(name)] = heartbeat
            # A file that this scan has just renamed is listed under its former name.
            ended = {MemberId(name.removeprefix(_EXITED)) for name in names} - alive.keys()
            work = {
                member: flights
                for member in filter(MEMBER_ID_PATTERN.fullmatch, ended)
                if (flights := self._read_exited(member))
            }
        if work and self._member in alive:
            alive[self._member] = replace(alive[self._member], silent_work=work)
        self._last_seen = alive
        self._changed_ns = changed_ns if is_settled else 0
        return dict(alive)

    def _read_exited(self, member: MemberId) -> list[InFlightTransaction]:
        """Return the work of a dead member, or delete its file once that has expired."""
        path = self.directory / f"{_EXITED}{member}"
        try:
            flights = _list_exited_work(path.read_bytes())
        except FileNotFoundError:
            return []
        if time.time() < _modified_at(path) + measure_lifetime(flights):
            return flights
        path.unlink(missing_ok=True)
        return []

    def _probe(self, path: Path) -> Heartbeat | None:
        """Return a live member's heartbeat. For a dead one, remove its file and return None."""
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return self._read(descriptor, MemberId(path.name))
        else:
            with contextlib.suppress(FileNotFoundError):  # another member was faster
                if not path.name.startswith(_JOINING) and _list_exited_work(_read_all(descriptor)):
                    path.rename(path.with_name(f"{_EXITED}{path.name}"))
                else:
                    path.unlink()
            return None
        finally:
            os.close(descriptor)

    def _read(self, descriptor: int, member: MemberId) -> Heartbeat:
        for _ in range(_MAX_ATTEMPTS):
            heartbeat = _decode(_read_all(descriptor))
            if heartbeat is not None:
                return heartbeat
        # Its lock shows that it is alive. A clock of zero only holds the horizon back, which is
        # safe.
        return self._last_seen.get(member, Heartbeat(clock_ms=0, count=0))

    def _check_not_forked(self) -> None:
        if self._forked:
            raise ConfigurationError(
                f"the members in {self.directory} were opened before this process was forked: open "
                "them in the child, after the fork"
            )

    @contextlib.contextmanager
    def _convert_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in _FULL:
                full = f"the disk of the members in {self.directory} is full: make space"
                raise LogFull(full) from error
            raise LogUnavailable(
                f"the members in {self.directory} cannot be reached: {error}"
            ) from error

    def abandon(self) -> None:
        """Close the descriptor in a forked child, where it would make a dead parent look alive."""
        self._forked = True
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _list_exited_work(data: bytes) -> list[InFlightTransaction]:
    heartbeat = _decode(data)
    return [] if heartbeat is None else list_releasable(heartbeat, has_exited=True)


def _modified_at(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return 0.0


def _write(descriptor: int, heartbeat: Heartbeat) -> None:
    payload = _encoder.encode(heartbeat)
    data = len(payload).to_bytes(4, "big") + zlib.crc32(payload).to_bytes(4, "big") + payload
    written = os.pwrite(descriptor, data, 0)
    while written < len(data):
        written += os.pwrite(descriptor, data[written:], written)


def _read_all(descriptor: int) -> bytes:
    data = b""
    while True:
        chunk = os.pread(descriptor, _READ_BYTES, len(data))
        data += chunk
        if len(chunk) < _READ_BYTES:
            return data


def _decode(data: bytes) -> Heartbeat | None:
    """Decode a heartbeat file, or return None after a torn read."""
    payload = data[8 : 8 + int.from_bytes(data[:4], "big")]
    if len(data) < 8 or zlib.crc32(payload) != int.from_bytes(data[4:8], "big"):
        return None
    try:
        return _decoder.decode(payload)
    except msgspec.MsgspecError:
        return None


_instances: weakref.WeakSet[FileMembership] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for members in _instances:
        members.abandon()


register_at_fork(after_in_child=_after_fork_in_child)
