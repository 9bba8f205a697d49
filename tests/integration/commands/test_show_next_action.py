"""The next action that `syncpoint show` predicts for each kind of transaction, without I/O."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from syncpoint._operations.admin.next_action import (
    NextActor,
    NextTransactionAction,
    predict_next_action,
)
from syncpoint._operations.admin.transaction_views import (
    BranchView,
    ClusterSnapshot,
    TransactionView,
    TransactionViewState,
)
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.base import DecisionRecord, Incident, OperatorDecision
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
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

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
XID = Xid(LogId("a" * 16), MemberId("d" * 16), ID, BranchId("b" * 16))
HELD = Branch(XID, "ledger")
SETTINGS = Settings(sweep_interval=2.0, heartbeat_interval=0.5, max_backoff=5.0)
RESOLVE = f"syncpoint resolve {ID} --branch {XID.branch}"
ABORT_NOW = f"syncpoint resolve {ID} abort --reason TEXT"
FORGET = f"syncpoint forget {ID} --reason TEXT"


def make_snapshot(**changed: Any) -> ClusterSnapshot:
    """Return a snapshot with one reachable participant holding the branch, and one live service."""
    fields: dict[str, Any] = {
        "views": [],
        "records": {},
        "held": {ID: [HELD]},
        "incidents": {},
        "decisions": {},
        "configured": {"ledger"},
        "unreachable": {},
        "services": 1,
    }
    return ClusterSnapshot(**fields | changed)


def make_view(
    state: TransactionViewState, branch: str = "prepared", **changed: Any
) -> TransactionView:
    branches = (BranchView("ledger", branch, XID.branch),)
    base = TransactionView(
        ID, state, "", branches, XID.member, state is TransactionViewState.IN_FLIGHT
    )
    return msgspec.structs.replace(base, **changed)


def record(verdict: Verdict) -> DecisionRecord:
    if verdict is Verdict.ABORT:
        return DecisionRecord(ID, ABORT)
    return DecisionRecord(
        ID, Decision(verdict, (HELD,), HELD if verdict is Verdict.DELEGATED else None)
    )


def predict(
    transaction: TransactionView,
    verdict: Verdict | None = None,
    around: ClusterSnapshot | None = None,
) -> NextTransactionAction:
    stored = None if verdict is None else record(verdict)
    return predict_next_action(transaction, stored, around or make_snapshot(), SETTINGS)


def test_next_action_of_running_transaction_with_deadline() -> None:
    action = predict(make_view(TransactionViewState.IN_FLIGHT, seconds_left=12.4))
    assert "its owner continues it for at most 12 s; then it is rolled back" in action.text
    assert (action.actor, action.within_seconds) == (NextActor.OWNER, 12.4)
    assert list(action.commands) == [ABORT_NOW]


def test_next_action_of_young_unreported_transaction() -> None:
    young = id_floor(now_ms())
    action = predict(make_view(TransactionViewState.IN_FLIGHT, transaction=young))
    assert "if it was abandoned, it is rolled back" in action.text
    assert action.within_seconds == 3 * 0.5 + 2 * 2.0
    assert list(action.commands) == [ABORT_NOW.replace(ID, young)]


def test_next_action_when_owner_hangs() -> None:
    owner = Heartbeat(0, 1, host="db1", process=4711)
    action = predict(
        make_view(TransactionViewState.IN_FLIGHT), around=make_snapshot(members={XID.member: owner})
    )
    assert "process 4711 of db1, is alive but does not report it as running" in action.text
    assert "300 s after a sweep has first seen it, it is rolled back" in action.text
    assert action.within_seconds is None and list(action.commands) == [ABORT_NOW]


def test_next_action_when_owner_retries() -> None:
    action = predict(make_view(TransactionViewState.IN_FLIGHT), Verdict.COMMIT)
    assert "retries with a backoff of up to 5 s" in action.text and "is committed" in action.text
    assert (action.actor, list(action.commands)) == (NextActor.OWNER, [])


@pytest.mark.parametrize(
    ("verdict", "end"),
    [
        (None, "is rolled back, unless a commit is recorded first"),
        (Verdict.ABORT, "is rolled back"),
        (Verdict.COMMIT, "is committed"),
        (Verdict.DELEGATED, "follows the outcome of its last resource"),
    ],
)
def test_next_action_is_sweep(verdict: Verdict | None, end: str) -> None:
    action = predict(make_view(TransactionViewState.IN_DOUBT), verdict)
    assert action.text == f"with a sweep of a service, every 2 s, it {end}"
    assert (action.actor, action.within_seconds) == (NextActor.SWEEP, 2.0)


def test_next_action_with_unreachable_participant() -> None:
    unreachable = make_snapshot(unreachable={"ledger": "down"}, held={})
    action = predict(
        make_view(TransactionViewState.IN_DOUBT, "unreachable"), Verdict.COMMIT, unreachable
    )
    assert action.text.startswith("it is tried again by the sweep of a service, every 2 s: ")
    assert action.text.endswith(", once ledger can be reached") and action.within_seconds is None
    alone = make_snapshot(unreachable={"ledger": "down"}, held={}, services=0)
    action = predict(make_view(TransactionViewState.IN_DOUBT, "unreachable"), Verdict.COMMIT, alone)
    assert action.actor is NextActor.PERSON and list(action.commands) == [
        "syncpoint recover --wait 60"
    ]


def test_next_action_with_unconfigured_participant() -> None:
    removed = make_snapshot(configured=set(), held={})
    action = predict(
        make_view(TransactionViewState.IN_DOUBT, "not configured"), Verdict.COMMIT, removed
    )
    assert "by a process that has ledger, which is not configured here" in action.text
    assert list(action.commands) == ["syncpoint recover"]


def test_next_action_of_unreadable_record() -> None:
    action = predict(make_view(TransactionViewState.NEEDS_PERSON, why_unreadable="version 9"))
    assert "cannot be read (version 9)" in action.text and action.actor is NextActor.PERSON
    assert action.commands == ()


@pytest.mark.parametrize(
    ("kind", "around", "said", "commands"),
    [
        (None, {}, "then give branch bbbbbbbbbbbbbbbb of ledger the same outcome as the others",
         [f"{RESOLVE} commit --reason TEXT", f"{RESOLVE} rollback --reason TEXT"]),
        (None,
         {"decisions": {ID: [OperatorDecision(str(XID), Verdict.ABORT, "why", "ann@host", 0)]}},
         "has not yet applied the decision of ann@host: run the command again",
         [f"{RESOLVE} rollback --reason TEXT"]),
        (None, {"held": {}}, "is not prepared any more", [FORGET]),
        (None, {"held": {}, "unreachable": {"ledger": "down"}}, "then give branch",
         [f"{RESOLVE} commit --reason TEXT", f"{RESOLVE} rollback --reason TEXT"]),
        (None, {"held": {}, "configured": set()}, "then give branch",
         [f"{RESOLVE} commit --reason TEXT", f"{RESOLVE} rollback --reason TEXT"]),
        (BranchOutcomeKind.HEURISTIC_COMMIT, {"held": {}}, "repair them manually, then ack",
         [FORGET]),
    ],
)  # fmt: skip
def test_next_action_needs_operator(
    kind: BranchOutcomeKind | None, around: dict[str, Any], said: str, commands: list[str]
) -> None:
    incident = Incident(str(XID), "ledger", kind, "seen", 0)
    action = predict(
        make_view(TransactionViewState.NEEDS_PERSON),
        None,
        make_snapshot(incidents={ID: [incident]}, **around),
    )
    assert action.text.startswith("nothing automatically: ") and said in action.text
    assert (action.actor, list(action.commands)) == (NextActor.PERSON, commands)
    assert "its other branches" not in action.text


def test_next_action_mentions_sweep_of_other_branches() -> None:
    incident = Incident(
        f"{XID}"[:-1] + "c", "ledger", BranchOutcomeKind.HEURISTIC_COMMIT, "seen", 0
    )
    action = predict(
        make_view(TransactionViewState.NEEDS_PERSON),
        None,
        make_snapshot(incidents={ID: [incident]}),
    )
    assert action.text.endswith("; its other branches are resolved by the sweep")


@pytest.mark.parametrize(
    ("verdict", "said"),
    [
        (Verdict.COMMIT, "it has committed everywhere"),
        (Verdict.ABORT, "it has rolled back everywhere"),
        (None, "only the operator's decision is retained"),
    ],
)
def test_next_action_of_finished_transaction(verdict: Verdict | None, said: str) -> None:
    action = predict(make_view(TransactionViewState.FINISHED), verdict)
    assert said in action.text and action.actor is NextActor.NOBODY and action.commands == ()


def test_next_action_mentions_acknowledged_branch() -> None:
    decision = OperatorDecision(str(XID), None, "refunded", "ann", 0)
    action = predict(
        make_view(TransactionViewState.FINISHED),
        Verdict.COMMIT,
        make_snapshot(decisions={ID: [decision]}),
    )
    expected = "it has committed, except perhaps in ledger (acknowledged by ann: refunded), and its"
    assert expected in action.text
