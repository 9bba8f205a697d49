"""A service over two in-memory participants that record their votes and outcomes."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator import testing
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    BranchOutcome,
    TransactionId,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.memory import Memory
from tests.support.coordinator.log_records import TransactionSummary


class RecordingMemory(Memory):
    """A participant that records its transactions, votes and branch outcomes."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.refuses = False
        self.ending: BranchOutcome | None = None
        """If set, `commit` returns this outcome instead of committing."""
        self.took_part: list[str] = []
        self.votes: dict[str, str] = {}
        self.ended: dict[str, str] = {}

    async def _enlist(self, transaction: GlobalTransaction) -> BranchId:
        known = transaction in self._xids
        branch = await super()._enlist(transaction)
        if not known:
            self.took_part.append(self._xids[transaction].transaction)
        return branch

    async def prepare(self, xid: Xid) -> Vote:
        vote = await super().prepare(xid)
        if self.refuses:
            vote = Vote(VoteKind.ABORTED, reason="refused", retryable=True)
        self.votes[xid.transaction] = str(vote.kind)
        return vote

    async def commit(self, branch: Branch) -> BranchOutcome:
        branch_outcome = self.ending or await super().commit(branch)
        self.ended[branch.xid.transaction] = str(branch_outcome.kind)
        return branch_outcome

    async def rollback(self, branch: Branch) -> BranchOutcome:
        branch_outcome = await super().rollback(branch)
        self.ended[branch.xid.transaction] = str(branch_outcome.kind)
        return branch_outcome


class RecordingShop:
    """Two stores, a coordinator, and one transaction over both."""

    def __init__(self) -> None:
        self.stock, self.ledger = RecordingMemory("stock"), RecordingMemory("ledger")
        self.coordinator = testing.coordinator(self.stock, self.ledger)
        self.id = ""

    async def sell(self, timeout: float = 5.0, work: float = 0.0) -> None:
        async with self.coordinator.transaction(timeout=timeout) as transaction:
            self.id = transaction.id
            await self.stock.put("sold", 1)
            await self.ledger.put("paid", 1)
            await asyncio.sleep(work)  # timing: the minimum duration of the body

    async def verdict(self) -> str | None:
        """Return the verdict stored in the log."""
        record = (await self.coordinator._require_engine().log.read(TransactionId(self.id))).record
        return None if record is None else str(record.decision.verdict)

    def truth(
        self,
        proposed: list[str],
        decided: list[tuple[str, bool | None]],
        outcome: str | None,
        heard: tuple[str, str | None] | None,
    ) -> TransactionSummary:
        """Build the expected summary from the participants' own records."""
        stores = (self.stock, self.ledger)
        return TransactionSummary(
            {store.name for store in stores if self.id in store.took_part},
            {store.name: store.votes[self.id] for store in stores if self.id in store.votes},
            proposed,
            decided,
            {store.name: store.ended[self.id] for store in stores if self.id in store.ended},
            outcome,
            heard,
        )
