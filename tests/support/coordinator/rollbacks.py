"""Make a decision that a restore then loses, and check that it cannot be made again."""

from __future__ import annotations

from syncpoint.coordinator.log.base import BelowHorizon, Proposal, Recorded
from syncpoint.coordinator.log.incidents import is_restore
from syncpoint.coordinator.model import ABORT, Decision, Verdict

COMMIT = Decision(Verdict.COMMIT)


async def decide(harness, log):
    transaction = harness.draw()
    assert isinstance(await log.propose(Proposal(transaction, COMMIT)), Recorded)
    return transaction


async def assert_fenced(harness, lost):
    restarted = await harness.open()
    assert isinstance(await restarted.propose(Proposal(lost, ABORT)), BelowHorizon)
    (incident,) = await restarted.incidents()
    assert is_restore(incident) and "Decisions made between" in incident.evidence
