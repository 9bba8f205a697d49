"""Validation of the names and labels that describe transactions, and the default service name.

Names and labels, such as an order id, let operators recognize a transaction. Label values are put
on one line. A function that joins a transaction adds its labels if they are new and the limit
allows.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from typing import Any
from uuid import UUID

from ..description import shorten_message
from ..errors import ConfigurationError, invalid_data_error
from ..passwords import MASK, is_secret_label, mask_identifier, redacted_repr
from ..runtime import frames

MAX_NAME_CHARACTERS = 100
MAX_SERVICE_CHARACTERS = 64
MAX_LABELS = 10
MAX_VALUE_CHARACTERS = 200
_match_label_name = lru_cache(1024)(re.compile(r"[^\W\d][\w.-]{0,63}").fullmatch)
_VALUE_TYPES = str, int, float, UUID, Decimal
_EXACT_VALUE_TYPES = frozenset(_VALUE_TYPES)

_COORDINATOR_MODULES = __name__, "syncpoint.coordinator.coordinator"

Labels = Mapping[str, object]
LabelsOption = Labels | Callable[..., Labels]


def check_name(parameter: str, name: object, limit: int = MAX_NAME_CHARACTERS) -> str:
    """Return `name` if it is printable text of up to `limit` characters, or raise."""
    if not (isinstance(name, str) and name.strip() and name.isprintable() and len(name) <= limit):
        raise invalid_data_error(
            f"{parameter} is {redacted_repr(name)}: give printable text of 1 to {limit} characters"
        )
    return str.__str__(name)  # a plain string, since msgspec cannot encode subclasses


def check_labels(labels: object, existing: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return `existing` updated with `labels` as text, or raise `ConfigurationError`."""
    if not isinstance(labels, (dict, Mapping)):
        raise invalid_data_error(
            f"labels are a {type(labels).__name__}: give a dict, such as {{'order': order.id}}"
        )
    checked = dict(existing or ())
    for name, value in labels.items():
        if not (isinstance(name, str) and _match_label_name(name)):
            raise invalid_data_error(
                f"a label is named {name!r:.80}: use up to 64 letters, digits and any of _ . -, "
                "beginning with a letter"
            )
        if value is not None:
            checked[str(name)] = (
                MASK if is_secret_label(name, value) else _format_value(name, value)
            )
        if len(checked) > MAX_LABELS:
            raise invalid_data_error(
                f"label {name!r} is one too many: a transaction has up to {MAX_LABELS} labels"
            )
    return checked


def _format_value(name: str, value: object) -> str:
    if type(value) not in _EXACT_VALUE_TYPES:
        if isinstance(value, Enum):
            value = value.value
        if hasattr(value, "get_secret_value"):
            return MASK
        if not isinstance(value, _VALUE_TYPES) and not hasattr(value, "isoformat"):
            raise invalid_data_error(
                f"label {name!r} is a {type(value).__name__}: give text, a number, a UUID or a date"
            )
    # Values come from data, so a long one is cut instead of failing the transaction.
    return shorten_message(str(value), MAX_VALUE_CHARACTERS, mask_identifier)


def check_labels_option(labels: Any) -> Mapping[str, str] | Callable[..., Labels] | None:
    """Validate the decorator's `labels`: constant labels, or a function of the arguments."""
    if labels is None or callable(labels):
        return labels  # type: ignore[no-any-return]
    if isinstance(labels, Mapping) and any(map(callable, labels.values())):
        raise ConfigurationError(
            "labels has a function as a value: give one function that returns all labels, such as "
            "labels=lambda order: {'order': order.id}"
        )
    return check_labels(labels)


def format_function_name(qualified_name: str) -> str:
    """Return a function's name for display, without the functions that enclose it."""
    return qualified_name.rpartition("<locals>.")[2][-MAX_NAME_CHARACTERS:]


def get_block_name(name: str | None) -> str:
    """Return a block's name: `name`, or the function that called the caller of this one."""
    if name is not None:
        return check_name("name", name)
    return format_function_name(sys._getframe(2).f_code.co_qualname)


def default_service_name() -> str:
    """Return `OTEL_SERVICE_NAME`, or else the package or script that creates a coordinator."""
    name = os.environ.get("OTEL_SERVICE_NAME", "").strip()
    callers = (
        frame
        for frame in frames.iter_frames()
        if frame.f_globals.get("__name__") not in _COORDINATOR_MODULES
    )
    if not name and (caller := next(callers, None)) is not None:
        spec = caller.f_globals.get("__spec__")
        name = spec.name.partition(".")[0] if spec else frames.get_package(caller)
        if name in ("__main__", "__mp_main__"):
            path = PurePath(caller.f_globals.get("__file__") or "python")
            name = path.parent.name if path.stem == "__main__" else path.stem
    return shorten_message(name, MAX_SERVICE_CHARACTERS) or "python"
