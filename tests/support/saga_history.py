"""A tiny reference interpreter: it answers a run as chance has it, notes that, and replays it.

The engine does the same with a journal in the log; here it is a list.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

from syncpoint.saga.core.commands import (
    AbandonCommand,
    CommandResponse,
    FunctionOutcome,
    SagaCommand,
    StepCommand,
    TimerCommand,
    TimerElapsed,
)
from syncpoint.saga.core.model import DeclaredError, StepAbandoned, StepFailure, StepId, StepResult
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.definition.step import StepFunction
from syncpoint.saga.replay.runner import FunctionRunner

BEGAN_MS = 1_700_000_000_000


class Turn(NamedTuple):
    """An answer, and what the function asked for before it came."""

    asked: tuple[SagaCommand, ...]
    key: StepId
    answer: CommandResponse
    clock_ms: int


class Changed(Exception):
    """The function asks for something else than it did."""


class History:
    """One run of a saga, answered by `chance`, after what a former one has written down."""

    def __init__(
        self,
        saga: SagaFunction[..., Any, Any],
        arguments: bytes,
        steps: dict[str, StepFunction[..., Any, Any]],
        recorded: Sequence[Turn] = (),
        run_type: type[FunctionRunner] = FunctionRunner,
    ) -> None:
        """Raises `Changed` naming what was recorded and what came instead."""
        self.turns: list[Turn] = []
        self.asked: list[SagaCommand] = []
        """All that was ever asked for."""
        self._steps = steps
        self._open: dict[StepId, SagaCommand] = {}
        self._given_up: set[StepId] = set()
        self._run = run_type(saga, arguments, "run")
        self._latest = self._take(self._run.start(BEGAN_MS))
        for turn in recorded:
            self._compare(turn)
            self._answer(turn.key, turn.answer, turn.clock_ms)

    @property
    def outcome(self) -> FunctionOutcome | None:
        return self._run.outcome

    def go_on(self, chance: Random, turns: int = 10_000) -> History:
        """Answer whatever is open, one at a time and in any order, until it ends."""
        clock_ms = self.turns[-1].clock_ms if self.turns else BEGAN_MS
        while self.outcome is None and turns:
            turns -= 1
            key = chance.choice(list(self._open))
            clock_ms += chance.randrange(1000)
            self._answer(key, self._any_answer(key, chance), clock_ms)
        return self

    def drop(self) -> None:
        self._run.drop()

    def _any_answer(self, key: StepId, chance: Random) -> CommandResponse:
        asked = self._open[key]
        if isinstance(asked, TimerCommand):
            return TimerElapsed()
        assert isinstance(asked, StepCommand)
        if key in self._given_up and not asked.kind.retriable:
            return StepAbandoned()
        step = self._steps[asked.name]
        if asked.kind.retriable or chance.random() < 0.7:
            return StepResult(step.result.encode(f"{chance.randrange(100)}"))
        if chance.random() < 0.5:
            return DeclaredError(step.errors.encode(step.errors.classes[0]("no")))
        return StepFailure("OSError", "gone")

    def _answer(self, key: StepId, answer: CommandResponse, clock_ms: int) -> None:
        self.turns.append(Turn(self._latest, key, answer, clock_ms))
        del self._open[key]
        self._latest = self._take(self._run.resume(key, answer, clock_ms))

    def _take(self, asked: list[SagaCommand]) -> tuple[SagaCommand, ...]:
        self.asked += asked
        for each in asked:
            match each:
                case StepCommand(key) | TimerCommand(key):
                    self._open[key] = each
                case AbandonCommand(key):
                    if isinstance(self._open[key], TimerCommand):
                        del self._open[key]
                    else:
                        self._given_up.add(key)
        return tuple(asked)

    def _compare(self, turn: Turn) -> None:
        if turn.asked != self._latest or turn.key not in self._open:
            raise Changed(f"recorded was {turn.asked}, and now came {self._latest}")


def replay_file(path: str) -> int:
    """Replay the recorded programs of a file, in a process of their own; returns how many."""
    from tests.support.saga_programs import perform, sagas

    with open(path, "rb") as file:
        recorded = pickle.load(file)
    for arguments, turns, outcome in recorded:
        assert History(perform, arguments, sagas.steps, turns).outcome == outcome
    return len(recorded)


if __name__ == "__main__":
    pass  # as whoever wrote the file knows it

    print(replay_file(sys.argv[1]), "replayed")
