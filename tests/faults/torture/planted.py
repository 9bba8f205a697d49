"""Planted bugs that the torture must find: no deadlock detection, and a faulty MySQL adapter."""

from __future__ import annotations

from msgspec.structs import replace

from syncpoint.adapter import ParticipantBinding, Xid
from syncpoint.mysql import MySQL
from syncpoint.participants.mysql.recovery import BranchRecovery
from tests.faults.torture.model import SETTINGS

WITHOUT_DETECTION = replace(SETTINGS, deadlock_timeout=0)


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
