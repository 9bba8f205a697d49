"""Simulated worlds of sagas break no invariant and reach the required coverage.

`SYNCPOINT_SEED` (a number, for instance of a CI run) chooses other worlds; without it they are the
same in every run. For more, run `make simulate SAGAS=1 SEEDS=100000`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.models.saga_simulation.bugs import BY_NAME
from tests.models.saga_simulation.faults import Options
from tests.models.saga_simulation.runner import trace_seed
from tests.models.saga_simulation.world import World
from tests.support.marks import long
from tests.support.tools import ROOT

START = 1_000_000 * int(os.environ.get("SYNCPOINT_SEED", "0"))
COVERAGE_SEEDS = 4_500

MIN_COVERAGE = {
    "COMPLETED": 1_000,
    "COMPENSATED": 1_000,
    "FAILED_TO_COMPENSATE": 10,
    "parked": 10,
    "parked a step": 200,
    "parked a function with a bug": 100,
    "compensated a function with a bug": 20,
    "cancelled a parked pivot": 3,
    "taken over": 1_000,
    "cancelled": 100,
    "too late": 100,
    "overtaken": 100,
    "forgotten": 100,
    "received an event": 500,
    "repeated a step": 100,
    "closed a step that had happened": 100,
    "ran short": 100,
    "unloaded": 50,
    "gave up a waiting call": 30,
    "terminated": 30,
    "marked a step": 50,
    "marked a compensation": 10,
    "rejected a result": 30,
    "an attempt overtook a mark": 30,
    "a live owner confirmed a request": 100,
}
"""The minimum coverage of `COVERAGE_SEEDS` worlds, below which the test would prove nothing."""


def _run(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.models.saga_simulation", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def _run_compensating(seed: int, *dropped: str) -> None:
    options = Options(seed, dropped=(*dropped, "function-bug"))
    options.rates["compensate"] = 0.0
    World(options).run()


@pytest.mark.parametrize("seeds", [COVERAGE_SEEDS // 3, long(COVERAGE_SEEDS)])
def test_invariants_hold_and_coverage_is_reached(seeds: int) -> None:
    done = _run("--seeds", seeds, "--start", START, "--jobs", 2)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2_000:]
    seen = {name: int(n) for n, name in re.findall(r"^ *(\d+)  (.+)$", done.stdout, re.M)}
    floors = {name: n * seeds / COVERAGE_SEEDS for name, n in MIN_COVERAGE.items()}
    missed = {name: seen.get(name, 0) for name, n in floors.items() if seen.get(name, 0) < n}
    assert not missed, f"reached too rarely: {missed}"


@pytest.mark.parametrize("seed", [1520, 9778, 11833])
def test_skip_counts_although_the_compensation_has_just_ended(seed: int) -> None:
    _run_compensating(seed, "unload", "backlog")


def test_replay_applies_a_mark_that_follows_a_skip() -> None:
    _run_compensating(713, "backlog")


def test_failing_world_prints_replay_command() -> None:
    bug = BY_NAME["raise-before-undone"]
    done = _run("--start", bug.first_seed, "--seeds", 1, "--jobs", 1, "--bug", bug.name)
    assert done.returncode == 1
    replay = re.search(
        r"^replay: python -m tests.models.saga_simulation (--seed .*)$", done.stdout, re.M
    )
    assert replay is not None
    again = _run(*replay[1].split())
    assert again.returncode == 1
    assert "where its end says otherwise" in again.stdout


def test_same_seed_gives_same_history() -> None:
    assert trace_seed(7) == trace_seed(7)
    assert trace_seed(7) != trace_seed(8)


def test_history_is_independent_of_hash_seed() -> None:
    program = (
        "import hashlib\n"
        "from tests.models.saga_simulation.runner import trace_seed\n"
        "text = ''.join('\\n'.join(trace_seed(seed)) for seed in range(40))\n"
        "print(hashlib.sha256(text.encode()).hexdigest())\n"
    )
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("0", "1")
    }
    assert len(digests) == 1
