"""No reachable state of direct rounds loses, repeats or reorders a row, and each can finish."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from syncpoint.participants.kafka.relay import direct_protocol as protocol
from syncpoint.participants.kafka.relay.direct_protocol import IntentStatus, Reply, Step
from tests.models.direct_rounds.world import Bounds, DirectWorld, Table
from tests.models.exhaustive.search import search
from tests.support.marks import long, long_except


@pytest.mark.parametrize(
    ("producers", "bounds"),
    [
        (1, Bounds(faults=1)),
        (2, Bounds(relays=1, rows=3, faults=1)),
        (1, Bounds(relays=1, faults=1, restores=True)),
        (2, Bounds(relays=1, rows=3, faults=1, failovers=True)),
        long(1, Bounds(faults=1, failovers=True)),
        long(1, Bounds(relays=1, faults=2, failovers=True)),
        long(1, Bounds(relays=1, faults=2, restores=True)),
        long(1, Bounds(rows=1, faults=2)),
        long(2, Bounds(relays=1, rows=3, faults=2)),
    ],
    ids=str,
)
def test_direct_rounds_publish_each_row_once_and_can_finish(monkeypatch, producers, bounds):
    monkeypatch.setattr(protocol, "PRODUCER_COUNT", producers)  # with one, ids are reused sooner
    world = DirectWorld(bounds)
    result = search(world)
    print(f"{result.states} states")
    assert result.violation is None, result.format_trace()
    assert world.steps_seen | {Step.CONFIRM_RESTORE} == set(Step)


def plant_transition(step, result, get_state):
    def plant(monkeypatch):
        advance = protocol.advance

        def changed(state, actual):
            is_planted = (state.step, actual) == (step, result)
            return get_state(state) if is_planted else advance(state, actual)

        monkeypatch.setattr(protocol, "advance", changed)

    return plant


def continue_with(step):
    return lambda state: replace(state, step=step)


def keep_the_epoch(state):
    producers = (*state.producers, state.intent.producer)
    return replace(state, step=Step.DELETE_INTENT, producers=producers)


def ignore_the_epoch(monkeypatch):
    classify = protocol.classify_id_state
    monkeypatch.setattr(
        protocol,
        "classify_id_state",
        lambda producer, state, producer_id, epoch: (
            IntentStatus.COMMITTED
            if state == "CompleteCommit"
            else classify(producer, state, producer_id, epoch)
        ),
    )


def delete_any_intent(monkeypatch):
    def delete(_, table, intent, ids):
        return Table(tuple(row for row in table.rows if row not in ids))

    monkeypatch.setattr(DirectWorld, "delete", delete)


BUGS = {
    "a failed claim's producer is used again": plant_transition(
        Step.CLAIM, Reply.FAILED, continue_with(None)
    ),
    "a failed write is committed": plant_transition(
        Step.WRITE, Reply.FAILED, continue_with(Step.COMMIT)
    ),
    "an unused producer keeps its epoch": plant_transition(
        Step.WRITE, Reply.REFUSED, keep_the_epoch
    ),
    "a failed commit counts as an abort": plant_transition(
        Step.COMMIT, Reply.FAILED, continue_with(Step.DELETE_INTENT)
    ),
    "a failed commit counts as a commit": plant_transition(
        Step.COMMIT, Reply.FAILED, continue_with(Step.DELETE_ROWS)
    ),
    "the owner is not fenced": plant_transition(
        Step.DESCRIBE, IntentStatus.UNDECIDED, continue_with(Step.DELETE_INTENT)
    ),
    "a refused abort counts as an abort": plant_transition(
        Step.ABORT, Reply.REFUSED, continue_with(Step.DELETE_INTENT)
    ),
    "a forgotten id counts as an abort": plant_transition(
        Step.DESCRIBE, IntentStatus.UNKNOWN, continue_with(Step.DELETE_INTENT)
    ),
    "an aborted intent is left in the table": plant_transition(
        Step.DESCRIBE, IntentStatus.ABORTED, continue_with(None)
    ),
    "the id's previous commit counts": ignore_the_epoch,
    "a deletion does not compare the key": delete_any_intent,
}


@pytest.mark.parametrize("bug", BUGS)
def test_search_finds_planted_bug(monkeypatch, bug):
    monkeypatch.setattr(protocol, "PRODUCER_COUNT", 1)
    BUGS[bug](monkeypatch)
    assert search(DirectWorld(Bounds(faults=1))).violation is not None


FAILOVER_BUGS = {
    "a visible intent counts as confirmed": plant_transition(
        Step.CONFIRM_INTENT, Reply.FAILED, continue_with(Step.DESCRIBE)
    ),
    "the promoted standby confirms an intent that it lacks": plant_transition(
        Step.CONFIRM_INTENT, Reply.REFUSED, continue_with(Step.DESCRIBE)
    ),
    "an unconfirmed claim succeeds": lambda monkeypatch: monkeypatch.setattr(
        DirectWorld, "perform", DirectWorld.execute
    ),
}


@pytest.mark.parametrize("bug", long_except(list(FAILOVER_BUGS), "an unconfirmed claim succeeds"))
def test_search_finds_planted_bug_after_a_failover(monkeypatch, bug):
    monkeypatch.setattr(protocol, "PRODUCER_COUNT", 1)
    FAILOVER_BUGS[bug](monkeypatch)
    result = search(DirectWorld(Bounds(faults=1, failovers=True)))
    assert "the standby is promoted" in result.format_trace()
