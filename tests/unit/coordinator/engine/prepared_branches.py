"""Branches and records that a dead or slow coordinator leaves behind."""

from __future__ import annotations

import itertools

from syncpoint.coordinator.log.base import (
    Proposal,
)
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.unit.scripted import EngineHarness, ScriptedParticipant

DEAD = MemberId("d" * 16)
OTHER = MemberId("e" * 16)
_numbers = itertools.count()


def new_id(ago_ms: int = -10) -> TransactionId:
    """Generate an id slightly above a new log's horizon, unless an older one is requested."""
    return id_floor(now_ms() - ago_ms)


def leave_prepared(
    bench: EngineHarness,
    participant: ScriptedParticipant,
    transaction: TransactionId,
    member: MemberId = DEAD,
) -> Branch:
    """Leave a prepared branch in a participant, as a dead or slow coordinator would."""
    number = BranchId(f"{next(_numbers):016x}")
    xid = Xid(bench.engine.identity.id, member, transaction, number)
    branch = Branch(xid, participant.name)
    participant.prepared[str(xid)] = branch
    return branch


async def record(bench: EngineHarness, transaction: TransactionId, *branches: Branch) -> None:
    decision = Decision(Verdict.COMMIT, branches)
    await bench.log.propose(Proposal(transaction, decision))
