"""Validation and order of effects in `syncpoint resolve` and `forget`, on an in-memory log."""

from __future__ import annotations

import asyncio
import getpass
import itertools
import json
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from syncpoint._operations.admin import resolve
from syncpoint._operations.admin.resolve import parse_order
from syncpoint._operations.cli import recovery
from syncpoint._operations.cli.identity import operator_name
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.base import Incident, Log, OperatorDecision, Proposal
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.coordinator.log_records import CapturedRecords
from tests.unit.scripted import ScriptedParticipant

DEAD = MemberId("d" * 16)
_numbers = itertools.count(1)


class ResolveHarness:
    """A log with one scripted participant, whose branches and responses the test controls."""

    def __init__(self) -> None:
        self.stock = ScriptedParticipant("stock")
        self.log_url = f"memory:resolve-{next(_numbers)}"
        self.coordinator = self.create_coordinator(self.stock)
        self.log_id, self.newest = self.with_log(self._identity)

    def create_coordinator(self, *participants: ScriptedParticipant) -> Coordinator:
        return Coordinator(self.log_url, cluster="test", participants=participants)

    async def _identity(self, log: Log) -> tuple[LogId, TransactionId]:
        identity = await log.open()
        return identity.id, id_floor(identity.created_ms + 1)

    def with_log[T](self, work: Callable[[Log], Awaitable[T]]) -> T:
        async def opened() -> T:
            async with self.coordinator:
                return await work(self.coordinator._require_engine().log)

        return asyncio.run(opened())

    def branch(self, *, old: bool = False) -> Branch:
        """Return a branch of a dead member; with `old`, it is below the horizon."""
        transaction = id_floor(now_ms() - 3_600_000) if old else self.newest
        number = BranchId(f"{next(_numbers):016x}")
        return Branch(Xid(self.log_id, DEAD, transaction, number), "stock")

    def quarantined(self, *, kind: BranchOutcomeKind | None = None, held: bool = True) -> Branch:
        branch = self.branch(old=True)
        if held:
            self.stock.prepared[str(branch.xid)] = branch
        incident = Incident(str(branch.xid), "stock", kind, "as the test says", now_ms())
        self.with_log(lambda log: log.report(incident))
        return branch

    def record(self, branch: Branch, decision: Decision) -> None:
        self.with_log(lambda log: log.propose(Proposal(branch.xid.transaction, decision)))

    def operator_decisions(self) -> list[OperatorDecision]:
        return list(self.with_log(lambda log: log.operator_decisions()))

    def incidents(self) -> list[Incident]:
        return list(self.with_log(lambda log: log.incidents()))

    def resolve(self, branch: Branch, verb: str, *, dry_run: bool = False) -> int:
        branch_id = None if verb == "abort" else branch.id
        transaction, by = branch.xid.transaction, operator_name()
        order = parse_order(transaction, verb, branch_id, "why", by=by, dry_run=dry_run)
        return recovery.run_resolve(self.coordinator, order, as_json=False)

    def forget(self, branch: Branch) -> int:
        return recovery.run_forget(
            self.coordinator, branch.xid.transaction, "mended", as_json=False
        )


@pytest.fixture
def harness() -> ResolveHarness:
    return ResolveHarness()


@pytest.mark.parametrize("verb", ["commit", "rollback"])
def test_decision_is_recorded_before_branch_is_resolved(harness: ResolveHarness, verb: str) -> None:
    branch = harness.quarantined()
    harness.stock.failures[verb] = 1
    with pytest.raises(TransactionError, match="has been recorded; run the same command again"):
        harness.resolve(branch, verb)
    assert [decision.subject for decision in harness.operator_decisions()] == [str(branch.xid)]
    assert len(harness.incidents()) == 1 and harness.stock.prepared


