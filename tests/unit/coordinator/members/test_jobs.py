"""The runner of elected jobs: when a job has a round, and what its result leads to."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from syncpoint.coordinator.members.duties import (
    CALL,
    EXTRA_ROUNDS,
    HELP,
    HOLDERS,
    SLOW_SECONDS,
    TURN_ROUNDS,
    TURN_SECONDS,
    Duties,
)
from syncpoint.coordinator.members.jobs import ElectedJob, Pause, RoundResult
from syncpoint.coordinator.runtime.scheduling import stop_tasks
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Member:
    def __init__(self) -> None:
        self.duties = Duties()
        self.names = ["sweep"]
        self.job = ElectedJob(self.duties, "sweeps", lambda: self.names)
        self.pause = Pause(1.0)
        self.round_seconds = 0.0
        self.results: list[RoundResult | Exception] = []
        self.rounds: list[float] = []
        self.clock = asyncio.get_running_loop().time
        self.origin = self.clock()

    def start(self, *, is_holder: bool, **options) -> None:
        self.duties.assign({"sweep": 0 if is_holder else HOLDERS})
        self.task = asyncio.create_task(self.job.run(self.work, lambda: self.pause, **options))

    async def work(self) -> RoundResult | None:
        self.rounds.append(round(self.clock() - self.origin, 3))
        await asyncio.sleep(self.round_seconds)
        result = self.results.pop(0) if self.results else None
        if isinstance(result, Exception):
            raise result
        return result


@pytest.fixture
async def member() -> AsyncIterator[Member]:
    member = Member()
    yield member
    await stop_tasks([member.task])


@pytest.mark.parametrize(
    ("pause", "round_seconds", "times"),
    [
        (1.0, 0.1, [0, 1, 2]),
        (0.5, 0.1, [0, 0.5, 1]),
        (30, 1.5, [0, 31, 62]),
        (1.0, 0.9, [0, 1.65, 3.3]),
        (0.2, 0.1, [0, 0.3, 0.6]),
    ],
)
async def test_pause_is_shortened_to_a_tick_within_limits(member, pause, round_seconds, times):
    member.pause = Pause(pause)
    member.round_seconds = round_seconds
    member.start(is_holder=True)
    await asyncio.sleep(times[-1] + 0.01)
    assert member.rounds == times


async def test_job_keeps_to_the_tick_if_timers_fire_early(member):
    await asyncio.sleep(0.9996)
    member.start(is_holder=True)
    await asyncio.sleep(2.1)
    assert member.rounds == [1, 2, 3]


async def test_job_rests_until_it_gains_the_duty_and_then_returns_to_the_tick(member):
    member.names.append(CALL + "sweep")
    member.start(is_holder=False)
    await asyncio.sleep(10.4)
    member.duties.assign({"sweep": 1})
    await asyncio.sleep(3)
    assert member.rounds == [10.4, 11.15, 12, 13]


async def test_job_stands_by_unless_it_has_work_of_its_own(member):
    standbys = []

    async def stand_by() -> None:
        standbys.append(member.clock() - member.origin)

    member.start(is_holder=False, has_own_work=lambda: len(standbys) == 2, stand_by=stand_by)
    await asyncio.sleep(3.5)
    assert (standbys, member.rounds) == ([0, 1], [2, 3])


@pytest.mark.parametrize(
    ("result", "count"),
    [
        (RoundResult.IDLE, TURN_ROUNDS),
        (RoundResult.PROGRESS, TURN_ROUNDS + EXTRA_ROUNDS),
        (RoundResult.UNFINISHED, 2 * TURN_ROUNDS),
        (RoundResult.FAILED, 2 * TURN_ROUNDS),
        (KeyError(), 2 * TURN_ROUNDS),
    ],
)
async def test_result_of_a_turn_determines_the_further_rounds(member, result, count):
    member.results = [RoundResult.IDLE, result]
    member.start(is_holder=False, report=lambda error, failures: None)
    for _ in range(int(TURN_SECONDS) + 20):
        await asyncio.sleep(1)
        assert HELP not in member.duties.offered
    assert len(member.rounds) == count


@pytest.mark.parametrize(
    ("result", "seconds", "is_urgent", "calls"),
    [
        (RoundResult.UNFINISHED, 0, True, False),
        (RoundResult.FAILED | RoundResult.PROGRESS, 0, False, True),
        (KeyError(), 0, False, True),
        (RoundResult.IDLE, 60, True, True),
        (RoundResult.IDLE, 60, False, False),
    ],
)
async def test_holder_calls_for_help_if_failing_or_late(member, result, seconds, is_urgent, calls):
    member.results = [result]
    member.round_seconds = seconds
    member.start(is_holder=True, is_urgent=is_urgent, report=lambda error, failures: None)
    await asyncio.sleep(SLOW_SECONDS + 1)
    assert (HELP in member.duties.offered) == calls


@pytest.mark.parametrize(("woken_at", "second_round"), [(0.5, 3), (2, 3), (5, 5)])
async def test_wake_ends_the_pause_after_its_minimum(member, woken_at, second_round):
    member.pause = Pause(60, min_seconds=2)
    member.round_seconds = 1
    member.start(is_holder=True)
    await asyncio.sleep(woken_at)
    member.job.wake()
    await asyncio.sleep(30)
    assert member.rounds == [0, second_round]


async def test_offers_follow_the_job_and_end_with_it(member):
    member.start(is_holder=True)
    await asyncio.sleep(0.5)
    member.names = ["export"]
    await asyncio.sleep(1)
    assert (member.duties.offered, member.rounds) == ({"export"}, [0, 1])
    await stop_tasks([member.task])
    assert not member.job.update_offers()
    assert not member.duties.offered and not member.duties.listeners
