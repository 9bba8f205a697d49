"""Prints the public API of the Syncpoint version on the path, as JSON.

A standalone program, so that it runs on a release too. It looks up the names in the JSON file that
its argument names. `docs/operations/upgrading.md` states the scope.
"""

from __future__ import annotations

import ast
import dis
import importlib
import inspect
import json
import sys
import typing
from collections.abc import Iterable, Iterator
from enum import Enum
from importlib.metadata import distribution
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

NOT_CONSTRUCTED = frozenset(
    {"BlockingCoordinator", "Crash", "Fault", "GlobalTransaction", "Lock"}
    | {"EnlistmentHandle", "SweepResult", "TransactionScope"}
)
"""Classes that only Syncpoint instantiates, so their constructors are internal."""
VALUE = "a value"
_PLAIN = (str, int, float, bool, bytes, type(None))


# Importable names.


def discover(modules: Iterable[str]) -> Iterator[str]:
    """Yield `module:name` for every name that the modules export."""
    for path in modules:
        yield from (f"{path}:{name}" for name in exported_names(importlib.import_module(path)))


def exported_names(module: ModuleType) -> list[str]:
    """Return `__all__`, or else the names that the module defines or imports with `*`."""
    if hasattr(module, "__all__"):
        return sorted(module.__all__)
    tree = ast.parse(Path(str(module.__file__)).read_text("utf-8"))
    names = {name for node in tree.body for name in _defined_names(node)}
    return sorted(name for name in names if not name.startswith("_"))


def _defined_names(node: ast.stmt) -> list[str]:
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return [name]
        case ast.Assign(targets=targets):
            return [target.id for target in targets if isinstance(target, ast.Name)]
        case ast.AnnAssign(target=ast.Name(id=name), value=value) if value is not None:
            return [name]
        case ast.ImportFrom(module=str(source), names=[ast.alias(name="*")]):
            return exported_names(importlib.import_module(source))
    return []


def resolve(paths: Iterable[str]) -> dict[str, Any]:
    """Import each `module:name`, omitting those that do not exist."""
    objects = {}
    for path in paths:
        module, _, name = path.partition(":")
        try:
            objects[path] = getattr(importlib.import_module(module), name)
        except ImportError, AttributeError:
            continue
    return objects


def describe_names(objects: dict[str, Any]) -> dict[str, Any]:
    """Describe each object once; further paths to a class or function refer to the first."""
    first_path: dict[int, str] = {}
    descriptions: dict[str, Any] = {}
    for path, value in objects.items():
        if id(value) in first_path:
            descriptions[path] = f"same as {first_path[id(value)]}"
            continue
        description = descriptions[path] = describe(value)
        if description != VALUE:
            first_path[id(value)] = path
        if path.partition(":")[2] in NOT_CONSTRUCTED:
            description.pop("call", None)
    return descriptions


def describe(value: Any) -> Any:
    """Return the signature of a function, or the constructor and members of a class."""
    if not inspect.isclass(value):
        is_type = hasattr(value, "__supertype__") or typing.get_origin(value) is not None
        return parameters(value) if callable(value) and not is_type else VALUE
    if issubclass(value, Enum):
        return {name: repr(member.value) for name, member in value.__members__.items()}
    description: dict[str, Any] = {}
    if issubclass(value, BaseException):
        description["caught as"] = [base.__name__ for base in value.__mro__ if base is not object]
    if not getattr(value, "_is_protocol", False):
        description["call"] = parameters(value)
    return description | members(value)


def members(cls: type) -> dict[str, Any]:
    """Describe the public methods, properties and instance attributes that Syncpoint defines."""
    bases = [base for base in cls.__mro__ if base.__module__.partition(".")[0] == "syncpoint"]
    names = {name for base in bases for name in (*vars(base), *_instance_attributes(base))}
    return {
        name: describe(getattr(cls, name, None))
        for name in sorted(names)
        if not name.startswith("_")
    }


def _instance_attributes(cls: type) -> Iterator[str]:
    yield from inspect.get_annotations(cls)
    for method in filter(inspect.isfunction, vars(cls).values()):
        for load, store in pairwise(dis.get_instructions(method)):
            # Python can load the value and `self` in one instruction.
            target = load.argval[-1:] if isinstance(load.argval, tuple) else (load.argval,)
            if store.opname == "STORE_ATTR" and target == ("self",):
                yield store.argval


def parameters(function: Any) -> str:
    """Return the signature without annotations, with `...` for each default that is not plain."""
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:
        return "(*args, **kwargs)"
    stripped = [
        parameter.replace(
            annotation=inspect.Parameter.empty,
            default=parameter.default
            if parameter.default is parameter.empty
            else _DefaultRepr(parameter.default),
        )
        for parameter in signature.parameters.values()
    ]
    return str(signature.replace(parameters=stripped, return_annotation=signature.empty))


