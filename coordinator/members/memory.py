"""Membership within one process, for an in-memory log.

No failure detection is needed, because all members die together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from ..errors import ProtocolError
from ..model import MemberId
from .base import POLL_SECONDS, Assignment, Heartbeat


class MemoryMembership:
    """`Membership` in a dictionary that several coordinators of the process may share."""

    has_failure_timeout = False

    def __init__(
        self,
        table: dict[MemberId, Heartbeat] | None = None,
        waits: dict[MemberId, bytes] | None = None,
    ) -> None:
        self._table = table if table is not None else {}
        self._waits = waits if waits is not None else {}
        self._member: MemberId | None = None

    async def join(self, member: MemberId, heartbeat: Heartbeat) -> None:
        if self._member is not None:
            raise ProtocolError(f"member {self._member} has joined already")
        self._member = member
        self._table[member] = heartbeat

    async def send_heartbeat(self, heartbeat: Heartbeat) -> None:
        if self._member is None:
            raise ProtocolError("cannot send a heartbeat for a member that has not joined")
        self._table[self._member] = heartbeat

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Heartbeat]:
        return dict(self._table)

    async def peek(self) -> Mapping[MemberId, Heartbeat]:
        return await self.alive(promptly=True)

    async def next_assignment(self) -> Assignment:
        await asyncio.sleep(POLL_SECONDS)
        return Assignment()

    async def register_holder(self, seconds: float) -> None:
        """Do nothing: a member that is missing from the table has certainly ended."""

    async def find_holder(self, member: MemberId) -> Heartbeat | None:
        return self._table.get(member)

    async def publish_waits(self, data: bytes) -> None:
        if self._member is None:
            raise ProtocolError("cannot publish waits for a member that has not joined")
        self._waits[self._member] = data

    async def read_waits(self) -> Mapping[MemberId, bytes]:
        return {name: data for name, data in self._waits.items() if data and name != self._member}

    def has_changes(self) -> bool:
        return True  # calling `alive` is just as cheap

    async def leave(self) -> None:
        if self._member is not None:
            self._table.pop(self._member, None)
            self._waits.pop(self._member, None)
            self._member = None
