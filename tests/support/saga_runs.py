"""A saga function run by hand: a test sees what it asks for, and answers as it likes."""

from __future__ import annotations

from typing import Any

from syncpoint.saga.core.commands import (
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
from syncpoint.saga.definition.registry import SagaRegistry
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.replay.runner import FunctionRunner

BEGAN_MS = 1_700_000_000_000


class NoHome:
    """For definitions whose sagas are run by hand."""

    async def start(self, saga: Any, saga_id: str | None, arguments: bytes, digest: str) -> Any:
        raise AssertionError("nothing starts sagas here")

    def wait(self, coroutine: Any) -> Any:
        raise AssertionError("nothing starts sagas here")

    def blocking(self, handle: Any) -> Any:
        raise AssertionError("nothing starts sagas here")


def definitions() -> SagaRegistry:
    """An empty set of definitions, for one test."""
    return SagaRegistry(NoHome())


class Played:
    """One run: `asked` has what was asked for last, by its names, and `open` what waits."""

    def __init__(
        self, sagas: SagaRegistry, saga: SagaFunction[..., Any, Any], *args: Any, run: str = "run"
    ) -> None:
        data, _ = saga.parameters.encode(args, {})
        self.sagas = sagas
        self.run = FunctionRunner(saga, data, run)
        self.now_ms = BEGAN_MS
        self.open: dict[StepId, SagaCommand] = {}
        self.asked: list[str] = []
        self._take(self.run.start(self.now_ms))

    @property
    def outcome(self) -> FunctionOutcome | None:
        return self.run.outcome

    def result(self, step: str, value: Any = None) -> list[str]:
        """The first open call of that step returned `value`."""
        return self._end(step, StepResult(self.sagas.steps[step].result.encode(value)))

    def declared(self, step: str, error: Exception) -> list[str]:
        return self._end(step, DeclaredError(self.sagas.steps[step].errors.encode(error)))

    def failed(self, step: str, error: str = "OSError", message: str = "gone") -> list[str]:
        return self._end(step, StepFailure(error, message))

    def given_up(self, step: str) -> list[str]:
        return self._end(step, StepAbandoned())

    def wake(self, after: float) -> list[str]:
        """The open sleep that was to last so many seconds is over."""
        for asked in self.open.values():
            if isinstance(asked, TimerCommand) and asked.seconds == after:
                self.now_ms += int(after * 1000)
                return self.answer(asked.sleep, TimerElapsed())
        raise AssertionError(f"nobody sleeps {after} seconds: {self.open}")

    def versions(self, number: int) -> list[str]:
        """The version that was asked for is that one."""
        key = next(key for key, each in self.open.items() if isinstance(each, VersionCommand))
        return self.answer(key, VersionResponse(number))

    def answer(self, key: StepId, answer: CommandResponse) -> list[str]:
        del self.open[key]
        return self._take(self.run.resume(key, answer, self.now_ms))

    def _end(self, step: str, answer: CommandResponse) -> list[str]:
        for key, asked in self.open.items():
            if isinstance(asked, StepCommand) and asked.name == step:
                return self.answer(key, answer)
        raise AssertionError(f"{step} is not asked for: {self.open}")

    def _take(self, asked: list[SagaCommand]) -> list[str]:
        self.asked = [self._shown(each) for each in asked]
        return self.asked

    def _shown(self, asked: SagaCommand) -> str:
        match asked:
            case StepCommand(key, name, arguments):
                self.open[key] = asked
                args, kwargs = self.sagas.steps[name].parameters.decode(arguments)
                return f"{name}({', '.join(map(str, [*args, *kwargs.values()]))})"
            case TimerCommand(key, seconds):
                self.open[key] = asked
                return f"sleep({seconds:g})"
            case VersionCommand(key, name, newest):
                self.open[key] = asked
                return f"version({name}, {newest})"
            case AbandonCommand(key):
                if isinstance(self.open[key], TimerCommand):
                    del self.open[key]
                    return "no sleep"
                return f"give up {key.partition(':')[0]}"
