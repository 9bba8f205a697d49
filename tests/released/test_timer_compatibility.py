"""Timers in the journals of earlier releases."""

from __future__ import annotations

import json

import pytest

from tests.released.versions import run
from tests.support.marks import long

PROGRAM = """
import asyncio, json, sys
try:
    from syncpoint import Coordinator, Sagas, Settings
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator, Settings
    from saga import Sagas

def define(parts):
    settings = Settings(sweep_interval=0.05)
    coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def note(text: str) -> None:
        print(text)

    @sagas.saga
    async def trial() -> None:
        for part in parts:
            if part == "tips" and not await sagas.version("tips"):
                continue
            await (note(part) if isinstance(part, str) else asyncio.sleep(part))

    return coordinator, trial

async def start(parts, entries=2):
    coordinator, trial = define(parts)
    async with coordinator:
        await trial.with_id("t1").start()
        while (await coordinator.engine().log.find_saga("t1")).entries < entries:
            await asyncio.sleep(0.01)

async def take_over(parts):
    await start(parts, entries=4)

async def finish(parts):
    coordinator, trial = define(parts)
    async with coordinator:
        await trial.with_id("t1")()

async def check(versions):
    from syncpoint.testing import check_replay
    for parts in versions:
        report = await check_replay(define(parts)[0])
        print(report.problems[0].kind if report.problems else "ok")

asyncio.run(globals()[sys.argv[1]](json.loads(sys.argv[2])))
"""
TRIAL = 30 * 86400


@pytest.fixture
def program(tmp_path):
    path = tmp_path / "trial.py"
    path.write_text(PROGRAM)
    return lambda version, verb, parts: run(version, path, verb, json.dumps(parts), cwd=tmp_path)


@pytest.mark.parametrize("release", ["0.1.0", long("0.2.0")], indirect=True)
def test_timer_firing_of_release_is_not_matched_to_longer_timer(release, present, program):
    program(release, "start", [0.2, TRIAL, "charge"])
    versions = [[0.2, TRIAL, "charge"], [0, TRIAL, "charge"], [TRIAL, 0.2, "charge"]]
    assert program(present, "check", versions).split() == ["ok", "parked", "parked"]
    assert program(present, "finish", [0.2, 0.1, "charge"]) == "charge\n"


@pytest.mark.long
def test_recorded_due_time_of_0_2_0_reveals_an_added_sleep(v0_2_0, present, program):
    program(v0_2_0, "start", [1.2, TRIAL])
    assert program(present, "check", [[0.1, 1.2, TRIAL], [0.5, TRIAL]]).split() == ["parked", "ok"]


@pytest.mark.parametrize("release", ["0.3.0", long("0.2.0")], indirect=True)
def test_guarded_step_is_skipped_in_a_sleeping_saga_of_release(release, present, program):
    program(release, "start", ["a", TRIAL])
    versions = [["a", "tips", TRIAL], ["a", "b", TRIAL], ["a", TRIAL + 1]]
    assert program(present, "check", versions).split() == ["ok", "moved", "moved"]
    assert program(present, "finish", ["a", "tips", 0.1, "charge"]) == "charge\n"


@pytest.mark.long
def test_version_that_0_3_0_chose_before_a_pending_sleep_is_kept(v0_3_0, present, program):
    program(v0_3_0, "start", ["a", TRIAL])
    assert program(v0_3_0, "take_over", ["a", "tips", TRIAL]) == "tips\n"
    assert program(present, "check", [["a", "tips", TRIAL], ["a", TRIAL]]).split() == [
        "ok",
        "parked",
    ]
