"""Drive a saga function manually: the test sees its commands and supplies the responses."""

from __future__ import annotations

from typing import Any

from syncpoint import Coordinator, Sagas
from syncpoint.saga.core.events import (
    AbandonCommand,
    CommandResponse,
    FunctionOutcome,
    SagaCommand,
    StepCommand,
    TimerCommand,
    TimerElapsed,
    VersionCommand,
    VersionResponse,
)
from syncpoint.saga.core.model import DeclaredError, StepAbandoned, StepFailure, StepId, StepResult
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.replay.runner import FunctionRunner
from syncpoint.saga.serialization.signature import get_definition

START_MS = 1_700_000_000_000


def new_sagas() -> Sagas:
    """Return a `Sagas` whose coordinator is never opened, for functions that a test drives."""
    return Sagas(Coordinator("memory:", cluster="test"))


class ManualRun:
    """One run. `asked` lists the latest commands as text, and `open` holds the pending ones."""

    def __init__(
        self, sagas: Sagas, saga: SagaFunction[..., Any, Any], *args: Any, run: str = "run"
    ) -> None:
        data, _ = get_definition(saga).arguments_codec.encode(args, {})
        self.sagas = sagas
        self.run = FunctionRunner(get_definition(saga), data, run)
        self.now_ms = START_MS
        self.open: dict[StepId, SagaCommand] = {}
        self.asked: list[str] = []
        self._take(self.run.start(self.now_ms))

    @property
    def outcome(self) -> FunctionOutcome | None:
        return self.run.outcome

    def result(self, step: str, value: Any = None) -> list[str]:
        """Complete the first pending call of a step with `value`."""
        codec = self.sagas._registry.get_step(step).result_codec
        return self._end(step, StepResult(codec.encode(value)))

    def declared(self, step: str, error: Exception) -> list[str]:
        codec = self.sagas._registry.get_step(step).error_codec
        return self._end(step, DeclaredError(codec.encode(error)))

    def failed(self, step: str, error: str = "OSError", message: str = "gone") -> list[str]:
        return self._end(step, StepFailure(error, message))

    def given_up(self, step: str) -> list[str]:
        return self._end(step, StepAbandoned())

    def wake(self, after: float) -> list[str]:
        """Fire the pending timer whose duration is `after` seconds."""
        for command in self.open.values():
            if isinstance(command, TimerCommand) and command.seconds == after:
                self.now_ms += int(after * 1000)
                return self.answer(command.sleep, TimerElapsed())
        raise AssertionError(f"nobody sleeps {after} seconds: {self.open}")

    def versions(self, number: int) -> list[str]:
        """Respond to the pending version command with `number`."""
        key = next(key for key, command in self.open.items() if isinstance(command, VersionCommand))
        return self.answer(key, VersionResponse(number))

    def answer(self, key: StepId, response: CommandResponse) -> list[str]:
        del self.open[key]
        return self._take(self.run.resume(key, response, self.now_ms))

    def _end(self, step: str, response: CommandResponse) -> list[str]:
        for key, command in self.open.items():
            if isinstance(command, StepCommand) and command.name == step:
                return self.answer(key, response)
        raise AssertionError(f"{step} is not asked for: {self.open}")

    def _take(self, commands: list[SagaCommand]) -> list[str]:
        self.asked = [self._format_command(command) for command in commands]
        return self.asked

    def _format_command(self, command: SagaCommand) -> str:
        match command:
            case StepCommand(key, name, arguments):
                self.open[key] = command
                args, kwargs = self.sagas._registry.get_step(name).arguments_codec.decode(arguments)
                return f"{name}({', '.join(map(str, [*args, *kwargs.values()]))})"
            case TimerCommand(key, seconds):
                self.open[key] = command
                return f"sleep({seconds:g})"
            case VersionCommand(key, name, newest):
                self.open[key] = command
                return f"version({name}, {newest})"
            case AbandonCommand(key):
                if isinstance(self.open[key], TimerCommand):
                    del self.open[key]
                    return "no sleep"
                return f"give up {key.partition(':')[0]}"
