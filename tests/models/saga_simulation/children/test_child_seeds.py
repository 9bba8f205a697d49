"""Simulated parents and children break no invariant, and each planted bug is detected.

For more worlds, run `make simulate CHILDREN=1 SEEDS=10000`.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.models.saga_simulation.children.__main__ import COMMAND, choose_mode
from tests.models.saga_simulation.children.bugs import BUGS, BY_NAME, CALL_BUGS, REMOTE_BUGS
from tests.models.saga_simulation.children.checker import Checker
from tests.models.saga_simulation.children.world import MODES, World
from tests.models.saga_simulation.planting import planted
from tests.support.marks import long, long_batches, long_except
from tests.support.tools import ROOT

MAX_SEEDS = 1_000
STATES = ("COMPLETED", "COMPENSATED", "FAILED_TO_COMPENSATE")
ACTIONS = ("cancel", "fail", "resume", "retry", "skip", "succeed", "terminate")

SCENARIOS = {
    *(f"{saga} was {state}" for saga in ("an order", "a child") for state in STATES),
    *(
        f"a parent undid a {kind} that was {s}"
        for kind in ("child", "purged child")
        for s in STATES
    ),
    *(f"an operator used {action}" for action in ACTIONS),
    "a parent undid the child of a completed child",
    "a detached child outlived its compensated parent",
    "an awaited child was parked",
    "a saga with a bug was COMPLETED",
    "a saga with a bug was COMPENSATED",
    "a saga that compensates on bugs was COMPENSATED",
    "a saga ended without its cleanup",
    "a process was killed while a parent waited",
    "a process with one Sagas object stopped while a parent waited",
    "a process with two Sagas objects stopped while a parent waited",
    "a rolling deploy began while a parent waited",
    "a retriable step outlasted its timeout",
    "the log lost a response",
}
CALL_SCENARIOS = {
    "a completed child was taken back",
    "a parent was unloaded while it waited",
    "a process was killed while a parent waited",
}
REMOTE_SCENARIOS = {
    *CALL_SCENARIOS,
    "a remote call was refused",
    "a remote pivot was refused",
    "a remote pivot was COMPLETED",
    "a remote compensation failed",
    "shop was down while a parent waited",
    "stock was down while a parent waited",
}


@pytest.mark.parametrize(
    ("mode", "scenarios", "first_seed", "min_seeds"),
    [
        # From these seeds, few worlds reach all scenarios.
        ("steps", SCENARIOS, 115, 20),
        ("calls", CALL_SCENARIOS, 72, 5),
        ("remote", CALL_SCENARIOS, 29, 5),
        long("remote", REMOTE_SCENARIOS, 15, 5),
    ],
)
def test_invariants_hold_and_every_scenario_is_reached(
    mode: str, scenarios: set[str], first_seed: int, min_seeds: int
) -> None:
    missing = set(scenarios)
    for number in range(MAX_SEEDS):
        missing -= check_world(mode, first_seed + number).seen.keys()
        if number >= min_seeds and not missing:
            break
    assert not missing


@pytest.mark.parametrize("seeds", long_batches(250), ids=str)
@pytest.mark.parametrize("mode", MODES)
def test_invariants_hold(mode: str, seeds: range) -> None:
    for seed in seeds:
        check_world(mode, seed)


def check_world(mode: str, seed: int) -> Checker:
    checker = World(seed, mode=mode).run()
    replay = f"{COMMAND} --mode {mode} --seed {seed}"
    assert checker.violation is None, f"{checker.violation}; replay: {replay}"
    return checker


@pytest.mark.parametrize(
    "name",
    long_except(BY_NAME, "cancellation-is-lost", "shutdown-fails-step", "child-skip-is-hidden"),
)
def test_planted_child_bug_is_detected(name: str) -> None:
    bug = BY_NAME[name]
    mode = "remote" if bug in REMOTE_BUGS else "calls" if bug in CALL_BUGS else "steps"
    with planted(bug):
        seeds = range(bug.first_seed, bug.first_seed + MAX_SEEDS)
        violations = (World(seed, mode=mode).run().violation for seed in seeds)
        is_detected = any(found and found.name == BUGS[bug] for found in violations)
    assert is_detected, f"{name} is not found in {MAX_SEEDS} seeds: {bug.rule}"


@pytest.mark.parametrize("seed", long_except(range(10), 3))
def test_child_history_is_the_same_in_another_process(seed: int) -> None:
    World(seed + 1).run()  # an earlier world must leave nothing behind
    trace: list[str] = []
    World(seed, trace, mode=choose_mode(seed)).run()
    replay = subprocess.run(
        [sys.executable, *COMMAND.split()[1:], "--seed", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": "1"},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    assert replay.stdout.splitlines() == [*trace, "", "no invariant broke"]
