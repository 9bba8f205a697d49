"""Compensations: functions that undo a step, given its result and its arguments."""

from __future__ import annotations

import inspect
import types
from collections.abc import Mapping
from typing import Any, Union, get_args, get_origin

from syncpoint.coordinator.errors import ConfigurationError

from .signature import RecordedFunction, UserFunction


class Unknown:
    """Passed to a compensation as the result of a plain step that may or may not have taken effect.

    The compensation should undo only what was done with the key `sagas.step_key()`.
    """

    def __repr__(self) -> str:
        return "Unknown()"


class CompensationFunction(UserFunction):
    """A compensation whose signature is checked against its step.

    If `receives_unknown` is set, its first parameter must also accept `Unknown`.
    """

    KIND = "compensation"

    def __init__(self, function: Any, step: RecordedFunction, *, receives_unknown: bool) -> None:
        """Raise `ConfigurationError`, showing the expected signature, if the function does not
        match.
        """
        super().__init__(function)
        self._step = step
        self._receives_unknown = receives_unknown
        parameters = list(self.signature.parameters.values())
        actual = [(parameter.name, parameter.kind) for parameter in parameters[1:]]
        expected = [
            (parameter.name, parameter.kind) for parameter in step.signature.parameters.values()
        ]
        if not parameters or actual != expected:
            raise self._mismatch_error("it gets the step's result first, and then its arguments")
        try:
            self._check_types(self.hints, step.hints)
        except NameError:
            return

    def check(self) -> None:
        """Raise `ConfigurationError` for a type mismatch, now that all names are defined."""
        self._check_types(self.resolve_hints(), self._step.resolve_hints())

    def _check_types(self, hints: Mapping[str, Any], step_hints: Mapping[str, Any]) -> None:
        first, *others = self.signature.parameters
        accepted = _union_members(hints[first])
        if accepted & {Any, object}:
            accepted |= _union_members(step_hints["return"]) | {Unknown}
        if not _union_members(step_hints["return"]) <= accepted:
            raise self._mismatch_error(
                f"parameter {first!r} gets what {self._step.display_name} returns"
            )
        if self._receives_unknown and Unknown not in accepted:
            raise self._mismatch_error(
                f"parameter {first!r} gets Unknown if it is not known whether the step happened"
            )
        for name in others:
            if hints[name] != step_hints[name] and hints[name] not in (Any, object):
                raise self._mismatch_error(f"parameter {name!r} has another type than the step's")

    def _mismatch_error(self, reason: str) -> ConfigurationError:
        result = _format_annotation(self._step.signature.return_annotation)
        if self._receives_unknown:
            result += " | Unknown"
        others = [str(parameter) for parameter in self._step.signature.parameters.values()]
        return ConfigurationError(
            f"{self.display_name} cannot compensate {self._step.display_name}: {reason}. Write "
            f"{self.name.rpartition('.')[2]}({', '.join([f'result: {result}', *others])})"
        )


def _union_members(kind: Any) -> set[Any]:
    """Return the members of a union, or the type itself."""
    if get_origin(kind) in (Union, types.UnionType):
        return set(get_args(kind))
    return {kind}


def _format_annotation(annotation: Any) -> str:
    return annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
