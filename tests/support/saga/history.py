"""A small reference interpreter that gives a saga random responses, records and replays them.

The engine does the same with a journal in the log; here the journal is a list.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

from syncpoint.saga.core.events import (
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
from syncpoint.saga.serialization.signature import get_definition

START_MS = 1_700_000_000_000


class RecordedActivation(NamedTuple):
    """A response, and the commands that the function issued before it."""

    asked: tuple[SagaCommand, ...]
    key: StepId
    answer: CommandResponse
    clock_ms: int


class ReplayMismatch(Exception):
    """The function issued different commands during replay."""


class History:
    """One run of a saga, which first replays a recorded history."""

    def __init__(
        self,
        saga: SagaFunction[..., Any, Any],
        arguments: bytes,
        steps: dict[str, StepFunction[..., Any, Any]],
        recorded: Sequence[RecordedActivation] = (),
        run_type: type[FunctionRunner] = FunctionRunner,
    ) -> None:
        """Replay `recorded`, and raise `ReplayMismatch` if the function deviates from it."""
        self.turns: list[RecordedActivation] = []
        self.asked: list[SagaCommand] = []
        """Every command issued so far."""
        self._steps = steps
        self._open: dict[StepId, SagaCommand] = {}
        self._given_up: set[StepId] = set()
        self._run = run_type(get_definition(saga), arguments, "run")
        self._latest = self._take(self._run.start(START_MS))
        for turn in recorded:
            self._compare(turn)
            self._respond(turn.key, turn.answer, turn.clock_ms)

    @property
    def outcome(self) -> FunctionOutcome | None:
        return self._run.outcome

    def go_on(self, rng: Random, turns: int = 10_000) -> History:
        """Respond to pending commands in random order until the function finishes."""
        clock_ms = self.turns[-1].clock_ms if self.turns else START_MS
        while self.outcome is None and turns:
            turns -= 1
            key = rng.choice(list(self._open))
            clock_ms += rng.randrange(1000)
            self._respond(key, self._random_response(key, rng), clock_ms)
        return self

    def drop(self) -> None:
        self._run.drop()

    def _random_response(self, key: StepId, rng: Random) -> CommandResponse:
        command = self._open[key]
        if isinstance(command, TimerCommand):
            return TimerElapsed()
        assert isinstance(command, StepCommand)
        if key in self._given_up and not command.kind.retriable:
            return StepAbandoned()
        step = get_definition(self._steps[command.name])
        if command.kind.retriable or rng.random() < 0.7:
            return StepResult(step.result_codec.encode(f"{rng.randrange(100)}"))
        if rng.random() < 0.5:
            return DeclaredError(step.error_codec.encode(step.error_codec.classes[0]("no")))
        return StepFailure("OSError", "gone")

    def _respond(self, key: StepId, response: CommandResponse, clock_ms: int) -> None:
        self.turns.append(RecordedActivation(self._latest, key, response, clock_ms))
        del self._open[key]
        self._latest = self._take(self._run.resume(key, response, clock_ms))

    def _take(self, commands: list[SagaCommand]) -> tuple[SagaCommand, ...]:
        self.asked += commands
        for command in commands:
            match command:
                case StepCommand(key) | TimerCommand(key):
                    self._open[key] = command
                case AbandonCommand(key):
                    if isinstance(self._open[key], TimerCommand):
                        del self._open[key]
                    else:
                        self._given_up.add(key)
        return tuple(commands)

    def _compare(self, turn: RecordedActivation) -> None:
        if turn.asked != self._latest or turn.key not in self._open:
            raise ReplayMismatch(f"recorded was {turn.asked}, and now came {self._latest}")


def replay_file(path: str) -> int:
    """Replay the programs recorded in a file, and return their number."""
    from tests.support.saga.programs import perform, sagas

    with open(path, "rb") as file:
        recorded = pickle.load(file)
    for arguments, turns, outcome in recorded:
        assert History(perform, arguments, sagas._registry.steps, turns).outcome == outcome
    return len(recorded)


if __name__ == "__main__":
    # The pickled classes belong to the importable module, not to `__main__`.
    import importlib

    print(importlib.import_module(__spec__.name).replay_file(sys.argv[1]), "replayed")
