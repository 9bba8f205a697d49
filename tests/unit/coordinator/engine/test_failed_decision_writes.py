"""After a failed write of the decision, branches roll back only if the log cannot hold a commit."""

from __future__ import annotations

import pytest

from syncpoint import LogFull, TransactionAborted
from syncpoint.coordinator.log.base import Proposal, ProposalResult
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.model import Branch, LogLocation, Verdict, Vote, VoteKind, Xid
from tests.support.virtual_time import virtual_clock
from tests.unit.scripted import ScriptedParticipant, open_engine

pytestmark = virtual_clock

LOCATION = LogLocation(identity="scripted:orders", life=1, may_write="true", table="log")


class ColocatedMemoryLog(MemoryLog):
    """A log in the database of a participant, whose commit records the decision."""

    home = LOCATION

    def build_write(self, proposal: Proposal) -> Proposal:
        return proposal


class DisconnectingDatabase(ScriptedParticipant):
    """The log's database, which loses the connection before or after the deciding commit."""

    identity = LOCATION.identity

    def __init__(self, log: ColocatedMemoryLog, *, commits: bool) -> None:
        super().__init__("orders")
        self._log = log
        self._commits = commits

    async def may_carry(self, home: LogLocation) -> bool:
        return True

    def stay_at_once(self, xid: Xid, home: LogLocation) -> Vote:
        return Vote(VoteKind.READY)

    async def prepare_or_stay(self, xid: Xid, home: LogLocation) -> Vote:
        return Vote(VoteKind.READY)

    async def commit_carrying(self, branch: Branch, write: Proposal) -> None:
        self.calls.append("commit_carrying")
        if self._commits:
            await self._log.propose(write)
        raise ConnectionError("the connection was lost")


class FullLog(MemoryLog):
    """Responds to the first proposal with `LogFull`, with or without recording it."""

    def __init__(self, *, nothing_written: bool) -> None:
        super().__init__()
        self._nothing_written = nothing_written
        self.verdicts: list[Verdict] = []

    async def propose(self, proposal: Proposal) -> ProposalResult:
        self.verdicts.append(proposal.decision.verdict)
        if len(self.verdicts) > 1:
            return await super().propose(proposal)
        if not self._nothing_written:
            await super().propose(proposal)
        error = LogFull("the quota is reached")
        error.nothing_written = self._nothing_written
        raise error


async def run_transaction(log: MemoryLog, *participants: ScriptedParticipant) -> None:
    async with open_engine(*participants, log=log) as bench, bench.scope() as transaction:
        for participant in participants:
            await transaction.enlist(participant)


async def test_lost_response_to_deciding_commit_commits_the_other_branch() -> None:
    log = ColocatedMemoryLog()
    orders = DisconnectingDatabase(log, commits=True)
    stock = ScriptedParticipant("stock")
    await run_transaction(log, orders, stock)
    assert orders.calls == ["commit_carrying"]
    assert stock.calls == ["prepare", "commit"]


async def test_lost_request_for_deciding_commit_records_an_abort() -> None:
    """Without that record, a request that is only delayed could still commit."""
    log = ColocatedMemoryLog()
    orders = DisconnectingDatabase(log, commits=False)
    stock = ScriptedParticipant("stock")
    with pytest.raises(TransactionAborted):
        await run_transaction(log, orders, stock)
    assert stock.calls == ["prepare", "rollback"]
    await log.open()
    (record,) = (await log.scan(None, 10, unfinished_only=False)).records
    assert record.decision.verdict is Verdict.ABORT


async def test_full_log_that_may_have_recorded_the_commit_is_asked_again() -> None:
    log = FullLog(nothing_written=False)
    orders = ScriptedParticipant("orders")
    stock = ScriptedParticipant("stock")
    await run_transaction(log, orders, stock)
    assert log.verdicts == [Verdict.COMMIT, Verdict.COMMIT]
    assert orders.calls == stock.calls == ["prepare", "commit"]


async def test_full_log_that_wrote_nothing_aborts() -> None:
    log = FullLog(nothing_written=True)
    orders = ScriptedParticipant("orders")
    stock = ScriptedParticipant("stock")
    with pytest.raises(TransactionAborted, match="the quota is reached"):
        await run_transaction(log, orders, stock)
    assert orders.calls == stock.calls == ["prepare", "rollback"]
