"""Introspection of the application's steps, compensations and saga functions.

Annotations are resolved at definition time. Forward references are resolved, and their errors
reported, when they are first needed.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, get_type_hints

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.transaction.decorator import (
    is_coroutine_function,
    refuse_what_has_no_body,
)
from syncpoint.coordinator.transaction.results import names_where_it_is_defined
from syncpoint.saga.objects import Objects
from syncpoint.saga.values import Parameters, Value


class Function:
    """An application function with its name, signature and annotations.

    `name` appears in messages and in the journal, and defaults to the function's own name.
    """

    KIND = "function"
    """The noun for this kind of function in messages."""

    def __init__(self, function: Any, name: str | None = None) -> None:
        """Raise `ConfigurationError` for an unsupported callable or missing annotations."""
        if isinstance(function, classmethod):
            raise ConfigurationError(
                f"{function.__func__.__qualname__}() is a classmethod, and its class cannot be "
                "recorded: make it a staticmethod or a function"
            )
        is_static = isinstance(function, staticmethod)
        self.function: Callable[..., Any] = function.__func__ if is_static else function
        if isinstance(self.function, Function):
            wrapper = self.function
            raise ConfigurationError(
                f"{wrapper.name}() is a {type(wrapper).KIND} already: decorate another "
                f"function, or {wrapper.name}.function, which it was made of"
            )
        refuse_what_has_no_body(self.function)
        qualname = getattr(self.function, "__qualname__", type(function).__name__)
        self.place = f"{self.function.__module__}.{qualname}"
        """The module and qualified name of its definition."""
        default_name = qualname.rpartition("<locals>.")[2]
        if not isinstance(name, str | None):
            raise ConfigurationError(f"{default_name}(): name is {name!r}: give text")
        self.name: str = name or default_name
        self.shown = f"{self.name}()"
        self.is_coroutine = is_coroutine_function(self.function)
        self.signature = inspect.signature(self.function)
        self.is_method = "." in default_name and not is_static and _begins_with_self(self.signature)
        if self.is_method:
            own_parameters = tuple(self.signature.parameters.values())[1:]
            self.signature = self.signature.replace(parameters=own_parameters)
        self._refuse_missing_annotations()
        self._names = names_where_it_is_defined("syncpoint.saga.")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    @functools.cached_property
    def hints(self) -> dict[str, Any]:
        """The resolved annotations. Raises `NameError` while a forward reference is undefined."""
        function = inspect.unwrap(self.function)
        hints = get_type_hints(function, localns=dict(self._names), include_extras=True)
        self._names = {}
        return hints

    def hints_now(self) -> dict[str, Any]:
        """Return the resolved annotations. Raises `ConfigurationError` if that is impossible."""
        try:
            return self.hints
        except NameError as error:
            raise ConfigurationError(
                f"an annotation of {self.shown} cannot be read: {error}. Import what it names "
                "where the function is defined, and not only for type checkers"
            ) from error

    def _refuse_missing_annotations(self) -> None:
        missing = [
            f"parameter {parameter.name!r}"
            for parameter in self.signature.parameters.values()
            if parameter.annotation is parameter.empty
        ]
        if self.signature.return_annotation is inspect.Signature.empty:
            missing.append("its result")
        if missing:
            raise ConfigurationError(
                f"{self.shown} has no annotation for {', '.join(missing)}: arguments and results "
                "are recorded by their types, so write them (`-> None` if it returns nothing)"
            )


class RecordedFunction(Function):
    """A function whose arguments and result are recorded in the journal."""

    def __init__(self, function: Any, instances: Objects, name: str | None = None) -> None:
        """Also raise `ConfigurationError` for types that cannot be recorded."""
        super().__init__(function, name)
        functools.update_wrapper(self, self.function, updated=())  # type: ignore[arg-type]
        self.objects = instances
        """The registered instances of the `Sagas` that defined this function."""
        self.replaced_by: RecordedFunction | None = None
        """A later definition with the same name, to which the journal now refers."""
        self._owner: type = object
        try:
            self._read: tuple[Parameters, Value] | None = self._records(self.hints)
        except NameError:
            self._read = None

    @functools.cached_property
    def parameters(self) -> Parameters:
        """The codec of the function's arguments."""
        return self._records_now()[0]

    @functools.cached_property
    def result(self) -> Value:
        """The codec of the function's result."""
        return self._records_now()[1]

    def bind(self, arguments: bytes) -> Callable[[], Any]:
        """Bind the function to recorded arguments.

        Raises:
            TransactionError: The arguments no longer match the annotations.
            ConfigurationError: The function is a method and no instance is registered.
        """
        args, kwargs = self.parameters.decode(arguments)
        return functools.partial(self.function, *self.itself(self), *args, **kwargs)

    def itself(self, function: Function) -> tuple[object, ...]:
        """Return `(instance,)` if `function` is a method of the same class, otherwise `()`."""
        return (self.objects.of(self._owner, self.shown),) if function.is_method else ()

    def refuse_if_replaced(self) -> None:
        """Raise `ConfigurationError` if a later function with the same name would run instead."""
        if self.replaced_by is not None:
            raise ConfigurationError(
                f"two functions are named {self.name}: this one, in {self.place}, and a later one, "
                f"in {self.replaced_by.place}, which would run in its place. Give each a name=... "
                "of its own"
            )

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner = owner

    def _reach_through(self, instance: object) -> None:
        """Check that a method is accessed through the registered instance."""
        if instance is not None and self.is_method:
            self.objects.refuse_another(instance, self._owner, self.shown)

    def _records_now(self) -> tuple[Parameters, Value]:
        if self._read is None:
            self._read = self._records(self.hints_now())
        return self._read

    def _records(self, hints: Mapping[str, Any]) -> tuple[Parameters, Value]:
        return (
            Parameters(self.signature, self.shown, hints),
            Value(hints["return"], f"the result of {self.shown}"),
        )


def _begins_with_self(signature: inspect.Signature) -> bool:
    first = next(iter(signature.parameters.values()), None)
    return first is not None and (first.name == "self" or first.annotation is first.empty)
