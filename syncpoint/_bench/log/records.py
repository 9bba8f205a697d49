"""Synthetic log records that resemble a transfer's: a commit of two branches with tokens."""

from __future__ import annotations

import random

from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
)
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken

PARTICIPANTS = ("accounts", "ledger")


class CommitFactory:
    """Creates commit decisions for one member, with branch ids generated from `seed`."""

    def __init__(self, log: LogId, seed: int = 0) -> None:
        self._log = log
        self._rng = random.Random(seed)
        self._member = MemberId(self._random_id())
        # As large as real ones: an xid8, a system identifier and a timeline.
        self._tokens = [
            PostgresBranchToken(10_000_000 + index, 7 << 60, 1).encode() for index in range(2)
        ]

    def create_decision(self, transaction: TransactionId) -> Decision:
        """Return a decision to commit `transaction` in both databases."""
        branches = [
            Branch(
                Xid(self._log, self._member, transaction, BranchId(self._random_id())),
                participant,
                token,
            )
            for participant, token in zip(PARTICIPANTS, self._tokens, strict=True)
        ]
        return Decision(Verdict.COMMIT, tuple(branches))

    def _random_id(self) -> str:
        return f"{self._rng.getrandbits(64):016x}"
