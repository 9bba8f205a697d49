"""2,500 simulated worlds break no invariant and reach the required scenarios.

Set `SYNCPOINT_SEED` to a number, such as that of a CI run, to choose other worlds. Otherwise they
are the same in every run. For a million worlds run `make simulate SEEDS=1000000`.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from typing import NoReturn

import pytest

from syncpoint.coordinator.model import Outcome
from tests.models.simulation.faults import ALL, Options
from tests.models.simulation.runner import Summary, trace_seed
from tests.models.simulation.scenarios import FLOOR_SEEDS, SCENARIOS, missed
from tests.models.simulation.world import World
from tests.support.marks import long
from tests.support.tools import ROOT

START = 1_000_000 * int(os.environ.get("SYNCPOINT_SEED", "0"))


def _command(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "tests.models.simulation", *map(str, arguments)]


@pytest.mark.timeout(400)
@pytest.mark.parametrize("seeds", [FLOOR_SEEDS // 4, long(FLOOR_SEEDS)])
def test_no_invariant_breaks_and_all_scenarios_are_reached(seeds: int) -> None:
    """The command checks how often each scenario is reached only from `FLOOR_SEEDS` worlds on."""
    command = _command("--seeds", seeds, "--start", START, "--jobs", 2)
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2_000:]


def test_rarely_reached_scenario_is_reported() -> None:
    summary = Summary()
    summary.seeds = 2 * FLOOR_SEEDS
    summary.counts = dict.fromkeys(SCENARIOS, 100)
    summary.outcomes = {"committed": 60, "aborted": 38, "unknown": 1, "heuristic": 1}
    assert missed(summary) == []
    summary.counts["S03 a crash with all votes in hand"] = 99
    summary.outcomes["heuristic"] = 0
    assert missed(summary) == [
        "S03 a crash with all votes in hand: 99 times in 5000 worlds, expected 100",
        "heuristic told: 0.0%, expected 0.2%",
    ]


def test_world_replays_with_any_fault_kind_disabled() -> None:
    every = ",".join(ALL)
    command = _command("--seed", 7, "--drop", every, "--safety", 1)
    assert subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def test_failing_world_is_reported_with_replay_command() -> None:
    command = _command("--seeds", 20, "--jobs", 1, "--bug", "last-writer-wins", "--no-shrink")
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    replay = re.search(
        r"^replay: python -m (tests.models.simulation --seed .*)$", done.stdout, re.M
    )
    assert replay is not None
    again = [sys.executable, "-m", *replay[1].split(), "--no-shrink"]
    done = subprocess.run(again, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "I3 (irrevocability" in done.stdout


def test_interrupted_run_reports_progress() -> None:
    process = subprocess.Popen(
        _command("--seeds", 1_000_000, "--start", 7_000, "--jobs", 2),
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stderr is not None
    process.stderr.readline()  # the first progress
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=60)
    assert process.returncode == 130
    worlds = re.search(r"^(\d+) worlds in ", output, re.M)
    assert worlds is not None
    done = int(worlds[1])
    assert f"--start {7_000 + done} --seeds {1_000_000 - done}" in output


def test_block_interrupted_while_counting_is_rerun() -> None:
    class Interrupted(dict[str, int]):
        def items(self) -> NoReturn:
            raise KeyboardInterrupt

    total, block = Summary(), Summary()
    block.seeds, block.failures, block.counts = 100, [(7, "I3", "it is bad")], Interrupted()
    with pytest.raises(KeyboardInterrupt):
        total.add(block)
    assert (total.seeds, total.failures) == (0, block.failures)


@pytest.mark.parametrize("seed", [656_954, 803_451])
def test_regression_seeds_pass(seed: int) -> None:
    """In one world a delegation was purged before its branch completed. The other was considered
    quiet just before a duplicate message arrived.
    """
    World(Options(seed)).run()


def test_same_seed_gives_same_history() -> None:
    assert trace_seed(7) == trace_seed(7)
    assert trace_seed(7) != trace_seed(8)


def test_tracing_does_not_change_history() -> None:
    seen, unseen = World(Options(11), trace=[]), World(Options(11))
    seen.run()
    unseen.run()
    assert seen.sequence == unseen.sequence
    assert seen.counts == unseen.counts
    assert Outcome.COMMITTED.value in unseen.outcomes


def test_history_does_not_depend_on_hash_seed() -> None:
    program = (
        "import hashlib\n"
        "from tests.models.simulation.runner import trace_seed\n"
        "text = ''.join(trace_seed(seed) for seed in (3, 5, 9, 12))\n"
        "print(hashlib.sha256(text.encode()).hexdigest())\n"
    )
    digests = []
    for hash_seed in ("0", "1", "77"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-c", program],
            env=environment,
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        )
        digests.append(done.stdout)
    assert len(set(digests)) == 1
