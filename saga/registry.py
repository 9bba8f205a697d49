"""The definitions and options of one `Sagas` object, which workers and replay checks read."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any, TypeVar

from msgspec.structs import replace

from syncpoint.coordinator.errors import ConfigurationError

from .core.service import ServiceResolver
from .definition.options import StepOptions
from .definition.remote import RemoteSaga
from .definition.saga import SagaFunction
from .definition.step import StepFunction
from .journal.schedules import Schedule
from .replay.context_variables import ContextVariables
from .serialization.exceptions import DeclaredErrorCodec
from .serialization.signature import (
    InstanceRegistry,
    RecordedFunction,
    UndeclaredErrors,
    UserFunction,
)

F = TypeVar("F", bound=RecordedFunction)


class SagaRegistry:
    """The steps, saga functions and options of one service. It needs no open coordinator.

    Attributes:
        services: The rules that decide which sagas of a log belong to this service.
        step_defaults: The options of a step that does not set them.
        undeclared_errors: The default response to a bug in a saga function.
        runs_sagas: False in a client, which only enqueues sagas.
        steps: The steps by name, including those that call child sagas.
        functions: The saga functions by name.
    """

    def __init__(
        self,
        services: ServiceResolver,
        step_defaults: StepOptions,
        undeclared_errors: UndeclaredErrors,
        *,
        runs_sagas: bool,
    ) -> None:
        self.services = services
        self.step_defaults = step_defaults
        self.undeclared_errors: UndeclaredErrors = undeclared_errors
        self.runs_sagas = runs_sagas
        self.steps: dict[str, StepFunction[..., Any, Any]] = {}
        self.functions: dict[str, SagaFunction[..., Any, Any]] = {}
        self.instances = InstanceRegistry()
        self.context_variables = ContextVariables()
        self.has_remote_sagas = False

    def define_step(
        self, function: Any, name: str | None, options: dict[str, Any]
    ) -> StepFunction[..., Any, Any]:
        """Create and add a step, given the options of `Sagas.step`."""
        merged = StepOptions(**options).with_defaults(self.step_defaults, options)
        step: StepFunction[..., Any, Any] = StepFunction(
            function, merged, self.instances, name, self.get_error_codecs
        )
        return _add_definition(self.steps, step)

    def add_saga(
        self, saga: SagaFunction[..., Any, Any], call: StepFunction[..., Any, Any]
    ) -> None:
        """Add a saga function, and the step through which other saga functions call it."""
        _add_definition(self.functions, saga)
        saga._child_call = _add_definition(self.steps, call)

    def add_remote_saga(self, saga: RemoteSaga, call: StepFunction[..., Any, Any]) -> None:
        """Add the step through which saga functions call another service's saga."""
        saga._child_call = _add_definition(self.steps, call, is_remote=True)
        self.has_remote_sagas = True

    def get_error_codecs(self) -> dict[str, DeclaredErrorCodec]:
        """Return the codec of the declared errors of each step and saga function."""
        steps = {key: step._error_codec for key, step in self.steps.items()}
        return steps | {f"saga {key}": saga._error_codec for key, saga in self.functions.items()}

    def check(self) -> None:
        """Validate all steps and saga functions.

        Raises:
            ConfigurationError: A definition is invalid. The message names the first one and the
                fix.
        """
        for step in self.steps.values():
            step._check_definition()
        for function in self.functions.values():
            function._resolve_hints()
            if function._schedule is not None:
                bind_schedule(function, function._schedule)


def _add_definition(defined: dict[str, F], definition: F, *, is_remote: bool = False) -> F:
    other = defined.get(definition.name)
    if other is not None:
        # A nested function is redefined whenever its enclosing function runs, perhaps in every
        # test. The last definition wins, and calling an earlier one raises an error.
        if (
            other._qualified_name != definition._qualified_name
            and "<locals>" not in definition._qualified_name
        ):
            if is_remote:  # another name would call another saga
                raise ConfigurationError(
                    f"{other._qualified_name} and {definition._qualified_name} declare the same "
                    "remote saga: keep one declaration, and import it where it is called"
                )
            raise ConfigurationError(
                f"two functions are named {definition.name}, in {other._qualified_name} and "
                f"{definition._qualified_name}: the journal would take one for the other; "
                "give one of them another name=..."
            )
        other._replaced_by = definition
    defined[definition.name] = definition
    return definition


def check_unique_saga_names(registries: Iterable[SagaRegistry]) -> None:
    """Raise `ConfigurationError` if two `Sagas` of one coordinator define the same saga name.

    After a crash both would take the saga over, each with its own function.
    """
    by_name: dict[str, UserFunction] = {}
    for registry in registries:
        for name, definition in registry.functions.items():
            if name in by_name:
                raise ConfigurationError(
                    f"two Sagas objects of one coordinator have a saga {name}, in "
                    f"{by_name[name]._qualified_name} and {definition._qualified_name}: make one "
                    "`Sagas(coordinator)` and import it everywhere, or give one of the two another "
                    "name=..."
                )
            by_name[name] = definition


def bind_schedule(saga: SagaFunction[..., Any, Any], schedule: Schedule) -> Schedule:
    """Add the parameter that receives an occurrence's time. Raises `ConfigurationError`."""
    hints = saga._resolve_hints()
    parameters = saga._signature.parameters
    due = next((name for name in parameters if hints[name] is datetime), "")
    for name, parameter in parameters.items():
        if name != due and parameter.default is parameter.empty:
            raise ConfigurationError(
                f"{saga._display_name} has a schedule, which passes only a datetime: give the "
                f"parameter {name!r} a default"
            )
    return replace(schedule, parameter=due)
