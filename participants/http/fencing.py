"""Send fencing tokens in a header, so that a called service can reject a stale lock holder.

    Syncpoint-Fence: stock/17 1798098000382 0f3a5c7e91b2d468

Lock names are percent-encoded (RFC 3986), and locks are separated by commas. The last field is the
id of the decision log that issued the token, since tokens of different logs are not comparable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from urllib.parse import quote, unquote

import msgspec

from syncpoint.coordinator.locks.lock import current_locks
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.model import LOCKS, Claim, HeldLock, LogId, id_time_ms

FENCE_HEADER = "Syncpoint-Fence"


class FencingClaim(msgspec.Struct, frozen=True):
    """A lock that the caller claims to hold, with its fencing token."""

    name: str
    token: int
    log: LogId


def fence_headers() -> dict[str, str]:
    """Return the fencing header for the locks held in the current context.

    Raises `LockLost` if one of them is known to be lost.
    """
    parts = [part for lock in current_locks() for part in _format_locks(lock.held, lock.log_id)]
    return {FENCE_HEADER: ", ".join(parts)} if parts else {}


def _format_locks(held: Iterable[HeldLock], log: LogId) -> Iterator[str]:
    for lock in held:
        yield f"{quote(lock.name, safe='/')} {lock.token} {log}"


def parse_fences(header: str) -> list[FencingClaim]:
    """Parse the fencing header. Raises `ValueError` if it is malformed."""
    fences = []
    for part in header.split(","):
        name, token, *log = part.split()
        fences.append(FencingClaim(unquote(name), int(token), LogId(log[0] if log else "")))
    return fences


async def find_lost_lock(log: Log, log_id: LogId, fences: Iterable[FencingClaim]) -> str:
    """Return the name of the first lock that the caller has lost, or "". Ignores other logs."""
    for fence in fences:
        if fence.log == log_id:
            attempt = (await log.read_key(Claim(LOCKS, fence.name))).attempt
            if attempt is None or id_time_ms(attempt.transaction) != fence.token:
                return fence.name
    return ""
