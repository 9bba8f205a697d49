"""Prints the public API of the Syncpoint version on the path, as JSON.

A standalone program, so that it runs on every release. Without arguments it discovers the public
names. With the path of a `surface.json` it looks up the names recorded there, which leaves later
versions free to move their definitions. `docs/operations/upgrading.md` states the scope.
"""

from __future__ import annotations

import ast
import dis
import importlib
import importlib.util
import inspect
import json
import sys
import typing
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cache
from importlib.metadata import distribution
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

PACKAGES = ("coordinator", "participants", "saga", "syncpoint")
PUBLIC = (
    "syncpoint",
    "syncpoint.adapter",
    "syncpoint.alembic",
    "syncpoint.django",
    "syncpoint.http",
    "syncpoint.kafka",
    "syncpoint.lra",
    "syncpoint.mysql",
    "syncpoint.postgres",
    "syncpoint.schema",
    "syncpoint.testing",
    "syncpoint.testing.conformance",
    "syncpoint.testing.fixtures",
    "coordinator",
    "coordinator.barrier",
    "coordinator.config",
    "coordinator.errors",
    "coordinator.model",
    "coordinator.participant",
    "coordinator.testing",
    "coordinator.testing.fixtures",
    "participants.conformance",
    "participants.http",
    "participants.kafka",
    "participants.kafka.embedded",
    "participants.memory",
    "participants.postgres",
    "participants.postgres.embedded",
    "saga",
    "saga.handles",
    "coordinator.blocking:BlockingCoordinator",
    "coordinator.cli:main",
    "coordinator.context:current",
    "coordinator.context:required",
    "coordinator.failpoint:install",
    "coordinator.failpoint:reach",
    "coordinator.metrics:Metrics",
    "coordinator.recovery:Round",
    "coordinator.scope:Scope",
    "coordinator.tracing:install",
)
"""Public modules, and single public names as `module:name`.

A path of 0.1.0 also stands for the path below `syncpoint` that the same module has in a release.
"""
FROZEN = (
    "coordinator.barrier",
    "coordinator.config",
    "coordinator.errors",
    "coordinator.model",
    "coordinator.participant",
)
"""Public modules that gain no public names after 0.6.0, because they also define internal ones.

A later name becomes public when a module of the API reference exports it, and is recorded there.
"""
IMPORTABLE = (
    "coordinator.cli:app",
    "coordinator.log.etcd",
    "coordinator.log.sqlite",
    "participants.kafka.cluster",
    "syncpoint.coordinator.log.consul",
    "syncpoint.coordinator.log.paxos",
    "syncpoint.coordinator.log.postgresql",
    "syncpoint.coordinator.log.zookeeper",
)
"""Exported but undocumented: the names stay importable, and their members are internal."""
NOT_CONSTRUCTED = frozenset(
    {"BlockingCoordinator", "Crash", "Fault", "GlobalTransaction", "Lock", "Round", "Scope"}
    | {"EnlistmentHandle", "SweepResult", "TransactionScope"}
)
"""Classes that only Syncpoint instantiates, so their constructors are internal."""
OFFERED_MEMBERS = {
    "Coordinator.measures": (
        *("actions", "actions_ending", "ended", "heuristics", "log", "log_failures", "phases"),
        *("quarantined", "recovered", "sweep_failures", "sweeps"),
    ),
    "Sagas.saga()": ("start", "with_id"),
    "Sagas.step()": ("compensation",),
}
"""Returned objects whose other members only connect them to the engine."""
VALUE = "a value"
_PLAIN = (str, int, float, bool, bytes, type(None))


# Importable names.


def discover(entries: Iterable[str]) -> Iterator[str]:
    """Yield `module:name` for every name of the entries, under each of its import paths."""
    for entry in entries:
        path, _, single = entry.partition(":")
        try:
            module = importlib.import_module(path)
        except ModuleNotFoundError as error:
            if path.startswith("syncpoint") and error.name in ("syncpoint", path):
                continue  # added by a later release
            raise
        paths = [path]
        if importlib.util.find_spec("syncpoint") and not path.startswith("syncpoint"):
            moved = module.__name__.startswith("syncpoint.")
            paths.append(module.__name__ if moved else f"syncpoint.{path}")
            module = importlib.import_module(paths[-1])
        for name in [single] if single else exported_names(module):
            if path not in FROZEN or f"{path}:{name}" in _recorded_names():
                yield from (f"{module_path}:{name}" for module_path in paths)


