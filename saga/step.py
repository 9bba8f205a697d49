"""The wrapper that `@sagas.step` returns. The original function is its `function` attribute.

Everything that can be checked at definition time is checked then; the rest when the coordinator
opens or the step is first called.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, overload

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.saga.compensation import Compensation, Unknown
from syncpoint.saga.model import Manner
from syncpoint.saga.objects import Objects
from syncpoint.saga.options import StepOptions
from syncpoint.saga.raised import Declared
from syncpoint.saga.replay import Run
from syncpoint.saga.signature import RecordedFunction

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R", covariant=True)
"""The return type of a call: the result, or a coroutine of it for an async function."""
C = TypeVar("C", contravariant=True)
"""The type of the compensation's first parameter."""
S = TypeVar("S")
U = TypeVar("U")


class StepFunction(RecordedFunction, Generic[P, R, C]):
    """A saga step. Calling it in a saga function issues a command, which the engine executes."""

    KIND = "step"

    def __init__(
        self, function: Any, options: StepOptions, objects: Objects, name: str | None = None
    ) -> None:
        """Raise `ConfigurationError` if the function or the options are invalid."""
        super().__init__(function, objects, name)
        self.options = options.validate(self.shown)
        self.errors = Declared(options.errors, self.shown)
        self.kind = options.kind(compensatable=False)
        self.undo: Compensation | None = None
        self._is_checked = False

    # Used by saga functions.

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        run = asyncio_compat.running_loop()
        if not isinstance(run, Run):
            raise TransactionError(
                f"{self.shown} is a step, and no saga is running here: call it in a function with "
                f"@sagas.saga. The function itself is {self.name}.function"
            )
        self.refuse_if_replaced()
        self.check()
        pending = run.perform(self, *self.parameters.encode(args, kwargs))
        coroutine = run.handed_out.verb(self.name, pending)
        result: Any = coroutine if run.thread is None else run.thread.wait(coroutine)
        return result  # type: ignore[no-any-return]

    @overload
    def __get__(self, instance: None, owner: Any = None) -> Self: ...

    @overload
    def __get__(
        self: StepFunction[Concatenate[Any, Q], R, C], instance: object, owner: Any = None
    ) -> StepFunction[Q, R, C]: ...

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        self._reach_through(instance)
        return self

    # Used at definition time.

    @overload
    def compensation(
        self, function: Callable[Concatenate[C, P], U], /
    ) -> Callable[Concatenate[C, P], U]: ...

    @overload
    def compensation(
        self: StepFunction[Concatenate[S, Q], R, C], function: Callable[Concatenate[S, C, Q], U], /
    ) -> Callable[Concatenate[S, C, Q], U]: ...

    def compensation(self, function: Any, /) -> Any:
        """Register the function that undoes this step, as in `@reserve.compensation`.

        Args:
            function: Takes the step's result, followed by the step's arguments. For a plain step
                the result is `Unknown` if the step may or may not have taken effect. It is retried
                until it returns.

        Returns:
            The function, unchanged.

        Raises:
            ConfigurationError: The parameters do not match, or the step cannot have this
                compensation.
        """
        if self.undo is not None:
            raise ConfigurationError(
                f"{self.shown} has two compensations, {self.undo.shown} and another: keep one"
            )
        if self.kind.pivot or self.kind.harmless:
            role = "the pivot, after which nothing is undone" if self.kind.pivot else "harmless"
            raise ConfigurationError(f"{self.shown} is {role}: it has no compensation")
        receives_unknown = self.kind.manner is Manner.PLAIN
        self.undo = Compensation(function, self, gets_unknown=receives_unknown)
        self.kind = self.options.kind(compensatable=True)
        return function

    def check(self) -> None:
        """Raise `ConfigurationError` for a missing compensation or an invalid annotation."""
        if self._is_checked:
            return
        if self.undo is not None:
            self.undo.check()
        elif not (self.kind.pivot or self.kind.retriable or self.kind.harmless):
            raise ConfigurationError(
                f"{self.shown} has no compensation, so it could not be undone when a later step "
                f"fails: write one with @{self.name}.compensation, or say that it is "
                "harmless=True, retriable=True (after the pivot) or pivot=True itself"
            )
        self.hints_now()
        self._is_checked = True

    # Used by the engine.

    def bind_compensation(self, result: bytes | None, arguments: bytes) -> Callable[[], Any]:
        """Bind the compensation to recorded values. `result` is None if the step's effect is
        unknown.

        Raises:
            ConfigurationError: The step no longer has a compensation, or its instance is not
                registered.
            TransactionError: The values no longer match the annotations.
        """
        if self.undo is None:
            raise ConfigurationError(f"{self.shown} has no compensation any more: write it again")
        args, kwargs = self.parameters.decode(arguments)
        first = Unknown() if result is None else self.result.decode(result)
        return partial(self.undo.function, *self.itself(self.undo), first, *args, **kwargs)