class _DefaultRepr:
    """A default value whose `repr` is the same in every process."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __repr__(self) -> str:
        is_plain = any(type(self._value).__repr__ is kind.__repr__ for kind in _PLAIN)
        return repr(self._value) if is_plain else "..."


# Objects that public names return. Their classes have no public import path.


def find_returned_classes() -> dict[str, type]:
    """Return the classes of returned objects, by the expression that yields them."""
    from syncpoint import Coordinator, Sagas
    from syncpoint.http import Services
    from syncpoint.kafka import Kafka
    from syncpoint.mysql import MySQL
    from syncpoint.postgres import PostgreSQL
    from syncpoint.testing import Memory

    async def function() -> None: ...

    coordinator = Coordinator("memory:", cluster="surface")
    sagas = Sagas(coordinator)
    # Nothing is opened, so these addresses are never contacted.
    kafka = Kafka("kafka", "127.0.0.1:1", mode="prepared")
    postgres = PostgreSQL("postgres", "postgresql://127.0.0.1:1/none")
    services = Services("services", ["http://127.0.0.1:1"], secret="0123456789abcdef")
    mysql = MySQL("mysql", "mysql://app@127.0.0.1:1/none")
    return {
        "Coordinator.blocking": type(coordinator.blocking),
        "Coordinator.lock()": type(coordinator.lock("name")),
        "Coordinator.blocking.lock()": type(coordinator.blocking.lock("name")),
        "Kafka.blocking": type(kafka.blocking),
        "Kafka.create_batch()": _return_class(Kafka.create_batch),
        "Memory.blocking": type(Memory("memory").blocking),
        "MySQL.blocking": type(mysql.blocking),
        "PostgreSQL.blocking": type(postgres.blocking),
        "Sagas.barrier()": _return_class(Sagas.barrier),
        "Sagas.blocking": type(sagas.blocking),
        "Sagas.lock()": _return_class(Sagas.lock),
        "Sagas.saga()": type(sagas.saga(name="saga")(function)),
        "Sagas.step()": type(sagas.step(name="step")(function)),
        "Services.blocking": type(services.blocking),
    }


def _return_class(function: Any) -> Any:
    """Return the annotated result class of a function, or of the coroutine that it returns."""
    function = inspect.unwrap(function)
    annotation = eval(function.__annotations__["return"], function.__globals__)
    return (typing.get_args(annotation) or (annotation,))[-1]


# Commands, metrics and packaging.


def commands() -> dict[str, Any]:
    """Describe every command's arguments, and its options under each spelling."""
    from typer.main import get_command

    from syncpoint._operations.cli import app

    descriptions: dict[str, Any] = {}

    def visit(command: Any, path: str) -> None:
        arguments = [param for param in command.params if not param.opts[0].startswith("-")]
        descriptions[path] = {
            f"argument {number}": _option(command, param)
            for number, param in enumerate(arguments, 1)
        } | {
            spelling: _option(command, param)
            for param in command.params
            for spelling in (*param.opts, *param.secondary_opts)
            if spelling.startswith("-")
        }
        for name, subcommand in getattr(command, "commands", {}).items():
            visit(subcommand, f"{path} {name}")

    visit(get_command(app), "syncpoint")
    return descriptions


def _option(command: Any, param: Any) -> dict[str, Any]:
    takes = "nothing" if getattr(param, "is_flag", False) else VALUE
    need = "needed" if param.required else f"else {_DefaultRepr(param.default)}"
    declared = inspect.signature(command.callback, eval_str=True).parameters.get(param.name)
    choices = _choices(getattr(declared, "annotation", None))
    return {"takes": f"{takes}, {need}"} | ({"choices": choices} if choices else {})


def _choices(annotation: Any) -> list[str]:
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return [str(member.value) for member in annotation]
    if typing.get_origin(annotation) is typing.Literal:
        return [str(choice) for choice in typing.get_args(annotation)]
    return [choice for inner in typing.get_args(annotation) for choice in _choices(inner)]


def metrics() -> dict[str, str]:
    """Return the type and labels of every metric. An added label would split existing series."""
    from syncpoint import Coordinator
    from syncpoint.coordinator.metrics import Metrics

    families = Metrics(Coordinator("memory:", cluster="surface")).collect()
    # A family without samples shows its labels nowhere else.
    return {family.name: f"{family.type} {sorted(family._labelnames)}" for family in families}


def installed() -> dict[str, Any]:
    """Return the extras and entry points of the distribution."""
    package = distribution("syncpoint")
    return {
        "extras": package.metadata.get_all("Provides-Extra"),
        "entry points": sorted(f"{entry.group} {entry.name}" for entry in package.entry_points),
    }


def main() -> None:
    names = json.loads(Path(sys.argv[1]).read_text())["names"]
    surface = {
        "names": describe_names(resolve(names)),
        "returned": {name: members(cls) for name, cls in find_returned_classes().items()},
        "commands": commands(),
        "metrics": metrics(),
        "installed": installed(),
    }
    print(json.dumps(surface))


if __name__ == "__main__":
    main()
