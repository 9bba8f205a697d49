"""Logging of the protocol's rarer events. Logging never changes behaviour."""

from __future__ import annotations

import logging
import random
from functools import partial

import pytest

from syncpoint import OutcomeUnknown
from syncpoint.coordinator.engine.transaction_logging import (
    DebugTransactionLogger,
    TransactionLogger,
)
from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.events import (
    AbortRequested,
    ClaimConflict,
    CommitRequested,
    Decided,
    Enlisted,
    Event,
    Finished,
    NotRecorded,
    ProposalRejected,
    Published,
    Resolved,
    ResourceDecided,
    Voted,
)
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Claim,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.protocol import Phase, TransactionStateMachine
from tests.support.coordinator.log_records import CapturedRecords

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
OTHER = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a12")
KEY = Claim("key", "order-1")
PREPARED = Vote(VoteKind.PREPARED)


def branch(digit: str, name: str) -> Branch:
    return Branch(Xid(LogId("c" * 16), MemberId("d" * 16), ID, BranchId(digit * 16)), name)


A, B = branch("a", "stock"), branch("b", "broker")
DELEGATED = Decision(Verdict.DELEGATED, (A,), B)


def log_events(logger: DebugTransactionLogger, *events: Event) -> None:
    for event in events:
        logger.step(event)


def test_last_resource_is_logged(records: CapturedRecords) -> None:
    logger = DebugTransactionLogger(TransactionStateMachine(ID), 5.0, ())
    log_events(logger, Enlisted(A), Enlisted(B, last_resource=True), CommitRequested())
    log_events(logger, Voted(A.id, PREPARED), Voted(B.id, PREPARED), Decided(DELEGATED))
    log_events(
        logger,
        ResourceDecided(Verdict.COMMIT),
        Resolved(Verdict.COMMIT),
        Finished(A.id),
    )
    requests = [
        (record.participant, record.verb) for record in records.of(ID) if record.what == "asked"
    ]
    assert requests == [
        ("stock", "prepare"), ("broker", "prepare"), ("broker", "commit and decide"),
        ("stock", "commit"),
    ]  # fmt: skip
    assert records.whats(ID)[8:] == [
        "proposed", "decided", "asked", "answered", "recording-answer", "resolved", "asked",
        "finished", "ended",
    ]  # fmt: skip
    for what in ("answered", "recording-answer", "resolved"):
        assert records.one(what).verdict is Verdict.COMMIT
    assert records.summarize(ID).decided == [("delegated", True)]


def test_key_held_by_another_transaction_is_logged(records: CapturedRecords) -> None:
    logger = DebugTransactionLogger(TransactionStateMachine(ID, claims=(KEY,)), 5.0, (KEY,))
    log_events(
        logger,
        Enlisted(A),
        CommitRequested(),
        Voted(A.id, PREPARED),
        ClaimConflict(KEY, OTHER),
    )
    held = records.one("claim-held")
    assert (held.key, held.holder) == ("order-1", OTHER)
    log_events(logger, Decided(ABORT))
    assert records.summarize(ID).decided == [("abort", False)]
    assert records.of(ID)[-1].verb == "roll back"


def test_abort_after_lost_response_may_be_our_own(records: CapturedRecords) -> None:
    logger = DebugTransactionLogger(TransactionStateMachine(ID), 5.0, ())
    log_events(
        logger,
        Enlisted(A),
        CommitRequested(),
        Voted(A.id, PREPARED),
        AbortRequested("late"),
    )
    logger.attempt_failed("the log", 1, ConnectionError("lost"))
    log_events(logger, Decided(ABORT))
    assert records.summarize(ID).decided == [("abort", None)]
    logger.wrote_decision = True
    log_events(logger, Decided(ABORT))
    assert records.summarize(ID).decided[-1] == ("abort", True)


def test_unknown_outcome_warns_even_without_debug_logging(records: CapturedRecords) -> None:
    logger = TransactionLogger(TransactionStateMachine(ID))
    logger.caller_result(None)
    logger.caller_result(ValueError())
    logger.caller_result(OutcomeUnknown("silence", transaction_id=ID))
    outcome_record = records.one("told")
    assert (outcome_record.levelno, outcome_record.outcome, outcome_record.phase) == (
        logging.WARNING,
        "unknown",
        "active",
    )


def test_logging_changes_nothing_and_never_fails(records: CapturedRecords) -> None:
    heuristic = BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, "nobody knows")
    votes = (PREPARED, Vote(VoteKind.READ_ONLY), Vote(VoteKind.ABORTED, reason="no"))
    decisions = (ABORT, DELEGATED, Decision(Verdict.COMMIT, (A, B)), Decision(Verdict.COMMIT, (A,)))
    events: list[Event] = [
        Enlisted(A, one_phase=True), Enlisted(A), Enlisted(B, last_resource=True), Enlisted(B),
        Enlisted(B, vote=PREPARED), Published(), CommitRequested(), AbortRequested("enough"),
        ProposalRejected(), ClaimConflict(KEY, OTHER), NotRecorded("full"),
        *(Voted(item.id, vote) for item in (A, B) for vote in votes),
        *(Decided(item) for item in decisions),
        *(kind(verdict) for kind in (ResourceDecided, Resolved) for verdict in Verdict),
        *(Finished(item.id, ending) for item in (A, B) for ending in (heuristic, BranchOutcome())),
    ]  # fmt: skip
    phases = set()
    for seed in range(400):
        chance = random.Random(seed)
        claims = chance.choice([(), (KEY,)])
        make = chance.choice([partial(TransactionStateMachine, ID, claims=claims), in_doubt])
        silent, core = make(), make()
        logger = DebugTransactionLogger(core, 5.0, claims)
        for _ in range(40):
            event = chance.choice(events)
            try:
                actions = silent.step(event)
            except ProtocolError:
                with pytest.raises(ProtocolError):
                    logger.step(event)
                continue
            assert logger.step(event) == actions, f"seed {seed}"
            phases.add(core.phase)
    assert phases == set(Phase) - {Phase.IN_DOUBT}
    assert {"answered", "claim-held", "refused", "finished"} <= set(records.whats(ID))


def in_doubt() -> TransactionStateMachine:
    return TransactionStateMachine.in_doubt(ID, [A])
