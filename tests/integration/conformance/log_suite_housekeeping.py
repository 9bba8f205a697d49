"""Conformance checks for scans, completion records, purging, resources, incidents and closing."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, ProtocolError
from syncpoint.coordinator.log.base import (
    BelowHorizon,
    CompletionRecord,
    DecisionRecord,
    Incident,
    KeyAttempt,
    KeyState,
    Log,
    OperatorDecision,
    Proposal,
    Recorded,
)
from syncpoint.coordinator.model import (
    ABORT,
    BranchOutcomeKind,
    TransactionId,
    Verdict,
    id_floor,
    id_time_ms,
)
from tests.integration.conformance.log_suite import (
    KEY,
    MEMBER,
    LogHarness,
    assert_recorded,
    check,
    finish_all,
    purge,
)

REGISTERED_MS = 1_000


async def scan_ids(log: Log, limit: int, *, unfinished_only: bool = True) -> list[TransactionId]:
    """Return the ids of a full scan, in pages of `limit`."""
    ids: list[TransactionId] = []
    after: TransactionId | None = None
    while True:
        page = await log.scan(after, limit, unfinished_only=unfinished_only)
        assert len(page.records) <= limit
        ids += [record.transaction for record in page.records]
        after = page.after
        if after is None:
            return ids
        assert page.records[-1].transaction == after, "the next page starts where this one ended"


@check
async def scan_is_paginated_in_id_order(harness: LogHarness) -> None:
    log = await harness.open()
    assert await scan_ids(log, 10) == []
    ids = [harness.draw() for _ in range(23)]
    for number, transaction in enumerate(reversed(ids)):
        aborts = number % 3 == 0
        decision = ABORT if aborts else harness.commit(transaction, "orders")
        await log.propose(Proposal(transaction, decision))
    unfinished = [transaction for number, transaction in enumerate(reversed(ids)) if number % 3][
        ::-1
    ]
    for limit in (1, 5, len(unfinished), 23, 24, 1_000):
        assert await scan_ids(log, limit, unfinished_only=False) == ids
        assert await scan_ids(log, limit) == unfinished
    page = await log.scan(ids[10], 2, unfinished_only=False)
    assert [record.transaction for record in page.records] == ids[11:13]
    assert (await log.scan(ids[-1], 5)).records == ()


@check
async def scan_returns_current_records(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    decision = harness.delegated(transaction, "orders", "stock")
    await log.propose(Proposal(transaction, decision, attachment=b"result"))
    await log.finish([CompletionRecord(transaction, decision.branches[1].id)])
    await log.record_answer(transaction, Verdict.COMMIT)
    expected = DecisionRecord(
        transaction, decision, b"result", Verdict.COMMIT, frozenset({decision.branches[1].id})
    )
    assert (await log.scan(None, 10)).records == (expected,)
    assert (await log.read(transaction)).record == expected


@check
async def completion_records_finish_commit_per_branch(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders", "stock", "mail")
    first, second, third = (branch.id for branch in decision.branches)
    await log.propose(Proposal(transaction, decision))
    for marks, ended in (
        ([second], {second}),
        ([second], {second}),
        ([first, second], {first, second}),
        ([third], {first, second, third}),
    ):
        await log.finish([CompletionRecord(transaction, branch) for branch in marks])
        record = (await log.read(transaction)).record
        assert record is not None
        assert record.ended == ended
        assert record.finished == (len(ended) == 3)
        assert await scan_ids(log, 10) == ([] if record.finished else [transaction])


@check
async def completion_record_of_unknown_branch_is_ignored(harness: LogHarness) -> None:
    log = await harness.open()
    transaction, delegated, aborted, absent = (harness.draw() for _ in range(4))
    decisions = {
        transaction: harness.commit(transaction, "orders"),
        delegated: harness.delegated(delegated, "orders"),
        aborted: ABORT,
    }
    unknown_completions = [CompletionRecord(absent, harness.branch(absent, "orders").id)]
    for transaction, decision in decisions.items():
        await log.propose(Proposal(transaction, decision))
        unknown_completions.append(
            CompletionRecord(transaction, harness.branch(transaction, "orders").id)
        )
    last_resource = decisions[delegated].last_resource
    assert last_resource is not None
    unknown_completions.append(CompletionRecord(delegated, last_resource.id))
    await log.finish(unknown_completions)
    for transaction, decision in decisions.items():
        assert (await log.read(transaction)).record == DecisionRecord(transaction, decision)
    assert (await log.read(absent)).record is None
    await log.finish([])


@check
async def purge_deletes_only_finished_records_below_horizon(harness: LogHarness) -> None:
    log = await harness.open()
    aborted, finished, partial, unresolved, unmarked, above = (harness.draw() for _ in range(6))
    done = harness.commit(finished, "orders", "stock")
    half = harness.commit(partial, "orders", "stock")
    delegated = harness.delegated(unresolved, "orders")
    await log.propose(Proposal(aborted, ABORT))
    for decision in (done, half, delegated, harness.commit(unmarked, "orders")):
        transaction = decision.branches[0].xid.transaction
        await log.propose(Proposal(transaction, decision))
    await log.propose(Proposal(above, ABORT))
    await finish_all(log, done)
    await finish_all(log, delegated)
    await log.finish([CompletionRecord(partial, half.branches[0].id)])
    assert await log.forget(100) == 0, "the horizon is below all of them"
    await log.raise_horizon(above)
    assert await log.forget(100) == 2
    assert await scan_ids(log, 100, unfinished_only=False) == [partial, unresolved, unmarked, above]


@check
async def purged_id_cannot_be_proposed_again(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders")
    await one.propose(Proposal(transaction, decision))
    await finish_all(one, decision)
    horizon = await one.raise_horizon(harness.draw())
    assert await one.forget(10) == 1
    for proposed in (decision, ABORT):
        assert await other.propose(Proposal(transaction, proposed)) == BelowHorizon(horizon)
    assert (await other.read(transaction)).record is None
    assert await one.record_answer(transaction, Verdict.COMMIT) is None


@check
async def purge_is_limited_and_oldest_first(harness: LogHarness) -> None:
    log = await harness.open()
    ids = [harness.draw() for _ in range(5)]
    for transaction in ids:
        await log.propose(Proposal(transaction, ABORT))
    await log.raise_horizon(harness.draw())
    assert await log.forget(3) == 3
    assert await scan_ids(log, 10, unfinished_only=False) == ids[3:]
    assert await log.forget(3) == 2
    assert await log.forget(3) == 0


@check
async def resource_is_registered_and_swept(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    assert harness.identity is not None
    floor = id_floor(harness.identity.created_ms)
    resource = await one.register("orders", "system 7, database 5", REGISTERED_MS)
    assert (resource.name, resource.identity) == ("orders", "system 7, database 5")
    assert (resource.clear, resource.swept_ms) == (floor, REGISTERED_MS)
    early, late = harness.draw(), harness.draw()
    now = harness.identity.created_ms + 60_000
    for clear, started_ms, expected in (
        (late, now, (late, now)),
        (early, now - 1, (late, now)),  # an older scan, published late, is ignored
        (early, now + 1, (early, now + 1)),  # the latest one saw more left to do
        (late, now + 1, (late, now + 1)),
    ):
        await other.swept("orders", clear, started_ms)
        again = await one.register("orders", "system 7, database 5", REGISTERED_MS)
        assert (again.clear, again.swept_ms) == expected
    with pytest.raises(ProtocolError, match="stock"):
        await one.swept("stock", late, now)
    await one.register("stock", "system 8, database 1", REGISTERED_MS)
    assert [resource.name for resource in await other.resources()] == ["orders", "stock"]
    for metadata in ("{}", '{"é": 1}'):
        await one.set_metadata("orders", metadata)
        assert await other.read_metadata() == {"orders": metadata}


@check
async def metadata_exchange_is_compare_and_set(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    assert await one.exchange("events/1", "first", None) == "first"
    assert await other.exchange("events/1", "late", None) == "first"
    assert await other.exchange("events/1", "second", "first") == "second"
    assert await one.exchange("events/1", "late", "first") == "second"
    assert await one.exchange("events/2", "late", "never kept") == ""
    calls = [log.exchange("events/1", str(n), "second") for n, log in enumerate((one, other) * 4)]
    (kept,) = set(await asyncio.gather(*calls))
    assert await other.read_metadata() == {"events/1": kept}
    for name in ("events/2", "events/3"):
        await one.exchange(name, "old", None)
    names = ("events/1", "events/2", "events/3")
    expected = (kept, "another", "old")
    calls = [one.exchange(*arguments) for arguments in zip(names, "abc", expected, strict=True)]
    proposed = one.propose(Proposal(harness.draw(), ABORT))  # together with other writes
    assert await asyncio.gather(*calls) == ["a", "old", "c"]
    assert isinstance(await proposed, Recorded)


@check
async def resource_identity_is_pinned_by_unfinished_commits(harness: LogHarness) -> None:
    log = await harness.open()
    await log.register("orders", "old", REGISTERED_MS)
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders")
    await log.propose(Proposal(transaction, decision))
    with pytest.raises(ConfigurationError, match="orders"):
        await log.register("orders", "new", REGISTERED_MS)
    await log.register("kafka", "old", REGISTERED_MS)
    delegated = harness.draw()
    await log.propose(Proposal(delegated, harness.delegated(delegated)))
    with pytest.raises(ConfigurationError, match="kafka"):
        await log.register("kafka", "new", REGISTERED_MS)
    assert [resource.identity for resource in await log.resources()] == ["old", "old"]
    await finish_all(log, decision)
    await log.swept("orders", harness.draw(), id_time_ms(transaction))
    horizon = await log.raise_horizon(harness.draw())
    moved = await log.register("orders", "new", REGISTERED_MS)
    assert (moved.identity, moved.clear) == ("new", horizon), "nothing is known of the new one"
    assert moved in await log.resources()


@check
async def resource_identity_is_not_pinned_by_ended_branches(harness: LogHarness) -> None:
    log = await harness.open()
    for name in ("orders", "stock", "kafka"):
        await log.register(name, "old", REGISTERED_MS)
    transaction = harness.draw()
    decision = harness.delegated(transaction, "orders", "stock")
    await log.propose(Proposal(transaction, decision))
    await log.record_answer(transaction, Verdict.COMMIT)
    await log.finish([CompletionRecord(transaction, decision.branches[0].id)])
    for name in ("orders", "kafka"):
        assert (await log.register(name, "new", REGISTERED_MS)).identity == "new"
    with pytest.raises(ConfigurationError, match="stock"):
        await log.register("stock", "new", REGISTERED_MS)


@check
async def incident_is_kept_until_acknowledged(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders", "stock")
    await one.propose(Proposal(transaction, decision))
    gid = str(decision.branches[0].xid)
    later = Incident(gid, "orders", BranchOutcomeKind.HEURISTIC_ROLLBACK, "it was gone", 2_000)
    earlier = Incident("sp:foreign", "stock", None, "below the horizon", 1_000)
    await one.report(later)
    await one.report(earlier)
    await other.report(Incident(gid, "orders", None, "a second sight", 3_000))
    assert list(await other.incidents()) == [earlier, later]
    assert await other.acknowledge(gid)
    assert not await one.acknowledge(gid)
    assert list(await one.incidents()) == [earlier]
    record = (await one.read(transaction)).record
    assert record is not None and record.ended == {decision.branches[0].id}
    assert await one.acknowledge("sp:foreign")
    assert list(await one.incidents()) == []


@check
async def operator_decision_is_written_once(harness: LogHarness) -> None:
    one, other = await harness.open(), await harness.open()
    assert list(await one.operator_decisions()) == []
    transaction = harness.draw()
    gid = str(harness.branch(transaction, "orders").xid)
    later = OperatorDecision(gid, Verdict.COMMIT, "the payment stands", "ann", 2_000)
    earlier = OperatorDecision(str(transaction), None, "seen", "bob", 1_000)
    assert await one.record_operator_decision(later) == later
    assert await other.record_operator_decision(earlier) == earlier
    for second in (
        OperatorDecision(gid, Verdict.ABORT, "changed my mind", "ann", 3_000),
        OperatorDecision(gid, None, "seen", "bob", 500),
        later,
    ):
        assert await other.record_operator_decision(second) == later
    assert list(await one.operator_decisions()) == [earlier, later]
    assert (await one.read(transaction)).record is None, (
        "an operator decision writes no decision record"
    )


@check
async def operator_decision_race_has_one_winner(harness: LogHarness) -> None:
    logs = [await harness.open() for _ in range(3)]
    for number in range(10):
        verdicts = (Verdict.COMMIT, Verdict.ABORT, None)
        decisions = [
            OperatorDecision(f"gid {number}", verdict, f"reason {index}", "ann", number)
            for index, verdict in enumerate(verdicts)
        ]
        stored = await asyncio.gather(
            *(
                log.record_operator_decision(decision)
                for log, decision in zip(logs, decisions, strict=True)
            )
        )
        assert set(stored) <= set(decisions)
        assert len(set(stored)) == 1
        assert (await logs[0].operator_decisions())[-1] == stored[0]


@check
async def operator_decisions_and_incidents_are_independent(harness: LogHarness) -> None:
    log = await harness.open()
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders")
    await log.propose(Proposal(transaction, decision))
    gid = str(decision.branches[0].xid)
    incident = Incident(gid, "orders", BranchOutcomeKind.HEURISTIC_ROLLBACK, "it was gone", 1_000)
    await log.report(incident)
    word = await log.record_operator_decision(
        OperatorDecision(gid, None, "paid by hand", "ann", 2_000)
    )
    assert list(await log.incidents()) == [incident]
    record = (await log.read(transaction)).record
    assert record is not None and not record.finished
    await log.acknowledge(gid)
    await log.raise_horizon(harness.draw())
    assert await purge(log, 10, keys_before_ms=1 << 46) == 1
    assert list(await log.operator_decisions()) == [word], "operator decisions are never purged"


@check
async def reopening_keeps_everything(harness: LogHarness) -> None:
    log = await harness.open()
    identity = harness.identity
    transaction, pending = harness.draw(), harness.draw()
    decision = harness.commit(transaction, "orders")
    attempt = KeyAttempt(transaction, 10_000, MEMBER)
    await log.name_attempt(KEY, attempt, None)
    record = assert_recorded(
        await log.propose(Proposal(transaction, decision, (KEY,), b"result"))
    ).record
    unfinished = harness.delegated(pending, "orders", "stock")
    await log.propose(Proposal(pending, unfinished))
    await log.finish([CompletionRecord(pending, unfinished.branches[0].id)])
    await log.record_answer(pending, Verdict.COMMIT)
    horizon = await log.raise_horizon(harness.draw())
    resource = await log.register("orders", "system 7", REGISTERED_MS)
    await log.set_metadata("orders", "its past")
    incident = Incident("sp:foreign", "stock", None, "below the horizon", 1_000)
    await log.report(incident)
    word = await log.record_operator_decision(
        OperatorDecision("sp:foreign", Verdict.ABORT, "no such order", "ann", 1_500)
    )
    await harness.close()
    log = await harness.open()
    assert harness.identity == identity
    assert (await log.read(transaction)).record == record
    assert (await log.read(transaction)).horizon == horizon
    assert (await log.scan(None, 10)).records == (
        record,
        DecisionRecord(
            pending, unfinished, b"", Verdict.COMMIT, frozenset({unfinished.branches[0].id})
        ),
    )
    assert await log.read_key(KEY) == KeyState(transaction, True, b"result", attempt)
    assert await log.resources() == (resource,)
    assert await log.read_metadata() == {"orders": "its past"}
    assert list(await log.incidents()) == [incident]
    assert list(await log.operator_decisions()) == [word]


@check
async def close_is_idempotent_and_rejects_later_calls(harness: LogHarness) -> None:
    log, other = await harness.open(), await harness.open()
    await log.close()
    await log.close()
    transaction = harness.draw()
    for call in (log.propose(Proposal(transaction, ABORT)), log.read(transaction)):
        with pytest.raises(LogUnavailable):
            await call
    assert assert_recorded(await other.propose(Proposal(transaction, ABORT))).created


@check
async def close_finishes_accepted_writes(harness: LogHarness) -> None:
    log = await harness.open()
    ids = [harness.draw() for _ in range(50)]
    tasks = [
        asyncio.ensure_future(log.propose(Proposal(transaction, ABORT))) for transaction in ids
    ]
    await asyncio.sleep(0)  # every task has submitted its proposal
    await log.close()
    assert all(assert_recorded(result).created for result in await asyncio.gather(*tasks))
    log = await harness.open()
    assert await scan_ids(log, 100, unfinished_only=False) == ids


@check
async def cancelled_proposal_is_still_written(harness: LogHarness) -> None:
    log = await harness.open()
    ids = [harness.draw() for _ in range(20)]
    tasks = [
        asyncio.ensure_future(
            log.propose(Proposal(transaction, harness.commit(transaction, "orders")))
        )
        for transaction in ids
    ]
    await asyncio.sleep(0)
    for task in tasks[::2]:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for transaction in ids:
        result = assert_recorded(await log.propose(Proposal(transaction, ABORT)))
        assert result.record.decision.verdict is Verdict.COMMIT, "it had been submitted"
