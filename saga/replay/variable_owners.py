"""Tell the application's context variables from those that libraries keep for themselves.

A `ContextVar` does not know where it was created. It counts as the application's if the
application's own modules, classes, objects or closures refer to it, or if one of its functions
creates a variable of that name. The application consists of the modules that are not installed, and
the distributions that create `Sagas` or define its functions.
"""

from __future__ import annotations

import dis
import gc
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from functools import cache, partial
from pathlib import Path
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from syncpoint.coordinator.runtime import frames

MAX_DEPTH = 8
"""The longest chain of references from a module or function to a variable."""
MAX_REFERENCES = 1000
"""A larger container holds data, and is not searched."""
MAX_LIBRARY_NAMES = 1000
"""Bounds the searches if a library generates the names of its variables."""

_COLLECTIONS = frozenset({dict, frozendict, defaultdict, list, tuple, set, frozenset})
_CONTAINERS = (
    _COLLECTIONS
    | {SimpleNamespace, CellType, MethodType, partial, property, classmethod, staticmethod}
    | {type(cache(print))}  # the result of `cache` and `lru_cache`
)


class VariableOwners:
    """Classifies variables. It searches the application only when it meets a new one."""

    def __init__(self, list_code: Callable[[], Iterable[object]]) -> None:
        """`list_code` returns the saga functions, steps, compensations and registered objects."""
        self._list_code = list_code
        callers = (frame for frame in frames.iter_frames() if not frames.is_syncpoint_frame(frame))
        self._creator = next(map(frames.get_package, callers), "")
        self._own: set[ContextVar[Any] | str] = set()
        self._library_names: set[str] = set()

    def select_own(self, variables: Collection[ContextVar[Any]]) -> list[str]:
        """Return the sorted names of those variables that belong to the application."""
        unknown = [each for each in variables if not self._is_own(each)]
        is_known = self._library_names.issuperset(each.name for each in unknown)
        if not is_known and len(self._library_names) < MAX_LIBRARY_NAMES:
            self._own = _find_variables(list(self._list_code()), self._creator)
            self._library_names.update(each.name for each in unknown if not self._is_own(each))
        return sorted(each.name for each in variables if self._is_own(each))

    def _is_own(self, variable: ContextVar[Any]) -> bool:
        if variable in self._own or variable.name in self._own:
            return True
        # A library that keeps the tenant does so for the application.
        return "tenant" in variable.name.lower()


def _find_variables(code: list[object], creator: str) -> set[ContextVar[Any] | str]:
    """Return the variables that the application refers to, and the names that it gives to others.

    None of the application's code is run.
    """
    code_modules = {_get_module_name(each) for each in code} - {""}
    code_modules = {name for name in code_modules if not _is_syncpoint(name)}
    namespaces = _list_application_modules({creator, *map(_get_package, code_modules)})
    own_modules = code_modules | namespaces.keys()
    # The globals of a function need not be in `sys.modules`, for example under `runpy`.
    for each in code:
        if type(each) is FunctionType and each.__globals__.get("__name__") in code_modules:
            namespaces[f"globals of {each.__module__}"] = each.__globals__
    level = [*code, *(value for each in namespaces.values() for value in list(each.values()))]
    found: set[ContextVar[Any] | str] = set()
    seen = {}  # it holds the objects, so that no id is reused
    for _ in range(MAX_DEPTH):
        following = []
        for value in level:
            if type(value) is ContextVar:
                found.add(value)
            elif type(value) is CodeType:
                found.update(_list_created_names(value))
            elif gc.is_tracked(value) and id(value) not in seen:  # skips strings and numbers
                seen[id(value)] = value
                following += _list_references(value, own_modules)
        level = following
    return found


def _list_references(value: Any, own_modules: set[str]) -> list[object]:
    """Return the contents of a plain container, or of an object that the application defines."""
    kind = type(value)
    if kind not in _CONTAINERS and _get_module_name(value) not in own_modules:
        return []
    if kind is FunctionType:  # without its globals, which are a library's if that has wrapped it
        defaults = value.__defaults__, value.__kwdefaults__
        return [value.__code__, *(value.__closure__ or ()), *defaults]
    if kind in _COLLECTIONS and len(value) > MAX_REFERENCES:
        return []
    return gc.get_referents(value)


def _list_created_names(code: CodeType) -> Iterator[str]:
    """Yield each literal name in a call of `ContextVar` in a function or its nested functions."""
    if "ContextVar" in code.co_names:
        is_in_call = False
        for instruction in dis.get_instructions(code):
            if instruction.opname == "LOAD_CONST" and type(instruction.argval) is str:
                if is_in_call:
                    yield instruction.argval
                is_in_call = False
            elif instruction.argval == "ContextVar":
                is_in_call = True
            elif instruction.opname.startswith("CALL"):
                is_in_call = False
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _list_created_names(constant)


def _get_module_name(value: Any) -> str:
    """Return the module that defines a function, a class, or the class of another object."""
    kind = type(value)  # `isinstance` would evaluate a lazy proxy
    definition = value if kind is FunctionType or issubclass(kind, type) else kind
    name = getattr(definition, "__module__", "")
    return name if type(name) is str else ""


def _list_application_modules(packages: set[str]) -> dict[str, dict[str, Any]]:
    """Return the globals of each module that is not installed, or is installed with `packages`."""
    namespaces = {}
    for name, module in sys.modules.copy().items():
        if not issubclass(type(module), ModuleType) or _is_syncpoint(name):
            continue
        namespace = object.__getattribute__(module, "__dict__")  # does not load a lazy module
        file = namespace.get("__file__")
        if type(file) is not str:
            is_own = name == "__main__"
        else:
            installed = _find_distribution(name, file)
            is_own = installed is None or not installed.isdisjoint(packages)
        if is_own:
            namespaces[name] = namespace
    return namespaces


@cache
def _find_distribution(module: str, file: str) -> frozenset[str] | None:
    """Return the top-level packages that were installed with a module, or None if it was not."""
    path = Path(file)
    package = _get_package(module)
    if frames.is_standard_library(path):
        return frozenset()
    depth = module.count(".") + (path.stem == "__init__")
    if depth < len(path.parents) and (found := _read_records(path.parents[depth]).get(package)):
        return found
    return frozenset({package} - {"__main__"}) if frames.is_in_site_directory(path) else None


@cache
def _read_records(directory: Path) -> dict[str, frozenset[str]]:
    """Map each top-level package in a directory to all those of its distribution.

    `pip install --target` writes the same records, in a directory of any name.
    """
    distributions: dict[str, frozenset[str]] = {}
    for record in directory.glob("*.dist-info/RECORD"):
        try:
            lines = record.read_text(encoding="utf-8", errors="replace").splitlines()
        except OSError:
            continue
        paths = (line.partition(",")[0] for line in lines)
        tops = {path.partition("/")[0] for path in paths if path.endswith((".py", ".so", ".pyd"))}
        packages = frozenset(top.partition(".")[0] for top in tops) - {""}
        for package in packages:
            distributions[package] = distributions.get(package, frozenset()) | packages
    return distributions


def _get_package(module: str) -> str:
    return module.partition(".")[0]


def _is_syncpoint(module: str) -> bool:
    return _get_package(module) in frames.SYNCPOINT_PACKAGES
