"""Conformance checks that every decision log implementation must pass.

`CHECKS` maps a name to an async function of a `LogHarness`, which opens one log any number of
times, as several coordinators would. A check fails with an AssertionError.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import (
    BelowHorizon,
    CompletionRecord,
    DecisionRecord,
    KeyState,
    Log,
    LogIdentity,
    Proposal,
    Recorded,
)
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    Claim,
    Decision,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)

MEMBER = MemberId("00000000000000aa")
KEY = Claim("key", "order 17")
OTHER_KEY = Claim("key", "order 18")


class LogHarness:
    """Opens handles on one log and builds test data for it. `make` returns an unopened handle."""

    def __init__(self, make: Callable[[], Log]) -> None:
        self._make = make
        self._opened: list[Log] = []
        self.identity: LogIdentity | None = None
        self._id_count = 0

    async def open(self) -> Log:
        log = self._make()
        self.identity = await log.open()
        self._opened.append(log)
        return log

    async def close(self) -> None:
        """Close every handle, as if all processes ended."""
        for log in self._opened:
            await log.close()
        self._opened.clear()

    def draw(self) -> TransactionId:
        """Return an id later than all previous ones and than the log's creation."""
        assert self.identity is not None
        self._id_count += 1
        floor = id_floor(self.identity.created_ms + self._id_count)
        return TransactionId(floor[:-12] + secrets.token_hex(6))

    def commit(
        self, transaction: TransactionId, *participants: str, verdict: Verdict = Verdict.COMMIT
    ) -> Decision:
        """Return a commit decision with one branch for each participant."""
        named = tuple(self.branch(transaction, name) for name in participants)
        return Decision(verdict, named)

    def branch(self, transaction: TransactionId, participant: str) -> Branch:
        assert self.identity is not None
        xid = Xid(self.identity.id, MEMBER, transaction, BranchId(secrets.token_hex(8)))
        return Branch(xid, participant, b"token of " + participant.encode())

    def delegated(self, transaction: TransactionId, *participants: str) -> Decision:
        """Return a decision delegated to a last resource, with one branch for each participant."""
        decision = self.commit(transaction, *participants, verdict=Verdict.DELEGATED)
        return Decision(decision.verdict, decision.branches, self.branch(transaction, "kafka"))


Check = Callable[[LogHarness], Awaitable[None]]
CHECKS: dict[str, Check] = {}


def check(function: Check) -> Check:
    CHECKS[function.__name__] = function
    return function


def assert_recorded(result: object) -> Recorded:
    assert isinstance(result, Recorded), result
    return result


async def purge(log: Log, limit: int, *, keys_before_ms: int) -> int:
    """Purge records and then keys, as a sweep does, and return the number of records."""
    records = await log.forget(limit)
    await log.forget_keys(limit, since_ms=0, before_ms=keys_before_ms)
    return records


async def finish_all(log: Log, decision: Decision) -> None:
    await log.finish(
        [CompletionRecord(branch.xid.transaction, branch.id) for branch in decision.branches]
    )


