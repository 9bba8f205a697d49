"""The definitions and options of one `Sagas` object, which workers and replay checks read."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from msgspec.structs import replace

from syncpoint.coordinator.errors import ConfigurationError

from .core.service import ServiceResolver
from .definition.options import StepOptions
from .definition.remote import RemoteDefinition
from .definition.saga import SagaDefinition, SagaFunction
from .definition.step import BuiltInStep, StepDefinition, StepFunction
from .journal.schedules import Schedule
from .replay.context_variables import ContextVariables
from .serialization.exceptions import DeclaredErrorCodec
from .serialization.signature import (
    DecoratedFunction,
    InstanceRegistry,
    UndeclaredErrors,
    UserFunction,
    get_definition,
)


class SagaRegistry:
    """The steps, saga functions and options of one service. It needs no open coordinator.

    Attributes:
        services: The rules that decide which sagas of a log belong to this service.
        step_defaults: The options of a step that does not set them.
        undeclared_errors: The default response to a bug in a saga function.
        runs_sagas: False in a client, which only enqueues sagas.
        steps: The decorated steps by name, including those that call child sagas.
        functions: The decorated saga functions by name.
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
        self.context_variables = ContextVariables(self._list_code)
        self.has_remote_sagas = False

    def define_step(
        self, function: Any, name: str | None, options: dict[str, Any]
    ) -> StepFunction[..., Any, Any]:
        """Create and add a step, given the options of `Sagas.step`."""
        merged = StepOptions(**options).with_defaults(self.step_defaults, options)
        step: StepFunction[..., Any, Any] = StepFunction(
            function, merged, self.instances, name, self.get_error_codecs
        )
        return _add_function(self.steps, step)

    def add_saga(self, saga: SagaFunction[..., Any, Any], call: StepDefinition) -> None:
        """Add a saga function, and the step through which other saga functions call it."""
        _add_function(self.functions, saga)
        get_definition(saga).child_call = _add_function(self.steps, BuiltInStep(call))

    def add_remote_saga(self, saga: RemoteDefinition, call: StepDefinition) -> None:
        """Add the step through which saga functions call another service's saga."""
        saga.child_call = _add_function(self.steps, BuiltInStep(call), is_remote=True)
        self.has_remote_sagas = True

    def get_step(self, name: str) -> StepDefinition:
        """Return the definition of a step, or raise `KeyError`."""
        return get_definition(self.steps[name])

    def get_saga(self, name: str) -> SagaDefinition:
        """Return the definition of a saga function, or raise `KeyError`."""
        return get_definition(self.functions[name])

    def find_step(self, name: str) -> StepDefinition | None:
        """Return the definition of a step, if this service has it."""
        return get_definition(self.steps[name]) if name in self.steps else None

    def find_saga(self, name: str) -> SagaDefinition | None:
        """Return the definition of a saga function, if this service has it."""
        return get_definition(self.functions[name]) if name in self.functions else None

    def list_steps(self) -> list[StepDefinition]:
        """Return the definitions of all steps."""
        return list(map(get_definition, self.steps.values()))

    def list_sagas(self) -> list[SagaDefinition]:
        """Return the definitions of all saga functions."""
        return list(map(get_definition, self.functions.values()))

    def _list_code(self) -> list[object]:
        """Return the functions that sagas run, and the objects of those that are methods."""
        steps = self.list_steps()
        compensations = [step.compensator for step in steps if step.compensator is not None]
        functions = [each.function for each in (*self.list_sagas(), *steps, *compensations)]
        return [*functions, *self.instances.list_instances()]

    def get_error_codecs(self) -> dict[str, DeclaredErrorCodec]:
        """Return the codec of the declared errors of each step and saga function."""
        steps = {step.name: step.error_codec for step in self.list_steps()}
        return steps | {f"saga {saga.name}": saga.error_codec for saga in self.list_sagas()}

    def check(self) -> None:
        """Validate all steps and saga functions.

        Raises:
            ConfigurationError: A definition is invalid. The message names the first one and the
                fix.
        """
        for step in self.list_steps():
            step.check_definition()
        for function in self.list_sagas():
            function.resolve_hints()
            if function.schedule is not None:
                bind_schedule(function, function.schedule)


def _add_function[F: DecoratedFunction[Any]](
    defined: dict[str, F], function: F, *, is_remote: bool = False
) -> F:
    if function.name in defined:
        definition = get_definition(function)
        other = get_definition(defined[function.name])
        # A nested function is redefined whenever its enclosing function runs, perhaps in every
        # test. The last definition wins, and calling an earlier one raises an error.
        if (
            other.qualified_name != definition.qualified_name
            and "<locals>" not in definition.qualified_name
        ):
            if is_remote:  # another name would call another saga
                raise ConfigurationError(
                    f"{other.qualified_name} and {definition.qualified_name} declare the same "
                    "remote saga: keep one declaration, and import it where it is called"
                )
            raise ConfigurationError(
                f"two functions are named {definition.name}, in {other.qualified_name} and "
                f"{definition.qualified_name}: the journal would take one for the other; "
                "give one of them another name=..."
            )
        other.replaced_by = function
    defined[function.name] = function
    return function


def check_unique_saga_names(registries: Iterable[SagaRegistry]) -> None:
    """Raise `ConfigurationError` if two `Sagas` of one coordinator define the same saga name.

    After a crash both would take the saga over, each with its own function.
    """
    by_name: dict[str, UserFunction] = {}
    for registry in registries:
        for definition in registry.list_sagas():
            name = definition.name
            if name in by_name:
                raise ConfigurationError(
                    f"two Sagas objects of one coordinator have a saga {name}, in "
                    f"{by_name[name].qualified_name} and {definition.qualified_name}: make one "
                    "`Sagas(coordinator)` and import it everywhere, or give one of the two another "
                    "name=..."
                )
            by_name[name] = definition


def bind_schedule(saga: SagaDefinition, schedule: Schedule) -> Schedule:
    """Add the parameter that receives an occurrence's time. Raises `ConfigurationError`."""
    hints = saga.resolve_hints()
    parameters = saga.signature.parameters
    due = next((name for name in parameters if hints[name] is datetime), "")
    for name, parameter in parameters.items():
        if name != due and parameter.default is parameter.empty:
            raise ConfigurationError(
                f"{saga.display_name} has a schedule, which passes only a datetime: give the "
                f"parameter {name!r} a default"
            )
    return replace(schedule, parameter=due)