@cache
def _recorded_names() -> frozenset[str]:
    """Return `module:name` for every name in the record of any release."""
    records = Path(__file__).parent.glob("*/surface.json")
    return frozenset(name for path in records for name in json.loads(path.read_text())["names"])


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
        except (ImportError, AttributeError):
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
    bases = [base for base in cls.__mro__ if base.__module__.partition(".")[0] in PACKAGES]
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
            # Python 3.13 can load the value and `self` in one instruction.
            target = load.argval[-1:] if isinstance(load.argval, tuple) else (load.argval,)
            if store.opname == "STORE_ATTR" and target == ("self",):
                yield store.argval


def parameters(function: Any) -> str:
    """Return the signature without annotations, with `...` for each default that is not plain."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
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


def returned() -> dict[str, Any]:
    """Describe the members of returned objects, by the expression that yields them."""
    from coordinator import Coordinator
    from participants.http import Services
    from participants.kafka import Kafka
    from participants.memory import Memory
    from participants.postgres import PostgreSQL
    from saga import Sagas

    async def function() -> None: ...

    coordinator = Coordinator("memory:", cluster="surface")
    sagas = Sagas(coordinator)
    # Nothing is opened, so these addresses are never contacted.
    kafka = Kafka("kafka", "127.0.0.1:1")
    postgres = PostgreSQL("postgres", "postgresql://127.0.0.1:1/none")
    services = Services("services", ["http://127.0.0.1:1"], secret="0123456789abcdef")
    classes: dict[str, Callable[[], type]] = {
        "Coordinator.measures": lambda: type(coordinator.measures),
        "Coordinator.lock()": lambda: type(coordinator.lock("name")),
        "Coordinator.blocking.lock()": lambda: type(coordinator.blocking.lock("name")),
        "Kafka.blocking": lambda: type(kafka.blocking),
        "Kafka.create_batch()": lambda: _return_class(Kafka.create_batch),
        "Memory.blocking": lambda: type(Memory("memory").blocking),
        "MySQL.blocking": _blocking_mysql_class,
        "PostgreSQL.blocking": lambda: type(postgres.blocking),
        "Sagas.barrier()": lambda: _return_class(Sagas.barrier),
        "Sagas.blocking": lambda: type(sagas.blocking),
        "Sagas.lock()": lambda: _return_class(Sagas.lock),
        "Sagas.saga()": lambda: type(sagas.saga(name="saga")(function)),
        "Sagas.step()": lambda: type(sagas.step(name="step")(function)),
        "Services.blocking": lambda: type(services.blocking),
    }
    descriptions = {}
    for expression, find_class in classes.items():
        try:
            described = members(find_class())
        except (AttributeError, ImportError):
            continue  # not in this version; the comparison reports it if a release had it
        offered = OFFERED_MEMBERS.get(expression, described)
        descriptions[expression] = {name: described[name] for name in offered if name in described}
    return {expression: offered for expression, offered in descriptions.items() if offered}


def _blocking_mysql_class() -> type:
    from syncpoint.mysql import MySQL

    return type(MySQL("mysql", "mysql://app@127.0.0.1:1/none").blocking)


def _return_class(function: Any) -> Any:
    """Return the annotated result class of a function, or of the coroutine that it returns."""
    function = inspect.unwrap(function)
    annotation = eval(function.__annotations__["return"], function.__globals__)
    return (typing.get_args(annotation) or (annotation,))[-1]


# Commands, metrics and packaging.


def commands() -> dict[str, Any]:
    """Describe every command's arguments, and its options under each spelling."""
    from typer.main import get_command

    from coordinator.cli import app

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
    from coordinator import Coordinator
    from coordinator.metrics import Metrics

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
    if len(sys.argv) > 1:
        recorded = json.loads(Path(sys.argv[1]).read_text())
        names, importable = recorded["names"], recorded["importable"]
    else:
        names, importable = discover(PUBLIC), discover(IMPORTABLE)
    surface = {
        "names": describe_names(resolve(names)),
        "importable": list(resolve(importable)),
        "returned": returned(),
        "commands": commands(),
        "metrics": metrics(),
        "installed": installed(),
    }
    print(json.dumps(surface))


if __name__ == "__main__":
    main()
