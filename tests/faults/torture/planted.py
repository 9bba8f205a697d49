"""A MySQL adapter with a planted bug, which shows only under faults. The torture must find it."""

from __future__ import annotations

from syncpoint.adapter import ParticipantBinding, Xid
from syncpoint.mysql import MySQL
from syncpoint.participants.mysql.recovery import BranchRecovery


class _GuessingRecovery(BranchRecovery):
    async def finish(self, xid: Xid, verb: str) -> bool:
        await super().finish(xid, "ROLLBACK")
        return verb == "COMMIT"


class GuessingMySQL(MySQL):
    """Discards a branch whose session is lost, and reports success without reading its marker."""

    async def open(self, binding: ParticipantBinding) -> str:
        identity = await super().open(binding)
        branches = self._require_open()
        branches.recovery = _GuessingRecovery(branches.database)
        return identity
