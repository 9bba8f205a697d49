"""Planted bugs that the torture must find: no deadlock detection, and faulty adapters."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from sqlalchemy.orm import Session

from syncpoint.adapter import ParticipantBinding, Xid
from syncpoint.mysql import MySQL
from syncpoint.participants.mysql.recovery import BranchRecovery
from tests.faults.torture.model import SETTINGS
from tests.faults.torture.operations import Operation, Topic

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


class CommittingTopic(Topic):
    """Commits a plain session's record by itself, on a second connection of the same engine."""

    def send_blocking(self, operation: Operation, transaction: str | None, **options: Any) -> None:
        if operation.plain:
            with Session(options["connection"].get_bind()) as second, second.begin():
                super().send_blocking(operation, transaction, connection=second)
        else:
            super().send_blocking(operation, transaction, **options)
