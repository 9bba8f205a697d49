"""A lock holder and its watcher, as members on an in-memory store."""

from __future__ import annotations

from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.kv import KVMembership
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.coordinator.optimistic_store import MemoryStore

HOLDER, WATCHER = MemberId("a" * 16), MemberId("b" * 16)


async def join(shelf, member, heartbeat=None):
    members = KVMembership("log", lambda: MemoryStore(shelf))
    await members.join(member, heartbeat or Heartbeat(now_ms(), 1))
    return members
