"""Encoding of a transactional function's result, recorded under its key for repeated calls.

The return annotation determines the encoding. A result that a repeated call could not decode aborts
the first call. Trailing whitespace after the JSON identifies the function, so that no other
function mistakes the result for its own.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, get_type_hints

from ..errors import ConfigurationError, TransactionError
from ..values.codec import ValueCodec
from ..values.errors import CodecError
from .fingerprint_codec import function_marker

MAX_RESULT_BYTES = 64 * 1024
_DECORATOR_MODULES = (
    "syncpoint.coordinator.transaction.results",
    "syncpoint.coordinator.transaction.decorator",
    "syncpoint.coordinator.coordinator",
    "syncpoint.coordinator.blocking",
)


class ResultCodec:
    """Encodes and decodes the results of one function. `name` identifies it in messages."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name
        self._marker = function_marker(name)
        self._local_names = get_definition_locals(_DECORATOR_MODULES)

    def encode(self, result: object) -> bytes:
        """Encode a result. Raises `TransactionError` if it cannot be recorded."""
        try:
            data = self._codec.encode(result, allow_conversion=False).data
        except CodecError as error:
            raise TransactionError(
                f"the result of {self._name} cannot be recorded ({error}): annotate what it "
                "returns with all its parts, or leave record_result out"
            ) from error
        if len(data) > MAX_RESULT_BYTES:
            raise TransactionError(
                f"the result of {self._name} has {len(data)} bytes: at most {MAX_RESULT_BYTES} can "
                "be recorded; return an id and read the rest by it"
            )
        return data + self._marker

    def matches_function(self, data: bytes) -> bool:
        """Return False if a different function recorded `data`."""
        return data.endswith(self._marker)

    def decode(self, data: bytes) -> Any:
        """Decode a result. Raises `TransactionError` if it does not match the annotation."""
        try:
            return self._codec.decode(data, ignore_unknown=True)
        except CodecError as error:
            raise TransactionError(
                f"the recorded result of {self._name} does not fit its return type: {error}"
            ) from error

    @functools.cached_property
    def _codec(self) -> ValueCodec:
        """The codec for the return annotation. Parameter annotations may not be resolvable."""
        function: Any = inspect.unwrap(self._function)
        while isinstance(function, functools.partial):
            function = inspect.unwrap(function.func)
        if not inspect.isroutine(function):
            function = type(function).__call__
        annotation = getattr(function, "__annotations__", {}).get("return", Any)
        returns = SimpleNamespace(__annotations__={"return": annotation})
        namespace = getattr(function, "__globals__", {})
        try:
            codec = ValueCodec(get_type_hints(returns, namespace, self._local_names)["return"])
        except NameError as error:
            raise ConfigurationError(
                f"the result of {self._name} cannot be recorded, since its annotation cannot be "
                f"read: {error}. Import what it names where the function is defined, and not only "
                "for type checkers"
            ) from error
        except TypeError as error:
            raise TransactionError(
                f"the result of {self._name} cannot be recorded ({error}): return plain values, "
                "dataclasses, msgspec structs or pydantic models, or leave record_result out"
            ) from error
        self._local_names = {}
        return codec


def get_definition_locals(decorators: str | tuple[str, ...]) -> dict[str, Any]:
    """Return the local names where a decorator is applied, to resolve local types in annotations.

    `decorators` holds the prefixes of the modules that implement the decorator. Their frames are
    skipped.
    """
    frame = sys._getframe(1)
    while frame.f_back is not None:
        if not frame.f_globals.get("__name__", "").startswith(decorators):
            break
        frame = frame.f_back
    return {} if frame.f_locals is frame.f_globals else dict(frame.f_locals)
