"""A saga function without asyncio: coroutines run until all wait, then receive one response.

It uses the same commands and responses as real saga functions and is a hundred times faster than an
event loop. It supports await, gather, task groups, races and timeouts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Coroutine, Generator
from typing import Any

from syncpoint.saga.core.events import (
    AbandonCommand,
    ActivationCompleted,
    CommandResponse,
    EventCommand,
    EventDelivered,
    FunctionRaised,
    FunctionReturned,
    SagaCommand,
    StepCommand,
    StepRejected,
    TimerCommand,
    TimerElapsed,
    VersionCommand,
    VersionResponse,
)
from syncpoint.saga.core.model import (
    CompensationCause,
    DeclaredError,
    StepAbandoned,
    StepFailure,
    StepId,
    StepPolicy,
    StepResult,
)


class Cancelled(BaseException):
    """Like `asyncio.CancelledError`."""


class Failure(Exception):
    """Any step outcome other than a result; the message is the outcome's type."""


class FunctionBug(Exception):
    """An exception that the saga function does not declare."""


class Future:
    """An awaitable; `key` identifies the command that it waits for."""

    __slots__ = ("error", "is_done", "key", "value", "waiters")

    def __init__(self, key: StepId | None = None) -> None:
        self.key = key
        self.is_done = False
        self.value: Any = None
        self.error: BaseException | None = None
        self.waiters: list[Any] = []

    def __await__(self) -> Generator[Future, None, Any]:
        if not self.is_done:
            yield self
        if self.error is not None:
            raise self.error
        return self.value


class Task(Future):
    """A coroutine that runs concurrently with others."""

    __slots__ = ("coroutine", "has_begun", "waits_for")

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        super().__init__()
        self.coroutine = coroutine
        self.has_begun = False
        self.waits_for: Future | None = None


