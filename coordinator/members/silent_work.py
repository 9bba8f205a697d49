"""What members were running when they were presumed dead. No I/O.

Such a member may only be frozen, and its sessions then still hold locks. So does a session of a
process that has exited, until its statement ends. The member's key is deleted, so those who saw it
keep its work for an operator's abort. The watcher that deletes the key also stores that work, for
processes that join later, such as the operator's next command.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from ..model import MemberId
from .base import Heartbeat, InFlightTransaction

OVERDUE_BRANCH_SECONDS = 10.0
"""The time after a deadline within which recovery ends the sessions of a silent member."""
MAX_TRANSACTIONS = 200
"""Keeps the heartbeats that repeat this work small."""


def list_releasable(heartbeat: Heartbeat, *, has_exited: bool) -> list[InFlightTransaction]:
    """Return the transactions and calls of a member's last heartbeat that an abort can release."""
    return [
        replace(flight, has_exited=has_exited)
        for flight in (*heartbeat.in_flight, *heartbeat.calls)
        if flight.sessions or flight.own_locks
    ]


def measure_lifetime(flights: Iterable[InFlightTransaction]) -> float:
    """Return for how many seconds after its heartbeat this work may hold locks."""
    return max((flight.seconds_left + OVERDUE_BRANCH_SECONDS for flight in flights), default=0.0)


class _MemberWork(msgspec.Struct, frozen=True):
    flights: list[InFlightTransaction]
    expires_ms: int


_decoder = msgspec.msgpack.Decoder(dict[MemberId, _MemberWork])


class SilentWork:
    """The work of silent members, for as long as it may hold locks. Times are system times."""

    def __init__(self) -> None:
        self._entries: dict[MemberId, _MemberWork] = {}

    def __bool__(self) -> bool:
        return bool(self._entries)

    def remember(self, silent: Mapping[MemberId, list[InFlightTransaction]], now_ms: int) -> None:
        """Keep each member's `list_releasable`."""
        for member, flights in silent.items():
            self._add(member, _MemberWork(flights, now_ms + int(measure_lifetime(flights) * 1000)))

    def forget(self, alive: Iterable[MemberId]) -> None:
        """Drop the work of members that report it themselves again."""
        for member in alive:
            self._entries.pop(member, None)

    def list_current(self, now_ms: int) -> dict[MemberId, list[InFlightTransaction]]:
        """Return `Heartbeat.silent_work`, and drop what has expired."""
        self._entries = {
            member: entry for member, entry in self._entries.items() if now_ms < entry.expires_ms
        }
        return {member: entry.flights for member, entry in self._entries.items()}

    def encode(self) -> bytes:
        """Return the value to store."""
        return msgspec.msgpack.encode(self._entries)

    def adopt(self, value: bytes) -> None:
        """Add the stored work, unless it is unreadable."""
        try:
            entries = _decoder.decode(value)
        except msgspec.MsgspecError:
            return
        for member, entry in entries.items():
            self._add(member, entry)

    def _add(self, member: MemberId, entry: _MemberWork) -> None:
        """Make room by dropping the earliest members, whose sessions have most likely ended."""
        self._entries.setdefault(member, replace(entry, flights=entry.flights[:MAX_TRANSACTIONS]))
        while sum(len(each.flights) for each in self._entries.values()) > MAX_TRANSACTIONS:
            del self._entries[next(iter(self._entries))]
