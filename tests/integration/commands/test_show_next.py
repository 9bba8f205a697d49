"""What `syncpoint show` says will happen next, for each kind of transaction; nothing is asked."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from syncpoint.coordinator.admin.next_action import (
    NextActor,
    NextTransactionAction,
    predict_next_action,
)
from syncpoint.coordinator.admin.snapshot import (
    BranchView,
    ClusterSnapshot,
    TransactionView,
    TransactionViewState,
)
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.log.base import DecisionRecord, Incident, Word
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

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
XID = Xid(LogId("a" * 16), MemberId("d" * 16), ID, BranchId("b" * 16))
HELD = Branch(XID, "ledger")
SETTINGS = Settings(sweep_interval=2.0, beat_interval=0.5, retry_most=5.0)
RESOLVE = f"syncpoint resolve {ID} --branch {XID.branch}"
ABORT_NOW = f"syncpoint resolve {ID} abort --reason TEXT"
FORGET = f"syncpoint forget {ID} --reason TEXT"


def picture(**changed: Any) -> ClusterSnapshot:
    """One participant has answered and holds the branch; a service lives."""
    plain: dict[str, Any] = {
        "views": [],
        "records": {},
        "held": {ID: [HELD]},
        "incidents": {},
        "words": {},
        "configured": {"ledger"},
        "unreachable": {},
        "services": 1,
    }
    return ClusterSnapshot(**plain | changed)


def view(state: TransactionViewState, branch: str = "prepared", **changed: Any) -> TransactionView:
    branches = (BranchView("ledger", branch, XID.branch),)
    shown = TransactionView(
        ID, state, "", branches, XID.member, state is TransactionViewState.IN_FLIGHT
    )
    return msgspec.structs.replace(shown, **changed)


def record(verdict: Verdict) -> DecisionRecord:
    if verdict is Verdict.ABORT:
        return DecisionRecord(ID, ABORT)
    return DecisionRecord(
        ID, Decision(verdict, (HELD,), HELD if verdict is Verdict.DELEGATED else None)
    )


def step(
    seen: TransactionView, verdict: Verdict | None = None, around: ClusterSnapshot | None = None
) -> NextTransactionAction:
    standing = None if verdict is None else record(verdict)
    return predict_next_action(seen, standing, around or picture(), SETTINGS)


def test_a_live_one_with_its_seconds_left() -> None:
    found = step(view(TransactionViewState.IN_FLIGHT, seconds_left=12.4))
    assert "its owner goes on with it for at most 12 s; then it is rolled back" in found.text
    assert (found.actor, found.within_seconds) == (NextActor.OWNER, 12.4)
    assert list(found.commands) == [ABORT_NOW]


def test_one_that_its_owner_does_not_list() -> None:
    young = id_floor(now_ms())
    found = step(view(TransactionViewState.IN_FLIGHT, transaction=young))
    assert "if it was left behind, it is rolled back" in found.text
    assert found.within_seconds == 3 * 0.5 + 2 * 2.0
    assert list(found.commands) == [ABORT_NOW.replace(ID, young)]


def test_one_whose_owner_hangs() -> None:
    owner = Heartbeat(0, 1, host="db1", process=4711)
    found = step(view(TransactionViewState.IN_FLIGHT), around=picture(members={XID.member: owner}))
    assert "process 4711 of db1, lives but does not say that it works on it" in found.text
    assert "300 s after a sweep has first seen it, it is rolled back" in found.text
    assert found.within_seconds is None and list(found.commands) == [ABORT_NOW]


def test_one_that_its_owner_tries_again() -> None:
    found = step(view(TransactionViewState.IN_FLIGHT), Verdict.COMMIT)
    assert "tries again with pauses of up to 5 s" in found.text and "is committed" in found.text
    assert (found.actor, list(found.commands)) == (NextActor.OWNER, [])


@pytest.mark.parametrize(
    ("verdict", "end"),
    [
        (None, "is rolled back, unless a commit is recorded first"),
        (Verdict.ABORT, "is rolled back"),
        (Verdict.COMMIT, "is committed"),
        (Verdict.DELEGATED, "ends as its last resource answers"),
    ],
)
def test_one_for_the_next_sweep(verdict: Verdict | None, end: str) -> None:
    found = step(view(TransactionViewState.IN_DOUBT), verdict)
    assert found.text == f"with a sweep of a service, every 2 s, it {end}"
    assert (found.actor, found.within_seconds) == (NextActor.SWEEP, 2.0)


def test_one_that_is_retried_until_a_server_is_back() -> None:
    away = picture(unreachable={"ledger": "down"}, held={})
    found = step(view(TransactionViewState.IN_DOUBT, "unreachable"), Verdict.COMMIT, away)
    assert found.text.startswith("it is tried again by the sweep of a service, every 2 s: ")
    assert found.text.endswith(", once ledger can be reached") and found.within_seconds is None
    alone = picture(unreachable={"ledger": "down"}, held={}, services=0)
    found = step(view(TransactionViewState.IN_DOUBT, "unreachable"), Verdict.COMMIT, alone)
    assert found.actor is NextActor.PERSON and list(found.commands) == [
        "syncpoint recover --wait 60"
    ]


def test_one_whose_participant_is_not_configured() -> None:
    removed = picture(configured=set(), held={})
    found = step(view(TransactionViewState.IN_DOUBT, "not configured"), Verdict.COMMIT, removed)
    assert "by a process that has ledger, which is not configured here" in found.text
    assert list(found.commands) == ["syncpoint recover"]


def test_one_that_cannot_be_read() -> None:
    found = step(view(TransactionViewState.NEEDS_PERSON, why_unreadable="version 9"))
    assert "cannot be read (version 9)" in found.text and found.actor is NextActor.PERSON
    assert found.commands == ()


@pytest.mark.parametrize(
    ("kind", "around", "said", "commands"),
    [
        (None, {}, "then end branch bbbbbbbbbbbbbbbb of ledger as the others have ended",
         [f"{RESOLVE} commit --reason TEXT", f"{RESOLVE} rollback --reason TEXT"]),
        (None, {"words": {ID: [Word(str(XID), Verdict.ABORT, "why", "ann@host", 0)]}},
         "has not done yet what ann@host ordered: type it again",
         [f"{RESOLVE} rollback --reason TEXT"]),
        (None, {"held": {}}, "is not prepared any more", [FORGET]),
        (None, {"held": {}, "unreachable": {"ledger": "down"}}, "then end branch",
         [f"{RESOLVE} commit --reason TEXT", f"{RESOLVE} rollback --reason TEXT"]),
        (None, {"held": {}, "configured": set()}, "then end branch",
         [f"{RESOLVE} commit --reason TEXT", f"{RESOLVE} rollback --reason TEXT"]),
        (BranchOutcomeKind.HEURISTIC_COMMIT, {"held": {}}, "mend them by hand, then ack", [FORGET]),
    ],
)  # fmt: skip
def test_one_that_needs_a_person(
    kind: BranchOutcomeKind | None, around: dict[str, Any], said: str, commands: list[str]
) -> None:
    incident = Incident(str(XID), "ledger", kind, "seen", 0)
    found = step(
        view(TransactionViewState.NEEDS_PERSON), None, picture(incidents={ID: [incident]}, **around)
    )
    assert found.text.startswith("nothing by itself: ") and said in found.text
    assert (found.actor, list(found.commands)) == (NextActor.PERSON, commands)
    assert "its other branches" not in found.text


def test_the_other_branches_of_one_that_needs_a_person_are_ended() -> None:
    incident = Incident(
        f"{XID}"[:-1] + "c", "ledger", BranchOutcomeKind.HEURISTIC_COMMIT, "seen", 0
    )
    found = step(view(TransactionViewState.NEEDS_PERSON), None, picture(incidents={ID: [incident]}))
    assert found.text.endswith("; its other branches are ended by the sweep")


@pytest.mark.parametrize(
    ("verdict", "said"),
    [
        (Verdict.COMMIT, "it has committed everywhere"),
        (Verdict.ABORT, "it has rolled back everywhere"),
        (None, "only what a person said about it is kept"),
    ],
)
def test_one_that_has_ended(verdict: Verdict | None, said: str) -> None:
    found = step(view(TransactionViewState.FINISHED), verdict)
    assert said in found.text and found.actor is NextActor.NOBODY and found.commands == ()


def test_one_that_has_ended_otherwise_in_one_place() -> None:
    word = Word(str(XID), None, "refunded", "ann", 0)
    found = step(view(TransactionViewState.FINISHED), Verdict.COMMIT, picture(words={ID: [word]}))
    said = "it has committed, except perhaps in ledger (acknowledged by ann: refunded), and its"
    assert said in found.text
