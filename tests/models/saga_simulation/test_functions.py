"""Random saga functions replay identically, whatever the order of the responses."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.saga.core.events import FunctionOutcome, FunctionReturned, SagaCommand
from syncpoint.saga.replay.runner import FunctionRunner
from syncpoint.saga.serialization.signature import get_definition
from tests.support.marks import long
from tests.support.saga.history import START_MS, History, RecordedActivation, ReplayMismatch
from tests.support.saga.programs import Call, Gather, Program, Sequence, perform, programs, sagas


def arguments(program: Program) -> bytes:
    return get_definition(perform).arguments_codec.encode((program,), {})[0]


def run_program(program: Program, chance: Random, turns: int = 10_000) -> History:
    return History(perform, arguments(program), sagas._registry.steps).go_on(chance, turns)


randoms = st.randoms(use_true_random=False)


@settings(max_examples=100)
@given(programs(), randoms, st.integers(0, 12))
def test_replay_continues_after_interruption(program: Program, chance: Random, turns: int) -> None:
    first = run_program(program, chance, turns)
    first.drop()
    second = History(perform, arguments(program), sagas._registry.steps, first.turns).go_on(chance)
    third = History(perform, arguments(program), sagas._registry.steps, second.turns)
    assert third.outcome == second.outcome is not None


@pytest.mark.parametrize("examples", [25, long(100)])
def test_replay_is_independent_of_hash_seed(examples: int, tmp_path: Path) -> None:
    recorded: list[tuple[bytes, list[RecordedActivation], FunctionOutcome | None]] = []

    @settings(max_examples=examples)
    @given(programs(), randoms)
    def record(program: Program, chance: Random) -> None:
        history = run_program(program, chance)
        recorded.append((arguments(program), history.turns, history.outcome))

    record()
    file = tmp_path / "recorded"
    file.write_bytes(pickle.dumps(recorded))
    for seed in "12":
        done = subprocess.run(
            [sys.executable, "-m", "tests.support.saga.history", str(file)],
            cwd=Path(__file__).parents[3],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.stdout == f"{len(recorded)} replayed\n", done.stderr


def test_replay_repeats_commands_and_outcome() -> None:
    coverage: Counter[str] = Counter()

    @settings(max_examples=150)
    @given(programs(), randoms)
    def check(program: Program, chance: Random) -> None:
        history = run_program(program, chance)
        again = History(perform, arguments(program), sagas._registry.steps, history.turns)
        assert again.outcome == history.outcome is not None
        coverage[type(history.outcome).__name__] += 1
        coverage["long"] += len(history.turns) > 5
        coverage["parallel"] += any(len(turn.asked) > 2 for turn in history.turns)
        coverage.update(
            {type(command).__name__ for turn in history.turns for command in turn.asked}
        )

    check()
    rare = {what: count for what, count in coverage.items() if count < 5}
    assert len(coverage) == 7
    assert not rare


# A changed function.


def test_changed_function_error_names_both_commands() -> None:
    old = Sequence((Call("lasting", "a"), Gather((Call("lasting", "b"), Call("lasting", "c")))))
    new = Sequence((Call("lasting", "a"), Gather((Call("lasting", "b"), Call("lasting", "d")))))
    turns = run_program(old, Random(1)).turns
    with pytest.raises(
        ReplayMismatch, match=r'recorded was .*"name":"c".*, and now came .*"name":"d"'
    ):
        History(perform, arguments(new), sagas._registry.steps, turns)


# Planted bugs: replays that deliver responses differently from the recording.

Deliver = Callable[[FunctionRunner, list[RecordedActivation]], Iterator[list[SagaCommand]]]


def two_at_a_time(
    run: FunctionRunner, turns: list[RecordedActivation]
) -> Iterator[list[SagaCommand]]:
    for number, turn in enumerate(turns):
        run.is_paused = number % 2 == 0 and turn is not turns[-1]
        yield run.resume(turn.key, turn.answer, turn.clock_ms)


def in_order_of_their_names(
    run: FunctionRunner, turns: list[RecordedActivation]
) -> Iterator[list[SagaCommand]]:
    remaining = {turn.key: turn for turn in turns}
    while remaining and run.outcome is None:
        for key in sorted(remaining):
            try:
                commands = run.resume(key, remaining[key].answer, remaining[key].clock_ms)
            except ProtocolError:
                continue  # not asked for yet
            del remaining[key]
            yield commands
            break
        else:
            raise ReplayMismatch("nobody waits for what is left")


def one_by_one(run: FunctionRunner, turns: list[RecordedActivation]) -> Iterator[list[SagaCommand]]:
    for turn in turns:
        yield run.resume(turn.key, turn.answer, turn.clock_ms)


def differs(program: Program, turns: list[RecordedActivation], deliver: Deliver) -> bool:
    """Return whether the replay issued different commands or had a different outcome."""
    run = FunctionRunner(get_definition(perform), arguments(program), "run")
    commands = run.start(START_MS)
    try:
        for more in deliver(run, turns):
            commands += more
    except ProtocolError, ReplayMismatch:
        return True
    finally:
        outcome = run.outcome
        run.drop()
    recorded = History(perform, arguments(program), sagas._registry.steps, turns)
    return outcome != recorded.outcome or set(recorded.asked) != set(commands)


def test_replay_with_wrong_delivery_is_detected() -> None:
    detected: Counter[Deliver] = Counter()

    @settings(max_examples=100)
    @given(programs(), randoms)
    def check(program: Program, chance: Random) -> None:
        turns = run_program(program, chance).turns
        for deliver in (one_by_one, two_at_a_time, in_order_of_their_names):
            detected[deliver] += differs(program, turns, deliver)

    check()
    assert detected[one_by_one] == 0
    assert detected[two_at_a_time] >= 5
    assert detected[in_order_of_their_names] >= 5


def test_program_result_includes_every_response() -> None:
    history = run_program(Sequence((Call("lasting", "a"),), 3), Random(2))
    assert isinstance(history.outcome, FunctionReturned)
    assert history.outcome.value.count(b",") == 2