def test_decision_is_logged_once(harness: ResolveHarness, records: CapturedRecords) -> None:
    me = f"{getpass.getuser()}@{socket.gethostname()}"

    def logged_decision() -> tuple[Any, ...]:
        record = records.one("word")
        records.all.clear()
        assert (record.name, record.levelname) == ("syncpoint.commands", "WARNING")
        return record.transaction, record.branch, record.verdict, record.by, record.reason

    branch = harness.quarantined()
    assert harness.resolve(branch, "commit", dry_run=True) == 0
    harness.stock.failures["commit"] = 1
    with pytest.raises(TransactionError):
        harness.resolve(branch, "commit")
    assert f"operator decision: commit branch {branch.id}, by {me}: why" in records.texts()
    assert logged_decision() == (branch.xid.transaction, branch.id, Verdict.COMMIT, me, "why")
    assert harness.resolve(branch, "commit") == 0
    assert harness.resolve(branch, "rollback") == 4
    assert "word" not in records.whats(branch.xid.transaction), "it was given before"

    young = harness.branch()
    harness.stock.prepared[str(young.xid)] = young
    assert harness.resolve(young, "abort") == 0
    assert logged_decision() == (young.xid.transaction, None, Verdict.ABORT, me, "why")
    assert harness.resolve(young, "abort") == 0
    assert "word" not in records.whats(young.xid.transaction), "abort stood already"

    hazard = harness.quarantined(kind=BranchOutcomeKind.HEURISTIC_HAZARD, held=False)
    assert harness.forget(hazard) == 0
    assert logged_decision() == (hazard.xid.transaction, hazard.id, None, me, "mended")


