"""The log records of a transaction are enough to reconstruct what really happened to it.

Each scenario runs on in-memory participants that record their requests and responses.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest

from syncpoint import HeuristicOutcome, OutcomeUnknown, Status, TransactionAborted
from syncpoint.coordinator.model import Branch, BranchOutcome, BranchOutcomeKind
from syncpoint.testing import assert_atomic, crash_at, lose_response, unreachable
from tests.support.coordinator.log_records import CapturedRecords
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.deadlines import expire
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until, until_blocking

pytestmark = virtual_clock


@pytest.fixture
def shop() -> RecordingShop:
    return RecordingShop()


def levels(records: CapturedRecords, transaction: str) -> dict[str, int]:
    """Return the level of each event logged above DEBUG."""
    above_debug = [record for record in records.of(transaction) if record.levelno > logging.DEBUG]
    return {record.what: record.levelno for record in above_debug}


async def test_commit_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    async with shop.coordinator:
        await shop.sell()
        assert await shop.verdict() == "commit"
    timeline = records.summarize(shop.id)
    heard = ("committed", None)
    assert timeline == shop.truth(["commit"], [("commit", True)], "committed", heard)
    assert timeline.votes == {"stock": "prepared", "ledger": "prepared"}
    assert timeline.ended == {"stock": "finished", "ledger": "finished"}
    assert records.whats(shop.id)[:5] == [
        "begun", "published", "enlisted", "enlisted", "commit-requested",
    ]  # fmt: skip
    assert levels(records, shop.id) == {}
    branches = {
        each.participant: each.branch for each in records.of(shop.id) if each.what == "enlisted"
    }
    for record in records.of(shop.id):
        if hasattr(record, "branch"):
            assert record.branch == branches[record.participant]


async def test_sync_commit_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    def sell() -> None:
        with shop.coordinator.blocking.transaction(timeout=5) as transaction:
            shop.id = transaction.id
            shop.stock.blocking.put("sold", 1)

    async with shop.coordinator:
        await asyncio.to_thread(sell)
    heard = ("committed", None)
    assert records.summarize(shop.id) == shop.truth(
        ["commit"], [("commit", True)], "committed", heard
    )


async def test_one_phase_commit_logs_no_decision_record(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    async with shop.coordinator, shop.coordinator.transaction(timeout=5):
        await shop.stock.put("sold", 1)
    (shop.id,) = records.transactions()
    assert records.summarize(shop.id) == shop.truth([], [], "committed", ("committed", None))
    assert records.one("asked").verb == "commit in one phase"
    assert records.one("answered").verdict == "commit"


async def test_abort_by_vote_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    shop.ledger.refuses = True
    async with shop.coordinator:
        with pytest.raises(TransactionAborted, match="refused"):
            await shop.sell()
        assert await shop.verdict() is None
    heard = ("aborted", "TransactionAborted")
    timeline = records.summarize(shop.id)
    assert timeline == shop.truth([], [], "aborted", heard)
    assert timeline.votes["ledger"] == "aborted" and timeline.ended["stock"] == "finished"
    assert [e.retryable for e in records.of(shop.id) if getattr(e, "vote", "") == "aborted"] == [
        True
    ]


async def test_body_exception_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    async with shop.coordinator:
        with pytest.raises(ZeroDivisionError):
            async with shop.coordinator.transaction() as transaction:
                shop.id = transaction.id
                await shop.stock.put("sold", 1)
                raise ZeroDivisionError("mine")
    heard = ("aborted", "ZeroDivisionError")
    assert records.summarize(shop.id) == shop.truth([], [], "aborted", heard)
    assert records.one("abort-requested").reason == "the body raised ZeroDivisionError"


async def test_rollback_only_transaction_is_logged(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    async with shop.coordinator:
        with pytest.raises(TransactionAborted):
            async with shop.coordinator.transaction() as transaction:
                shop.id = transaction.id
                transaction.abort("enough")
    assert records.summarize(shop.id) == shop.truth(
        [], [], "aborted", ("aborted", "TransactionAborted")
    )
    assert (
        records.one("abort-requested").reason == "it is rollback-only because of TransactionAborted"
    )


async def test_deadline_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    async with shop.coordinator:
        with pytest.raises(TransactionAborted, match="deadline"):
            await shop.sell(timeout=0.05, work=5)
    assert records.summarize(shop.id) == shop.truth(
        [], [], "aborted", ("aborted", "TransactionAborted")
    )
    assert levels(records, shop.id) == {"abort-requested": logging.INFO}
    assert records.one("abort-requested").reason == "the deadline of 0.05 s passed"
    assert records.one("begun").seconds == 0.05


async def test_sync_deadline_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    def sell() -> None:
        with shop.coordinator.blocking.transaction() as transaction:
            shop.id = transaction.id
            expire(transaction)
            until_blocking(lambda: transaction.is_expired)

    async with shop.coordinator:
        with pytest.raises(TransactionAborted, match="deadline"):
            await asyncio.to_thread(sell)
    assert levels(records, shop.id) == {"abort-requested": logging.INFO}


async def test_cancelled_caller_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    async with shop.coordinator:
        with unreachable(shop.ledger):
            caller = asyncio.create_task(shop.sell())
            await until(lambda: "voted" in records.whats(shop.id))
            caller.cancel()
            with pytest.raises(asyncio.CancelledError):
                await caller
        await assert_atomic(shop.coordinator)
    assert records.summarize(shop.id).heard == ("aborted", "CancelledError")


async def test_retry_after_lost_log_response_is_logged(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    async with shop.coordinator:
        with lose_response(shop.coordinator, "propose"):
            await shop.sell()
    heard = ("committed", None)
    assert records.summarize(shop.id) == shop.truth(
        ["commit"], [("commit", True)], "committed", heard
    )
    assert levels(records, shop.id) == {"retry": logging.WARNING}
    retry = records.one("retry", shop.id)
    assert (retry.asked, retry.attempt) == ("the log", 1) and "lost" in retry.error


async def test_branch_retries_warn_only_occasionally(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    async with shop.coordinator:
        with lose_response(shop.ledger, "commit", times=11):
            await shop.sell()
    retries = [record for record in records.of(shop.id) if record.what == "retry"]
    above_debug = [record.attempt for record in retries if record.levelno == logging.WARNING]
    assert ([record.attempt for record in retries], above_debug) == (list(range(1, 12)), [1, 10])
    assert {record.asked for record in retries} == {"ledger"}
    assert records.summarize(shop.id).ended == {"stock": "finished", "ledger": "finished"}


async def test_prepare_timeout_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    async with shop.coordinator:
        with lose_response(shop.ledger, "prepare"), pytest.raises(TransactionAborted):
            await shop.sell()
    timeline = records.summarize(shop.id)
    assert timeline.votes["ledger"] == "aborted" and timeline.heard == (
        "aborted",
        "TransactionAborted",
    )
    silence = records.one("no-answer")
    assert (silence.participant, silence.error) == ("ledger", "AnswerLost")
    assert silence.place.endswith(" lost")
    assert levels(records, shop.id) == {"no-answer": logging.WARNING}


async def test_abort_recorded_by_another_member_is_logged(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    async with shop.coordinator:
        with pytest.raises(TransactionAborted, match="an abort was recorded first"):
            async with shop.coordinator.transaction() as transaction:
                shop.id = transaction.id
                await shop.stock.put("sold", 1)
                assert await shop.coordinator.abort(shop.id) is Status.ABORTED
    heard = ("aborted", "TransactionAborted")
    assert records.summarize(shop.id) == shop.truth(
        ["commit"], [("abort", False)], "aborted", heard
    )
    assert levels(records, shop.id) == {"abort-asked": logging.INFO}
    assert records.one("abort-asked").status is Status.ABORTED


async def test_unresponsive_log_is_logged(
    shop: RecordingShop, records: CapturedRecords, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.transaction.transaction.GRACE_SECONDS", 0.05)
    # A sweep that saw the branches just before they completed would propose again.
    await shop.coordinator.open(sweep=False)
    try:
        with unreachable(shop.coordinator), pytest.raises(OutcomeUnknown):
            await shop.sell(timeout=0.05)
        await until(lambda: "ended" in records.whats(shop.id))
        recorded = await shop.verdict()
        await assert_atomic(shop.coordinator)
    finally:
        await shop.coordinator.close()
    timeline = records.summarize(shop.id)
    assert timeline.heard == ("unknown", "OutcomeUnknown")
    assert timeline.proposed == ["commit", "abort"]
    assert set(timeline.decided) == {(recorded, True)}, "whichever of our proposals came first"
    event_levels = levels(records, shop.id)
    assert (event_levels["told"], event_levels["abort-requested"]) == (
        logging.WARNING,
        logging.INFO,
    )


@pytest.mark.parametrize(
    ("point", "before", "after", "outcome"),
    [
        ("decide:before", [], ["abort"], "aborted"),
        ("decide:after", [], ["commit"], "committed"),
        ("commit:before", ["commit"], ["commit"], "committed"),
    ],
)
async def test_recovery_after_crash_is_logged(
    point: str,
    before: list[str],
    after: list[str],
    outcome: str,
    shop: RecordingShop,
    records: CapturedRecords,
) -> None:
    await shop.coordinator.open(sweep=False)
    async with crash_at(shop.coordinator, point):
        await shop.sell()
    crashed = records.summarize(shop.id)
    assert crashed.votes == {"stock": "prepared", "ledger": "prepared"}
    assert crashed.decided == [(verdict, True) for verdict in before]
    assert (crashed.ended, crashed.outcome) == ({}, None)
    records.all.clear()

    await assert_atomic(shop.coordinator)
    timeline = records.summarize(shop.id)
    assert timeline.ended == {"stock": "finished", "ledger": "finished"}
    assert timeline.ended == shop.truth([], [], None, None).ended
    assert timeline.proposed == ["abort"] and timeline.heard is None
    assert [verdict for verdict, _ in timeline.decided] == after
    assert [ours for _, ours in timeline.decided] == [after == ["abort"]]
    seen, driven = records.one("seen", shop.id), records.one("driven", shop.id)
    assert seen.participants == ["ledger", "stock"]
    assert seen.verdict == (None if after == ["abort"] else "commit")
    assert driven.reason == "its owner is dead"
    assert (records.one("recovered", shop.id).outcome, timeline.outcome) == (outcome, outcome)
    assert levels(records, shop.id) == {"recovered": logging.INFO}


async def test_heuristic_outcome_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    await shop.coordinator.open(sweep=False)
    async with crash_at(shop.coordinator, "commit:before"):
        await shop.sell()
    records.all.clear()
    shop.ledger.store.prepared.clear()  # rolled back externally
    async with shop.coordinator:
        await until(lambda: "recovered" in records.whats(shop.id))
    timeline = records.summarize(shop.id)
    assert timeline.decided == [("commit", False)]
    assert timeline.ended == shop.truth([], [], None, None).ended
    assert timeline.ended == {"stock": "finished", "ledger": "heuristic rollback"}
    error = records.one("heuristic")
    assert (error.participant, error.ending) == ("ledger", "heuristic rollback")
    assert "holds no branch" in error.evidence
    expected = {"heuristic": logging.ERROR, "recovered": logging.INFO}
    assert levels(records, shop.id) == expected


async def test_heuristic_outcome_raised_to_caller_is_logged(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    shop.ledger.ending = BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, "nobody knows")
    async with shop.coordinator:
        with pytest.raises(HeuristicOutcome):
            await shop.sell()
    timeline = records.summarize(shop.id)
    assert timeline.heard == ("committed", "HeuristicOutcome")
    assert timeline.ended == {"stock": "finished", "ledger": "heuristic hazard"}
    assert levels(records, shop.id) == {"heuristic": logging.ERROR}


async def test_participant_bug_is_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    async def lies(branch: Branch) -> Any:
        raise RuntimeError("a row of the user")

    shop.stock.commit_one_phase = lies  # type: ignore[method-assign]
    async with shop.coordinator:
        with pytest.raises(OutcomeUnknown):
            async with shop.coordinator.transaction(timeout=0.05):
                await shop.stock.put("sold", 1)
        broken = records.one("broken")
        assert broken.levelno == logging.CRITICAL and broken.error == "RuntimeError"
        assert broken.place.endswith(" lies")
    assert "a row of the user" not in records.texts()