@check
async def commit_is_recorded_as_proposed(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders", "stock")
    result = assert_recorded(
        await log.propose(Proposal(transaction, decision, attachment=b"result"))
    )
    assert result.created
    assert result.record == DecisionRecord(transaction, decision, b"result")
    assert (await log.read(transaction)).record == result.record


@check
async def abort_is_finished_and_keeps_no_attachment(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    proposal = Proposal(transaction, ABORT, (KEY,), b"result")
    record = assert_recorded(await log.propose(proposal)).record
    assert record == DecisionRecord(transaction, ABORT)
    assert record.finished
    assert (await log.read(transaction)).record == record
    assert await log.read_key(KEY) == KeyState()


@check
async def repeated_proposal_finds_its_own_record(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    proposal = Proposal(
        transaction, harness.commit(transaction, "orders"), (KEY, OTHER_KEY), b"result"
    )
    first = assert_recorded(await log.propose(proposal))
    again = assert_recorded(await log.propose(proposal))
    assert again.record == first.record
    assert (first.created, again.created) == (True, False)


@check
async def racing_proposals_agree(harness: LogHarness) -> None:
    logs = [await harness.open() for _ in range(3)]
    for _ in range(20):
        transaction = harness.draw()
        proposals = [
            Proposal(transaction, ABORT if n % 2 else harness.commit(transaction, f"p{n}"))
            for n in range(6)
        ]
        results = await asyncio.gather(
            *(logs[n % 3].propose(proposal) for n, proposal in enumerate(proposals))
        )
        records = [assert_recorded(result).record for result in results]
        assert all(record == records[0] for record in records)
        winners = [n for n, result in enumerate(results) if assert_recorded(result).created]
        assert len(winners) == 1
        assert records[0].decision == proposals[winners[0]].decision


@check
async def first_proposal_wins(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    for first_aborts in (True, False):
        transaction = harness.draw()
        commit = harness.commit(transaction, "orders")
        first, second = (ABORT, commit) if first_aborts else (commit, ABORT)
        await one.propose(Proposal(transaction, first))
        result = assert_recorded(await other.propose(Proposal(transaction, second)))
        assert result.record.decision == first
        assert not result.created
        assert (await one.read(transaction)).record == result.record


@check
async def duplicates_proposed_together_are_taken_in_order(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    commit = harness.commit(transaction, "orders")
    decisions = [commit, ABORT, commit, ABORT]
    results = await asyncio.gather(
        *(log.propose(Proposal(transaction, decision)) for decision in decisions)
    )
    assert [assert_recorded(result).created for result in results] == [True, False, False, False]
    assert {assert_recorded(result).record.decision.verdict for result in results} == {
        Verdict.COMMIT
    }


@check
async def horizon_rejects_older_proposals(harness: LogHarness) -> None:
    log = await harness.open()
    early, late = harness.draw(), harness.draw()
    horizon = await log.raise_horizon(late)
    assert horizon == late
    assert await log.propose(Proposal(early, harness.commit(early, "orders"))) == BelowHorizon(late)
    assert await log.propose(Proposal(early, ABORT)) == BelowHorizon(late)
    reading = await log.read(early)
    assert (reading.record, reading.horizon) == (None, late)
    assert assert_recorded(await log.propose(Proposal(late, ABORT))).created


@check
async def id_older_than_log_is_rejected(harness: LogHarness) -> None:
    log = await harness.open()
    assert harness.identity is not None
    old = id_floor(harness.identity.created_ms - 1)
    result = await log.propose(Proposal(old, ABORT))
    assert result == BelowHorizon(id_floor(harness.identity.created_ms))


@check
async def existing_record_is_returned_below_horizon(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    proposal = Proposal(transaction, harness.commit(transaction, "orders"), (KEY,))
    first = assert_recorded(await log.propose(proposal))
    await log.raise_horizon(harness.draw())
    for decision in (proposal.decision, ABORT):
        again = assert_recorded(await log.propose(Proposal(transaction, decision, (KEY,))))
        assert again == Recorded(first.record, created=False)


@check
async def horizon_check_is_atomic_with_write(harness: LogHarness) -> None:
    """Once a read finds no record for an id below the horizon, none is ever written."""
    one, other = await harness.open(), await harness.open()
    for submitted in (True, False) * 10:
        transaction, later = harness.draw(), harness.draw()
        proposing = asyncio.ensure_future(one.propose(Proposal(transaction, ABORT)))
        if submitted:
            await asyncio.sleep(0)
        await other.raise_horizon(later)
        observed = (await other.read(transaction)).record
        result = await proposing
        stored = (await other.read(transaction)).record
        assert isinstance(result, BelowHorizon) == (stored is None)
        assert stored == observed


@check
async def horizon_only_rises(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    early, late = harness.draw(), harness.draw()
    assert await one.raise_horizon(late) == late
    assert await other.raise_horizon(early) == late
    assert (await one.read(early)).horizon == late
    assert isinstance(await one.propose(Proposal(early, ABORT)), BelowHorizon)


@check
async def last_resource_verdict_is_final(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    transaction = harness.draw()
    decision = harness.delegated(transaction, "orders")
    record = assert_recorded(
        await one.propose(Proposal(transaction, decision, (KEY,), b"result"))
    ).record
    assert record == DecisionRecord(transaction, decision, b"result")
    await finish_all(one, decision)
    unresolved = (await one.read(transaction)).record
    assert unresolved is not None and not unresolved.finished
    assert await one.read_key(KEY) == KeyState(transaction)
    assert await one.record_answer(transaction, Verdict.COMMIT) is Verdict.COMMIT
    assert await other.record_answer(transaction, Verdict.ABORT) is Verdict.COMMIT
    resolved = (await other.read(transaction)).record
    assert resolved is not None and resolved.finished
    assert resolved.answer is Verdict.COMMIT
    assert await one.read_key(KEY) == KeyState(transaction, True, b"result")


@check
async def last_resource_verdict_needs_delegated_decision(harness: LogHarness) -> None:
    log = await harness.open()
    absent, aborted, committed, delegated = (harness.draw() for _ in range(4))
    await log.propose(Proposal(aborted, ABORT))
    await log.propose(Proposal(committed, harness.commit(committed, "orders")))
    await log.propose(Proposal(delegated, harness.delegated(delegated)))
    assert await log.record_answer(absent, Verdict.COMMIT) is None
    for transaction, verdict in (
        (aborted, Verdict.COMMIT),
        (committed, Verdict.COMMIT),
        (delegated, Verdict.DELEGATED),
    ):
        with pytest.raises(ProtocolError):
            await log.record_answer(transaction, verdict)
    record = (await log.read(delegated)).record
    assert record is not None and record.answer is None


@check
async def reads_are_linearizable(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    for _ in range(20):
        transaction = harness.draw()
        assert (await other.read(transaction)).record is None
        claim = Claim("key", transaction)
        decision = harness.commit(transaction, "orders")
        await one.propose(Proposal(transaction, decision, (claim,)))
        reading, state = await asyncio.gather(other.read(transaction), other.read_key(claim))
        assert reading.record == DecisionRecord(transaction, decision)
        assert state == KeyState(transaction, True)
