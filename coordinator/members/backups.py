"""Order one-phase commits with the moment of a backup.

A backup captures the databases one after another while the log is frozen. A one-phase commit writes
nothing to the log, so one could miss the first database's capture, and a later one that depends on
it could make the second's. While a backup runs, a member therefore writes to the log between a
transaction's body and such a commit. A body that ends during the freeze then commits after it. One
that ended earlier depends only on commits that precede every capture.

The backup announces itself in its heartbeats, and each member confirms in its own. A member reads
the others before its first transaction, so the backup need not wait for one that joins later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from ..model import MemberId
from .base import Heartbeat

METADATA_NAME = "backup-barrier"
SINCE_JOINING = 0
"""The confirmation of a member that has known of a backup since before its first transaction."""


class BackupBarrier:
    """The backups that one member follows, and the write that its commits await meanwhile.

    Args:
        set_metadata: Writes to the log, and so waits while that is frozen.
    """

    def __init__(
        self, member: MemberId, set_metadata: Callable[[str, str], Awaitable[None]]
    ) -> None:
        self.is_active = False
        self.followed: dict[MemberId, int] = {}
        """For each backup's member, the number of this member's first read that included it."""
        self._member = member
        self._set_metadata = set_metadata
        self._reads = SINCE_JOINING
        self._last_started = 0
        self._last_finished = 0
        self._writing = asyncio.Lock()

    def observe(self, alive: Mapping[MemberId, Heartbeat]) -> None:
        """Follow the backups among the live members."""
        self.followed = {
            member: self.followed.get(member, self._reads)
            for member, heartbeat in alive.items()
            if heartbeat.takes_backup
        }
        self._reads += 1
        self.is_active |= bool(self.followed)

    def note_sent(self, heartbeat: Heartbeat) -> None:
        """Stop once the confirmations are withdrawn, since a backup may only have seemed dead."""
        self.is_active = bool(heartbeat.followed_backups or self.followed)

    async def wait(self) -> None:
        """Wait for a write to the log that begins after this call. Concurrent callers share one."""
        needed = self._last_started + 1
        async with self._writing:
            if self._last_finished < needed:
                self._last_started += 1
                # A freeze of SQLite notices only a write that changes the file.
                await self._set_metadata(METADATA_NAME, f"{self._member} {self._last_started}")
                self._last_finished = self._last_started