def test_decision_can_be_repeated_but_not_changed(
    harness: ResolveHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    branch = harness.quarantined()
    harness.stock.failures["commit"] = 1
    with pytest.raises(TransactionError):
        harness.resolve(branch, "commit")
    for dry_run in (True, False):
        assert harness.resolve(branch, "rollback", dry_run=dry_run) == 4
        errors = capsys.readouterr().err
        assert "a different decision is already recorded" in errors and ": why; " in errors
    assert "rollback" not in harness.stock.calls
    assert harness.resolve(branch, "commit") == 0
    assert harness.incidents() == [] and not harness.stock.prepared
    assert [decision.verdict for decision in harness.operator_decisions()] == [Verdict.COMMIT]


def test_concurrent_operator_decision_wins(
    harness: ResolveHarness, monkeypatch: pytest.MonkeyPatch, records: CapturedRecords
) -> None:
    """The other decision is recorded between our check and our write."""
    branch = harness.quarantined()
    other = OperatorDecision(str(branch.xid), Verdict.ABORT, "other", "bob@host", now_ms())

    async def not_yet(*_: Any) -> str:
        await harness.coordinator._require_engine().log.record_operator_decision(other)
        return ""

    monkeypatch.setattr(resolve, "_check_earlier_decisions", not_yet)
    assert harness.resolve(branch, "commit") == 4
    assert harness.operator_decisions() == [other] and "commit" not in harness.stock.calls
    assert "word" not in records.whats(branch.xid.transaction), "nobody here has given it"


@pytest.mark.parametrize(
    ("stands", "verb", "code"),
    [
        (Verdict.COMMIT, "commit", 0),
        (Verdict.COMMIT, "rollback", 4),
        (Verdict.ABORT, "rollback", 0),
        (Verdict.ABORT, "commit", 4),
        (Verdict.DELEGATED, "commit", 4),
        (Verdict.DELEGATED, "rollback", 4),
        (None, "rollback", 0),
        (None, "commit", 4),
    ],
)
def test_resolve_never_contradicts_log_record(
    harness: ResolveHarness, stands: Verdict | None, verb: str, code: int
) -> None:
    """None means that a commit is recorded which does not name the branch."""
    branch = harness.branch()
    harness.stock.prepared[str(branch.xid)] = branch
    decision = {
        Verdict.COMMIT: Decision(Verdict.COMMIT, (branch,)),
        Verdict.ABORT: ABORT,
        Verdict.DELEGATED: Decision(Verdict.DELEGATED, (branch,), harness.branch()),
        None: Decision(Verdict.COMMIT, (harness.branch(),)),
    }[stands]
    harness.record(branch, decision)
    incident = Incident(str(branch.xid), "stock", None, "before the log was restored", now_ms())
    harness.with_log(lambda log: log.report(incident))
    harness.stock.calls.clear()
    assert harness.resolve(branch, verb) == code
    assert (verb in harness.stock.calls) == (code == 0) == bool(harness.operator_decisions())


def test_resolve_requires_quarantined_branch(
    harness: ResolveHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    prepared = harness.branch(old=True)
    harness.stock.prepared[str(prepared.xid)] = prepared
    hazard = harness.quarantined(kind=BranchOutcomeKind.HEURISTIC_HAZARD)
    for branch, expected in ((prepared, "is not quarantined"), (hazard, "syncpoint forget")):
        assert harness.resolve(branch, "rollback") == 4
        assert expected in capsys.readouterr().err
    assert "rollback" not in harness.stock.calls and harness.operator_decisions() == []


def test_resolve_reports_heuristic_outcome_with_evidence(
    harness: ResolveHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    branch = harness.quarantined()
    harness.stock.endings["commit"] = BranchOutcome(
        BranchOutcomeKind.HEURISTIC_ROLLBACK, "somebody was faster"
    )
    assert harness.resolve(branch, "commit") == 0
    assert "ended otherwise: heuristic rollback (somebody was faster)" in capsys.readouterr().out
    assert harness.incidents() == []


def test_resolve_reports_unconfigured_participant(harness: ResolveHarness) -> None:
    branch = harness.quarantined()
    harness.coordinator = harness.create_coordinator()
    with pytest.raises(TransactionError, match="stock is not configured here; nothing was rec"):
        harness.resolve(branch, "commit")
    assert harness.operator_decisions() == []
    assert harness.forget(branch) == 4, "it may still be prepared there"
    assert harness.operator_decisions() == [] and len(harness.incidents()) == 1


def test_resolve_rejects_abort_of_delegated_transaction(
    harness: ResolveHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    branch, last = harness.branch(), harness.branch()
    harness.record(branch, Decision(Verdict.DELEGATED, (branch,), last))
    assert harness.resolve(branch, "abort") == 4
    assert "delegated to its last resource, stock" in capsys.readouterr().err
    transaction = branch.xid.transaction
    harness.with_log(lambda log: log.record_answer(transaction, Verdict.ABORT))
    harness.stock.prepared[str(branch.xid)] = branch
    assert harness.resolve(branch, "abort") == 0
    assert not harness.stock.prepared and harness.operator_decisions() == []


def test_resolve_leaves_failed_rollback_to_sweep(
    harness: ResolveHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    branch = harness.branch()
    harness.stock.prepared[str(branch.xid)] = branch
    harness.stock.failures["rollback"] = 1
    assert harness.resolve(branch, "abort") == 3
    output, errors = capsys.readouterr()
    assert "abort is recorded; to be rolled back in stock" in output
    assert "the sweep of a service tries again" in errors and errors.count("\n") == 1


def test_concurrent_commit_wins_over_abort(
    harness: ResolveHarness, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    branch = harness.branch()
    commit = Proposal(branch.xid.transaction, Decision(Verdict.COMMIT, (branch,)))
    propose = resolve._propose_abort

    async def too_late(log: Log, transaction: TransactionId) -> Any:
        await log.propose(commit)
        return await propose(log, transaction)

    monkeypatch.setattr(resolve, "_propose_abort", too_late)
    assert harness.resolve(branch, "abort") == 4
    assert "is committed, which cannot be undone" in capsys.readouterr().err
    assert "rollback" not in harness.stock.calls


def test_resolve_json_reports_rejection(
    harness: ResolveHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    branch = harness.quarantined(held=False)
    order = parse_order(branch.xid.transaction, "commit", branch.id, "why", by="me")
    assert recovery.run_resolve(harness.coordinator, order, as_json=True) == 4
    report = json.loads(capsys.readouterr().out)
    assert (report["exit_code"], report["asked"], report["said"]) == (4, "commit", "")
    assert "is not prepared in stock any more" in report["refused"]
