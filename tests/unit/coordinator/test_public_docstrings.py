"""Every public callable documents its parameters in an `Args:` section."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from typing import Any

import pytest

from syncpoint import Handle, adapter
from syncpoint.coordinator import participant
from tests.support.hidden_members import list_hidden_members

MODULES = (
    "",
    ".adapter",
    ".testing.conformance",
    ".postgres",
    ".mysql",
    ".kafka",
    ".http",
    ".lra",
    ".coordinator.testing",
)
PROTOCOLS = vars(participant) | vars(adapter) | {"Handle": Handle}


def is_ours(value: Any) -> bool:
    return getattr(value, "__module__", "").startswith("syncpoint.")


def public_callables(module: str) -> Iterator[tuple[str, Any, str]]:
    """Yield the name, function and docstring of each export, constructor and public method."""
    imported = import_module(module)
    for export in imported.__all__:
        value = getattr(imported, export)
        if inspect.isfunction(value):
            yield export, value, value.__doc__ or ""
        elif inspect.isclass(value) and is_ours(value) and not issubclass(value, Enum):
            if inspect.isfunction(value.__init__) and is_ours(value.__init__):
                yield export, value.__init__, f"{value.__doc__}\n{value.__init__.__doc__}"
            for name, member in inspect.getmembers(value, inspect.isroutine):
                is_shown = not name.startswith("_") and name not in list_hidden_members(value)
                if is_shown and is_ours(member):
                    yield f"{export}.{name}", member, member.__doc__ or ""


def documents_arguments(function: Any, docstring: str) -> bool:
    """Accept an `Args:` section, or a reference to the method that is implemented or mirrored."""
    reference = re.search(rf"see `(\w+)\.{function.__name__}`", docstring)
    protocol = PROTOCOLS.get(reference[1]) if reference else None
    return "Args:" in docstring or hasattr(protocol, function.__name__)


@pytest.mark.parametrize("module", [f"syncpoint{suffix}" for suffix in MODULES])
def test_public_callables_document_their_arguments(module: str) -> None:
    callables = list(public_callables(module))
    assert callables
    undocumented = [
        name
        for name, function, docstring in callables
        if inspect.signature(function).parameters.keys() - {"self"}
        and not documents_arguments(function, docstring)
    ]
    assert not undocumented
