"""A dead member's transactions are divided among live members, and none is left unassigned."""

from __future__ import annotations

import asyncio
from collections import Counter

import msgspec

from syncpoint.coordinator.engine.recovery.rules import (
    TAKEOVER_AFTER_SWEEPS,
    RecoveryAssignment,
    RecoveryCase,
    choose_recoverer,
)
from syncpoint.coordinator.engine.recovery.sweeps import RecoveryLoop
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    LogId,
    MemberId,
    TransactionId,
    Xid,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until
from tests.unit.coordinator.engine.prepared_branches import leave_prepared
from tests.unit.scripted import FAST_SETTINGS, ScriptedParticipant, open_engine

pytestmark = virtual_clock

DEAD = MemberId("d" * 16)
LIVE_MEMBERS = [MemberId(f"{number:016x}") for number in range(5)]
CASES_COUNT = 500


def orphans_in(participant: str, owner: MemberId = DEAD) -> list[RecoveryCase]:
    cases = []
    for number in range(CASES_COUNT):
        transaction = TransactionId(id_floor(number))
        xid = Xid(LogId("c" * 16), owner, transaction, BranchId("b" * 16))
        cases.append(RecoveryCase(transaction, (Branch(xid, participant),), None))
    return cases


def heartbeats(
    *members: MemberId, sweeps: tuple[str, ...] = ("accounts",)
) -> dict[MemberId, Heartbeat]:
    return {member: Heartbeat(0, 1, (), sweeps) for member in members}


def test_cases_are_assigned_evenly_to_one_member_each() -> None:
    cases, alive = orphans_in("accounts"), heartbeats(*LIVE_MEMBERS)
    taken = [
        case
        for member in LIVE_MEMBERS
        for case in RecoveryAssignment(member).select_own(cases, alive)
    ]
    assert sorted(case.transaction for case in taken) == [case.transaction for case in cases]
    counts = Counter(choose_recoverer(case, alive, LIVE_MEMBERS[0]) for case in cases)
    assert all(60 < counts[member] < 140 for member in LIVE_MEMBERS)


def test_only_cases_of_dying_assignee_are_reassigned() -> None:
    cases = orphans_in("accounts")
    for case in cases:
        before = choose_recoverer(case, heartbeats(*LIVE_MEMBERS), LIVE_MEMBERS[0])
        after = choose_recoverer(case, heartbeats(*LIVE_MEMBERS[:-1]), LIVE_MEMBERS[0])
        assert after == before or before == LIVE_MEMBERS[-1]


def test_cases_assigned_to_others_are_taken_over_later() -> None:
    cases, alive, shares = (
        orphans_in("accounts"),
        heartbeats(*LIVE_MEMBERS),
        RecoveryAssignment(LIVE_MEMBERS[0]),
    )
    rounds = [len(shares.select_own(cases, alive)) for _ in range(TAKEOVER_AFTER_SWEEPS)]
    assert max(rounds[:-1]) < CASES_COUNT / 2
    assert rounds[-1] == CASES_COUNT
    assert shares.select_own([], alive) == []
    assert len(shares.select_own(cases, alive)) == rounds[0], "what was gone in between is new"


def test_member_without_participant_is_assigned_nothing() -> None:
    cases = orphans_in("accounts")
    alive = (
        heartbeats(*LIVE_MEMBERS[:1])
        | heartbeats(*LIVE_MEMBERS[1:3], sweeps=("ledger",))
        | heartbeats(LIVE_MEMBERS[3], sweeps=())
    )
    assert RecoveryAssignment(LIVE_MEMBERS[0]).select_own(cases, alive) == cases
    assert RecoveryAssignment(LIVE_MEMBERS[4]).select_own(cases, {}) == cases, (
        "who has seen it can do it"
    )


def test_cases_of_live_member_are_not_divided() -> None:
    cases = orphans_in("accounts", owner=LIVE_MEMBERS[1])
    assert RecoveryAssignment(LIVE_MEMBERS[0]).select_own(cases, heartbeats(*LIVE_MEMBERS)) == cases


async def test_sweep_starts_immediately_when_member_dies() -> None:
    a = ScriptedParticipant("a")
    async with open_engine(
        a, settings=msgspec.structs.replace(FAST_SETTINGS, sweep_interval=60.0)
    ) as bench:
        other = LIVE_MEMBERS[1]
        bench.send_heartbeat_for(other, Heartbeat(now_ms(), 1, (), ("a",)))
        sweeping = asyncio.ensure_future(RecoveryLoop(bench.engine, {}).run())
        await until(lambda: a.calls == ["recover"])
        leave_prepared(bench, a, id_floor(now_ms() + 10), other)
        bench.other_member_dies(other)
        await until(lambda: not a.prepared)
        sweeping.cancel()
        await asyncio.gather(sweeping, return_exceptions=True)
