"""Registrations of the members of a shared log that take locks.

A member's heartbeat key is deleted after a short silence, which does not prove its death. Its
registration stays until it leaves, or until a process on its machine sees that it has exited.
Other processes honor the ttl of its locks for as long as the registration exists. Release 0.2.0
writes none, so its locks end with its heartbeats, as that release documents.
"""

from __future__ import annotations

import msgspec

from ..model import MemberId
from ..stores.base import KeyValueStore
from ..stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    Get,
    KeyValue,
    KVTransaction,
    Put,
)
from .processes import ProcessIdentity, has_exited

MAX_PURGED = 20


class HolderRegistration(msgspec.Struct, frozen=True):
    """The stored description of a process that may hold locks until `expires_ms`."""

    host: str
    process: ProcessIdentity
    expires_ms: int


class HolderRegistry:
    """The keys `holder/MEMBER` below the prefix of a log."""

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
        purges = (_delete(pair) for pair in obsolete[:MAX_PURGED] if pair.key != put.key)
        await store.perform(KVTransaction(then=(put, *purges)))

    async def read(self, store: KeyValueStore, member: MemberId) -> HolderRegistration | None:
        """Return a member's registration, or None if it has none."""
        pairs = (await store.get(Get(self.key(member)))).pairs
        return msgspec.json.decode(pairs[0].value, type=HolderRegistration) if pairs else None


def _is_obsolete(pair: KeyValue, now_ms: int) -> bool:
    registration = msgspec.json.decode(pair.value, type=HolderRegistration)
    return registration.expires_ms < now_ms or has_exited(registration.process)


def _delete(pair: KeyValue) -> KVTransaction:
    unchanged = Compare(pair.key, CompareTarget.MODIFIED, CompareOperator.EQUAL, pair.modified)
    return KVTransaction((unchanged,), (Delete(pair.key),))
