"""Proof that a member's process has exited, and the registry of processes that hold locks.

Missing heartbeats may only mean that a process is paused. Its locks are therefore taken over before
they expire only if it is known to have ended.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from ..model import MemberId
from ..stores.base import KeyValueStore
from ..stores.operations import Get, KeyValue, KVTransaction, Put
from .keys import delete_if_unchanged

MAX_PURGED_HOLDERS = 20


class ProcessIdentity(msgspec.Struct, frozen=True):
    """A pid, and the kernel boot and pid namespace in which it is valid (empty if unknown).

    With it, another process on the same machine can prove that this one has exited.
    """

    pid: int
    namespace: str


def identify_process() -> ProcessIdentity:
    """Return the identity of the current process. Only Linux provides a namespace."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        namespace = f"{boot_id} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        namespace = ""
    return ProcessIdentity(os.getpid(), namespace)


def has_exited(process: ProcessIdentity) -> bool:
    """Return True only if the kernel confirms that the process no longer runs.

    A process in another container or on another machine, or one whose pid was reused, yields False.
    """
    return is_local(process, identify_process()) and has_pid_exited(process.pid)


def has_pid_exited(pid: int) -> bool:
    """Like `has_exited`, for a pid in the namespace of this process."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    except OSError:
        pass  # it belongs to another user
    return _is_zombie(pid)


def is_local(process: ProcessIdentity, observer: ProcessIdentity) -> bool:
    """Return whether the pid of `process` is valid for `observer`."""
    return bool(process.namespace) and process.namespace == observer.namespace


def _is_zombie(pid: int) -> bool:
    """Return True if all threads have exited and only the parent's `wait` is outstanding."""
    try:
        if os.readlink("/proc/self") != str(os.getpid()):
            return False  # /proc shows another pid namespace
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False
    return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status


class HolderRegistration(msgspec.Struct, frozen=True):
    """The stored description of a process that may hold locks until `expires_ms`."""

    host: str
    process: ProcessIdentity
    expires_ms: int


class HolderRegistry:
    """The members that take locks or take over sagas, as the keys `holder/MEMBER` of a log.

    A member's heartbeat key is deleted after a short silence, which does not prove its death. Its
    registration stays until it leaves, or until a process on its machine sees that it has exited.
    Other processes honor the ttl of its locks for as long as the registration exists.
    """

    def __init__(self, prefix: str) -> None:
        self._start = f"{prefix}/holder/".encode()

    def key(self, member: MemberId) -> bytes:
        """Return the key of a member's registration."""
        return self._start + member.encode()

    async def register(
        self, store: KeyValueStore, member: MemberId, registration: HolderRegistration, now_ms: int
    ) -> None:
        """Store a registration, and delete some that crashed processes have left behind."""
        stored = await store.get(Get(self._start, self._start[:-1] + b"0"))
        obsolete = [pair for pair in stored.pairs if _is_obsolete(pair, now_ms)]
        put = Put(self.key(member), msgspec.json.encode(registration))
        purges = (
            delete_if_unchanged(pair)
            for pair in obsolete[:MAX_PURGED_HOLDERS]
            if pair.key != put.key
        )
        await store.perform(KVTransaction(then=(put, *purges)))

    async def read(self, store: KeyValueStore, member: MemberId) -> HolderRegistration | None:
        """Return a member's registration, or None if it has none."""
        pairs = (await store.get(Get(self.key(member)))).pairs
        return msgspec.json.decode(pairs[0].value, type=HolderRegistration) if pairs else None


def _is_obsolete(pair: KeyValue, now_ms: int) -> bool:
    registration = msgspec.json.decode(pair.value, type=HolderRegistration)
    return registration.expires_ms < now_ms or has_exited(registration.process)
