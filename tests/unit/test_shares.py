"""A dead member's transactions are divided among live members, and none is left unassigned."""

from __future__ import annotations

import asyncio
from collections import Counter

import msgspec

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.engine.recovery import RecoveryLoop
from syncpoint.coordinator.engine.recovery_rules import (
    TAKEOVER_AFTER_SWEEPS,
    RecoveryAssignment,
    RecoveryCase,
    choose_recoverer,
)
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
from tests.unit.scripted import QUICK, Scripted, engine_with, until
from tests.unit.test_recovery import leave_prepared

DEAD = MemberId("d" * 16)
LIVING = [MemberId(f"{number:016x}") for number in range(5)]
CASES_COUNT = 500


def left_in(participant: str, owner: MemberId = DEAD) -> list[RecoveryCase]:
    cases = []
    for number in range(CASES_COUNT):
        transaction = TransactionId(id_floor(number))
        xid = Xid(LogId("c" * 16), owner, transaction, BranchId("b" * 16))
        cases.append(RecoveryCase(transaction, (Branch(xid, participant),), None))
    return cases


def beats(*members: MemberId, sweeps: tuple[str, ...] = ("accounts",)) -> dict[MemberId, Heartbeat]:
    return {member: Heartbeat(0, 1, (), sweeps) for member in members}


def test_each_case_has_one_heir_and_the_shares_are_even() -> None:
    cases, alive = left_in("accounts"), beats(*LIVING)
    taken = [
        case for member in LIVING for case in RecoveryAssignment(member).select_own(cases, alive)
    ]
    assert sorted(case.transaction for case in taken) == [case.transaction for case in cases]
    counts = Counter(choose_recoverer(case, alive, LIVING[0]) for case in cases)
    assert all(60 < counts[member] < 140 for member in LIVING)


def test_only_the_share_of_an_heir_that_dies_moves() -> None:
    cases = left_in("accounts")
    for case in cases:
        before = choose_recoverer(case, beats(*LIVING), LIVING[0])
        after = choose_recoverer(case, beats(*LIVING[:-1]), LIVING[0])
        assert after == before or before == LIVING[-1]


def test_the_shares_of_others_are_taken_some_rounds_later() -> None:
    cases, alive, shares = left_in("accounts"), beats(*LIVING), RecoveryAssignment(LIVING[0])
    rounds = [len(shares.select_own(cases, alive)) for _ in range(TAKEOVER_AFTER_SWEEPS)]
    assert max(rounds[:-1]) < CASES_COUNT / 2
    assert rounds[-1] == CASES_COUNT
    assert shares.select_own([], alive) == []
    assert len(shares.select_own(cases, alive)) == rounds[0], "what was gone in between is new"


def test_who_does_not_sweep_the_participant_inherits_nothing() -> None:
    cases = left_in("accounts")
    alive = (
        beats(*LIVING[:1]) | beats(*LIVING[1:3], sweeps=("ledger",)) | beats(LIVING[3], sweeps=())
    )
    assert RecoveryAssignment(LIVING[0]).select_own(cases, alive) == cases
    assert RecoveryAssignment(LIVING[4]).select_own(cases, {}) == cases, "who has seen it can do it"


def test_what_a_living_member_left_is_not_divided() -> None:
    cases = left_in("accounts", owner=LIVING[1])
    assert RecoveryAssignment(LIVING[0]).select_own(cases, beats(*LIVING)) == cases


async def test_a_sweep_begins_at_once_when_a_member_dies() -> None:
    a = Scripted("a")
    async with engine_with(
        a, settings=msgspec.structs.replace(QUICK, sweep_interval=60.0)
    ) as bench:
        other = LIVING[1]
        bench.other_member_beats(other, Heartbeat(now_ms(), 1, (), ("a",)))
        sweeping = asyncio.ensure_future(RecoveryLoop(bench.engine, {}).run())
        await until(lambda: a.calls == ["recover"])
        leave_prepared(bench, a, id_floor(now_ms() + 10), other)
        bench.other_member_dies(other)
        await until(lambda: not a.prepared)
        sweeping.cancel()
        await asyncio.gather(sweeping, return_exceptions=True)
