"""The `step` and `saga` decorators, and the registry of the functions defined with them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Literal, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.participant import Participant

from ..handles import BlockingHandle, Handle
from . import context
from .options import StepOptions, UndeclaredErrors
from .saga import SagaFunction, SagaRunner
from .signature import InstanceRegistry, RecordedFunction, UserFunction
from .step import StepFunction, Unknown

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=RecordedFunction)


# Calls are typed `Coroutine[None, None, T]`, because mypy treats `gather` of a type that contains
# an explicit `Any` as ambiguous and loses the result type.


class StepKeywords(TypedDict, total=False):
    """The keyword options that every step accepts; see `SagaRegistry.step`."""

    errors: tuple[type[Exception], ...]
    pivot: bool
    retriable: bool
    harmless: bool
    attempts: int
    backoff: float
    timeout: float
    compensation_attempts: int
    name: str


class PlainStepDecorator(Protocol):
    """Type of `@sagas.step(...)` for a plain step, whose compensation may receive `Unknown`."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> StepFunction[P, Coroutine[None, None, T], T | Unknown]: ...

    @overload
    def __call__(self, function: Callable[P, T], /) -> StepFunction[P, T, T | Unknown]: ...


class ExactlyOnceStepDecorator(Protocol):
    """Type of `@sagas.step` with `transactional=True` or `barrier=`: the result is always known."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> StepFunction[P, Coroutine[None, None, T], T]: ...

    @overload
    def __call__(self, function: Callable[P, T], /) -> StepFunction[P, T, T]: ...


class SagaDecorator(Protocol):
    """Type of `@sagas.saga(...)`."""

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> SagaFunction[P, Coroutine[None, None, T], Coroutine[None, None, Handle[T]]]: ...

    @overload
    def __call__(self, function: Callable[P, T], /) -> SagaFunction[P, T, BlockingHandle[T]]: ...


class SagaRegistry:
    """The steps and saga functions of a service, by name. `runner` runs the sagas."""

    now = staticmethod(context.now)
    random = staticmethod(context.random)
    uuid = staticmethod(context.uuid)
    sleep = staticmethod(context.sleep)
    version = staticmethod(context.version)
    progress = staticmethod(context.progress)

    def __init__(self, runner: SagaRunner, defaults: StepOptions | None = None) -> None:
        self.steps: dict[str, StepFunction[..., Any, Any]] = {}
        self.functions: dict[str, SagaFunction[..., Any, Any]] = {}
        """The saga functions."""
        self._instances = InstanceRegistry()
        self._runner = runner
        self._undeclared_errors: UndeclaredErrors = "compensate"
        self._defaults = defaults or StepOptions()

    @overload
    def event(self, name: str, *, timeout: float | None = None) -> Coroutine[None, None, Any]: ...

    @overload
    def event(
        self, name: str, kind: type[T], *, timeout: float | None = None
    ) -> Coroutine[None, None, T]: ...

    @overload
    def event(
        self, name: str, kind: Any, *, timeout: float | None = None
    ) -> Coroutine[None, None, Any]: ...

    def event(self, name: str, kind: Any = Any, *, timeout: float | None = None) -> Any:
        """Wait in a saga function for an external event from `Sagas.send`.

        Events with the same name are delivered in the order in which they were sent, including
        those sent before this call.

        Args:
            name: The event's name.
            kind: The type of its value. By default the value is returned as plain data.
            timeout: Seconds to wait, or None to wait indefinitely. `asyncio.timeout` also works.

        Returns:
            The event's value.

        Raises:
            TimeoutError: No event arrived within `timeout`.
        """
        return context.event(name, kind, timeout=timeout)

    def register(self, each: object) -> None:
        """Register the object on which steps and sagas that are methods run in this process.

        `self` is not recorded, so every process must register its own object of the class.

        Args:
            each: The object. It is used for the methods of its class and of its base classes.
        """
        self._instances.register(each)

    def check(self) -> None:
        """Validate all steps and saga functions.

        Raises:
            ConfigurationError: A definition is invalid. The message names the first one and the
                fix.
        """
        for step in self.steps.values():
            step.check()
        for function in self.functions.values():
            function.resolve_hints()

    @overload
    def step(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> StepFunction[P, Coroutine[None, None, T], T | Unknown]: ...

    @overload
    def step(self, function: Callable[P, T], /) -> StepFunction[P, T, T | Unknown]: ...

    @overload
    def step(
        self,
        function: None = None,
        /,
        *,
        transactional: Literal[True],
        **options: Unpack[StepKeywords],
    ) -> ExactlyOnceStepDecorator: ...

    @overload
    def step(
        self, function: None = None, /, *, barrier: Participant, **options: Unpack[StepKeywords]
    ) -> ExactlyOnceStepDecorator: ...

    @overload
    def step(
        self, function: None = None, /, **options: Unpack[StepKeywords]
    ) -> PlainStepDecorator: ...

    def step(self, function: Any = None, /, *, name: str | None = None, **options: Any) -> Any:
        """Register a function as a saga step.

        A plain step runs at least once, always with the same `sagas.idempotency_key()`. Unless it
        is a pivot, retriable or harmless, a step needs a compensation, marked with
        `@STEP.compensation`. `Sagas(...)` takes defaults for the retry and timeout options.

        Network errors are failed or timed-out connections and the HTTP statuses 408, 425, 429, 502,
        503 and 504, also as the cause of another exception. An outage of the log or of a
        participant does not count as an attempt. Neither does a shortage of threads, memory,
        connections or file descriptors, until it has failed a step ten times in a row. After the
        pivot, every step is retried until it succeeds or raises one of its `errors`.

        Args:
            function: The function, if the decorator is used without parentheses.
            name: The step's name in the journal; by default the function's. Keep the old name for a
                function that is renamed while sagas are running. A factory that defines a step
                several times must give each one its own name.
            transactional: Commit the step's work on participants atomically with the record that it
                ran.
            barrier: The participant in whose database the step's work happens exactly once.
            errors: Exception types that guarantee the step had no effect. They propagate to the
                saga function unchanged. An attribute that is not plain data needs an annotation in
                the exception's `__init__`; otherwise only its text is recorded.
            attempts: Maximum number of attempts on any other exception. After the last one the step
                is compensated and `StepFailed` is raised. The default is one attempt, except
                that network errors get eight attempts, which take about a minute. Not allowed for a
                retriable step or a plain pivot.
            backoff: Delay in seconds before the first retry. It doubles each time, up to 30.
                Default: 0.5.
            timeout: Seconds allowed for each attempt, also of the compensation. A plain step has no
                default, since some take hours. Transactional and barrier steps default to the
                `timeout` setting.
            pivot: Nothing is undone after this step. A plain pivot is retried until it succeeds.
            retriable: Retry the step until it succeeds.
            harmless: The step has nothing to undo.
            compensation_attempts: Number of failures after which the compensation is parked. By
                default it is retried indefinitely.

        Returns:
            The step, or a decorator that creates it.

        Raises:
            ConfigurationError: The function or the options are invalid.
        """

        def decorate(target: Any) -> StepFunction[..., Any, Any]:
            step_options = StepOptions(**options).with_defaults(self._defaults, options)
            definition: StepFunction[..., Any, Any] = StepFunction(
                target,
                step_options,
                self._instances,
                name,
                lambda: (
                    {key: step.errors for key, step in self.steps.items()}
                    | {f"saga {key}": saga.errors for key, saga in self.functions.items()}
                ),
            )
            return self._add(self.steps, definition)

        return decorate if function is None else decorate(function)

    @overload
    def saga(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> SagaFunction[P, Coroutine[None, None, T], Coroutine[None, None, Handle[T]]]: ...

    @overload
    def saga(self, function: Callable[P, T], /) -> SagaFunction[P, T, BlockingHandle[T]]: ...

    @overload
    def saga(
        self,
        function: None = None,
        /,
        *,
        name: str | None = None,
        timeout: float | None = None,
        errors: tuple[type[Exception], ...] = (),
        undeclared_errors: UndeclaredErrors | None = None,
    ) -> SagaDecorator: ...

    def saga(
        self,
        function: Any = None,
        /,
        *,
        name: str | None = None,
        timeout: float | None = None,
        errors: tuple[type[Exception], ...] = (),
        undeclared_errors: UndeclaredErrors | None = None,
    ) -> Any:
        """Register a function as a saga: a call either completes, or all its steps are undone.

        After a crash the function is replayed with the recorded outcomes of its steps. It may
        therefore only call steps, wait (`asyncio.sleep`, `gather` and similar) and compute. A
        synchronous function runs one step at a time.

        To remove a saga function whose sagas cannot finish, keep a function of that name that
        raises, and undo them with `syncpoint sagas compensate`.

        Args:
            function: The function, if the decorator is used without parentheses.
            name: The saga's name in the journal; by default the function's. Keep the old name for a
                function that is renamed while sagas are running.
            timeout: Seconds from the saga's start, across all processes, after which it is
                compensated. A running pivot is awaited, and if it succeeds the saga is completed
                regardless. A parked saga is compensated when it is resumed. A changed value also
                applies to running sagas.
            errors: Exception types that the function raises on purpose, to compensate the saga.
                `StepFailed`, `TimeoutError`, `CancelledError` and the declared errors that its
                steps have raised need no entry. Any other exception is logged at ERROR and counted.
            undeclared_errors: The response to such an exception before the pivot: `"compensate"`,
                or `"park"` until a process with corrected code continues the saga. Default: the
                option of `Sagas`.

        Returns:
            The saga function, or a decorator that creates it.

        Raises:
            ConfigurationError: The function cannot be a saga.
        """

        def decorate(target: Any) -> SagaFunction[..., Any, Any]:
            action = self._undeclared_errors if undeclared_errors is None else undeclared_errors
            definition: SagaFunction[..., Any, Any] = SagaFunction(
                target, self._instances, self._runner, name, timeout, errors, action
            )
            return self._add(self.functions, definition)

        return decorate if function is None else decorate(function)

    def _add(self, defined: dict[str, F], definition: F) -> F:
        other = defined.get(definition.name)
        if other is not None:
            # A nested function is redefined whenever its enclosing function runs, perhaps in every
            # test. The last definition wins, and calling an earlier one raises an error.
            if (
                other.qualified_name != definition.qualified_name
                and "<locals>" not in definition.qualified_name
            ):
                raise ConfigurationError(
                    f"two functions are named {definition.name}, in {other.qualified_name} and "
                    f"{definition.qualified_name}: the "
                    "journal would take one for the other; give one of them another name=..."
                )
            other.replaced_by = definition
        defined[definition.name] = definition
        return definition


def check_unique_saga_names(companions: Iterable[object]) -> None:
    """Raise `ConfigurationError` if two `Sagas` of one coordinator define the same saga name.

    After a crash both would take the saga over, each with its own function.
    """
    by_name: dict[str, UserFunction] = {}
    for companion in companions:
        for name, definition in (
            companion.functions.items() if isinstance(companion, SagaRegistry) else ()
        ):
            if name in by_name:
                raise ConfigurationError(
                    f"two Sagas objects of one coordinator have a saga {name}, in "
                    f"{by_name[name].qualified_name} and {definition.qualified_name}: make one "
                    "`Sagas(coordinator)` and "
                    "import it everywhere, or give one of the two another name=..."
                )
            by_name[name] = definition
