"""The rules by which a worker decides when and how to take over a saga."""

from __future__ import annotations

import pytest

from syncpoint.saga.core.model import (
    UNLOADED,
    AttemptRetried,
    JournalEntry,
    OwnerChanged,
    SagaIdle,
    SagaParked,
    StepEnded,
    StepResult,
    StepStarted,
    TakeoverNoted,
)
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.worker.discovery.takeover_rules import (
    Takeover,
    compute_grace_period,
    compute_takeover_timeout,
    decide_takeover,
    is_abandoned,
)
from syncpoint.saga.worker.discovery.watch_list import JournalInactivity
from syncpoint.saga.worker.ownership import Ownership, list_claimants

NOW_MS = 1000
ALIVE = {"self", "peer"}


def notes(stage, *members):
    return [TakeoverNoted(member, stage) for member in members]


def decide(events, *, prefers_queue):
    entries = [JournalEntry("token", 0, (event,)) for event in (OwnerChanged("dead"), *events)]
    state = SagaJournalState.from_entries(entries)
    return decide_takeover(
        entries, state, member="self", alive=ALIVE, now_ms=NOW_MS, prefers_queue=prefers_queue
    )


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        pytest.param([], Takeover.NOTE_AND_DRIVE, id="dead owner"),
        pytest.param([SagaIdle((), NOW_MS + 1)], Takeover.DRIVE, id="sleeping"),
        pytest.param([SagaIdle((), NOW_MS)], Takeover.NOTE_AND_DRIVE, id="due"),
        pytest.param(notes("started", "self"), Takeover.DRIVE, id="already noted"),
        pytest.param(notes("started", "a"), Takeover.NOTE_AND_DRIVE, id="one crash"),
        pytest.param(notes("closed", "a", "b"), Takeover.NOTE_AND_DRIVE, id="clean shutdowns"),
    ],
)
def test_ordinary_saga_is_driven_or_passed_on(events, expected):
    assert decide(events, prefers_queue=False) is expected
    assert decide(events, prefers_queue=True) is Takeover.PASS_ON


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        pytest.param([OwnerChanged("peer")], Takeover.NOTE_AND_DRIVE, id="hung owner"),
        pytest.param([SagaParked("a bug")], Takeover.DRIVE, id="parked"),
        pytest.param(notes("started", "a", "peer"), Takeover.NOTE_AND_DRIVE, id="live note"),
        pytest.param(notes("started", "a", "b"), Takeover.TRIAL, id="two crashes"),
        pytest.param(notes("on trial", "a", "b"), Takeover.TRIAL, id="two strikes"),
        pytest.param(notes("in group", "a", "b", "c"), Takeover.TRIAL, id="crashes in groups"),
        pytest.param(notes("on trial", "a", "b", "c"), Takeover.PARK, id="three strikes"),
    ],
)
def test_hung_parked_or_suspect_saga_is_never_passed_on(events, expected):
    assert decide(events, prefers_queue=False) is expected
    assert decide(events, prefers_queue=True) is expected


@pytest.mark.parametrize(
    ("owner", "now", "expected"),
    [("dead", 100, True), ("", 100, True), ("peer", 110, False), ("peer", 111, True)],
)
def test_only_live_owner_gets_its_timeout(owner, now, expected):
    inactivity = JournalInactivity(entries=1, since=100, owner=owner, takeover_timeout=10)
    assert is_abandoned(inactivity, ALIVE, now) is expected


@pytest.mark.parametrize(
    ("takeovers", "has_request", "seconds"),
    [(1, False, 1200), (2, False, 2400), (5000, False, 600 * 1024), (0, True, 5), (1, True, 10)],
)
def test_timeout_doubles_up_to_a_limit(takeovers, has_request, seconds):
    assert compute_takeover_timeout(Ownership("peer", takeovers, has_request)) == seconds


def owners(*members):
    return [OwnerChanged(member) for member in members]


FIRST = StepStarted("first", "first", b"", None, attempt="1")
SECOND = (
    StepEnded("first", StepResult(b""), 0),
    StepStarted("next", "next", b"", None, attempt="2"),
)
RETRY = AttemptRetried("first", "step")


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        pytest.param(owners("a", "b"), 0, id="second owner"),
        pytest.param(owners("a", "b", "c"), 600, id="third owner"),
        pytest.param(owners("a", "peer", "a"), 600, id="two workers"),
        pytest.param(owners("a", "b", "peer"), 0, id="hung owner"),
        pytest.param(owners("a", "b", "c", "d"), 0, id="crash loop"),
        pytest.param(owners("peer", "b", "c", "d"), 1200, id="false death"),
        pytest.param(owners("a") + notes("started", "b", "c"), 600, id="blocked after a note"),
        pytest.param(owners("a") + notes("started", "peer", "c"), 0, id="lost race"),
        pytest.param(owners("a", "b") + notes("closed", "b") + owners("c"), 0, id="shutdown"),
        pytest.param(owners("a", "b") + notes("closed", "b") + owners("c", "d"), 0, id="deploy"),
        pytest.param([*owners("a"), SagaParked("bug"), *owners("b", "c")], 0, id="parked"),
        pytest.param([*owners("a", "b"), UNLOADED, *owners("c")], 0, id="released"),
        pytest.param([*owners("a", "b"), FIRST, *owners("c")], 0, id="progress"),
        pytest.param([*owners("a"), FIRST, *owners("b"), SECOND, *owners("c")], 600, id="early"),
        pytest.param([*owners("a"), FIRST, *owners("b"), RETRY, SECOND, *owners("c")], 0, id="own"),
    ],
)
def test_grace_period_begins_with_the_third_silent_owner(events, expected):
    entries = [JournalEntry("", 0, e if isinstance(e, tuple) else (e,)) for e in events]
    assert compute_grace_period(list_claimants(entries, ALIVE), ALIVE) == expected
