"""Participants' access to shared metadata, membership and branch status in the decision log."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Mapping

from ..log.base import DecisionRecord, Log, Proposal, Recorded, scan_all_records
from ..members.base import Membership
from ..model import ABORT, BranchId, MemberId, TransactionId, Verdict, Xid, id_floor


class LogBackedMetadata:
    """The implementation of `SharedMetadata` over an open decision log and its membership."""

    def __init__(self, log: Log, members: Membership) -> None:
        self._log = log
        self._members = members

    async def read(self) -> Mapping[str, str]:
        return await self._log.read_metadata()

    def exchange(self, name: str, note: str, expected: str | None) -> Awaitable[str]:
        return self._log.exchange(name, note, expected)

    async def living(self) -> Collection[MemberId] | None:
        members = await self._members.alive(promptly=True)
        return (
            members.keys() if all(heartbeat.reads_notes for heartbeat in members.values()) else None
        )

    async def has_ended(self, xid: Xid, *, abort: bool) -> bool:
        if abort:
            result = await self._log.propose(Proposal(xid.transaction, ABORT))
            return not isinstance(result, Recorded) or _has_ended(result.record, xid.branch)
        reading = await self._log.read(xid.transaction)
        if reading.record is None:
            return xid.transaction < reading.horizon
        return _has_ended(reading.record, xid.branch)

    async def read_retention(self) -> tuple[TransactionId, Collection[TransactionId]]:
        horizon = (await self._log.read(id_floor(0))).horizon  # first: nothing is added below it
        unfinished = {record.transaction async for record in scan_all_records(self._log)}
        return horizon, {transaction for transaction in unfinished if transaction < horizon}


def _has_ended(record: DecisionRecord, branch: BranchId) -> bool:
    if Verdict.ABORT in (record.decision.verdict, record.answer):
        return True
    if record.unresolved:
        return False
    return branch in record.ended or branch not in {
        decided.id for decided in record.decision.branches
    }