class SimulatedFunction:
    """One run of a saga function, live or at replay. If it `parks`, a bug does not compensate."""

    def __init__(self, *, parks: bool) -> None:
        self._parks = parks
        self.succeeded: list[StepId] = []
        """The steps that succeeded, in the order in which their results were delivered."""
        self.asked_after: dict[StepId, tuple[StepId, ...]] = {}
        self._futures: dict[StepId, Future] = {}
        self._ready: deque[tuple[Task, BaseException | None]] = deque()
        self._commands: list[SagaCommand] = []
        self._sleeps = 0
        self._is_held = False
        self._tasks: list[Task] = []
        self.main: Task | None = None

    def begin(self, main: Coroutine[Any, Any, bytes]) -> ActivationCompleted:
        self.main = self.spawn(main)
        return self._activate()

    def reply(self, key: StepId, response: CommandResponse) -> ActivationCompleted:
        future = self._futures.pop(key)
        match response:
            case StepResult(value):
                self.succeeded.append(key)
                self._finish(future, value)
            case VersionResponse(number):
                self._finish(future, number)
                # resume first, so that `version()` does not change the task order
                self._ready.rotate()
                self._is_held = False
            case TimerElapsed():
                self._finish(future)
            case EventDelivered(_, value):
                self._finish(future, value)
            case StepAbandoned():
                self._finish(future, error=Cancelled())
            case DeclaredError() | StepFailure() | StepRejected():
                self._finish(future, error=Failure(type(response).__name__))
        return self._activate()

    def drop(self) -> None:
        """Close all coroutines without finishing them."""
        for task in self._tasks:
            task.coroutine.close()

    def _activate(self) -> ActivationCompleted:
        while self._ready and not self._is_held:
            task, error = self._ready.popleft()
            self._run(task, error)
        commands, self._commands = tuple(self._commands), []
        main = self.main
        if main is None or not main.is_done:
            return ActivationCompleted(commands)
        if main.error is None:
            return ActivationCompleted(commands, FunctionReturned(main.value))
        cause = CompensationCause(type(main.error).__name__, str(main.error))
        is_bug = isinstance(main.error, FunctionBug)
        return ActivationCompleted(commands, FunctionRaised(cause, is_bug and self._parks, is_bug))

    def _run(self, task: Task, error: BaseException | None) -> None:
        task.waits_for = None
        task.has_begun = True
        try:
            future = task.coroutine.send(None) if error is None else task.coroutine.throw(error)
        except StopIteration as returned:
            self._finish(task, returned.value)
        except (Failure, FunctionBug, Cancelled) as raised:
            self._finish(task, error=raised)
        else:
            task.waits_for = future
            future.waiters.append(task)

    def _finish(
        self, future: Future, value: Any = None, error: BaseException | None = None
    ) -> None:
        if future.is_done:
            return
        future.is_done, future.value, future.error = True, value, error
        for waiter in future.waiters:
            if isinstance(waiter, Task):
                if waiter.waits_for is future:
                    waiter.waits_for = None
                    self._ready.append((waiter, None))
            else:
                self._finish(waiter, future)

    # Primitives for plans.

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> Task:
        task = Task(coroutine)
        self._tasks.append(task)
        self._ready.append((task, None))
        return task

    def cancel(self, task: Task) -> None:
        """As in asyncio, but a step is waited for until it is undone, or keeps its result."""
        future = task.waits_for
        if task.is_done:
            return
        if future is None:
            if not task.has_begun:
                self._ready.remove((task, None))
                task.coroutine.close()
                self._finish(task, error=Cancelled())
            return  # a started task continues with the response it just received
        if future.key is not None:
            self._commands.append(AbandonCommand(future.key))
            if not future.key.startswith(("sleep", "event")):
                return
            del self._futures[future.key]
        task.waits_for = None
        self._ready.append((task, Cancelled()))

    async def step(self, name: str, kind: StepPolicy) -> bytes:
        key = StepId(name)
        self.asked_after[key] = tuple(self.succeeded)
        self._commands.append(StepCommand(key, name, b"", kind))
        result: bytes = await self._future(key)
        return result

    async def sleep(self, seconds: float) -> None:
        self._sleeps += 1
        key = StepId(f"sleep{self._sleeps}")
        self._commands.append(TimerCommand(key, seconds))
        await self._future(key)

    async def event(self, name: str) -> None:
        self._sleeps += 1
        key = StepId(f"event{self._sleeps}")
        self._commands.append(EventCommand(key, name))
        await self._future(key)

    async def version(self, name: str, newest: int) -> int:
        key = StepId(f"version {name}")
        self._is_held = True
        self._commands.append(VersionCommand(key, name, newest))
        number: int = await self._future(key)
        return number

    def _future(self, key: StepId) -> Future:
        future = self._futures[key] = Future(key)
        return future

    async def first(self, tasks: list[Task]) -> Task:
        """Return the first task that finishes; the others keep running."""
        for task in tasks:
            if task.is_done:
                return task
        future = Future()
        for task in tasks:
            task.waiters.append(future)
        winner: Task = await future
        return winner

    async def gather(self, *coroutines: Coroutine[Any, Any, Any]) -> None:
        """Like `asyncio.gather`: the first error is raised, and the others keep running."""
        tasks = [self.spawn(coroutine) for coroutine in coroutines]
        while tasks:
            task = await self.first(tasks)
            tasks.remove(task)
            await task

    async def group(self, *coroutines: Coroutine[Any, Any, Any]) -> None:
        """Like `asyncio.TaskGroup`: an error cancels the others, and all are waited for."""
        tasks = [self.spawn(each) for each in coroutines]
        raised: BaseException | None = None
        pending = list(tasks)
        while pending:
            try:
                task = await self.first(pending)
            except Cancelled as cancelled:
                raised = raised or cancelled
                for each in pending:
                    self.cancel(each)
                continue
            pending.remove(task)
            if task.error is not None and raised is None:
                raised = task.error
                for each in pending:
                    self.cancel(each)
        if raised is not None:
            raise raised

    async def timeout(self, seconds: float, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Like `asyncio.wait_for`."""
        task, timer = self.spawn(coroutine), self.spawn(self.sleep(seconds))
        try:
            done = await self.first([task, timer])
        except Cancelled:
            self.cancel(timer)
            self.cancel(task)
            await self.first([task])
            raise
        self.cancel(timer if done is task else task)
        await self.first([task])
        if isinstance(task.error, Cancelled):
            raise Failure("timeout")
        await task
