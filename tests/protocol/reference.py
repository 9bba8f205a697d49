"""Writes `docs/reference.md` from the public names, their signatures and their docstrings."""

from __future__ import annotations

import ast
import enum
import importlib
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from typing import Any

import msgspec

from syncpoint.coordinator import participant
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.definition.step import StepFunction
from syncpoint.saga.handles import Handle

INTRODUCTION = """\
# Reference of the public names

Generated from the docstrings by `tests/protocol/reference.py`; refresh it with
`pytest tests/protocol --rewrite`.

The guides show how these names work together: [transactions](transactions.md),
[sagas](saga-functions.md), [long running actions](lra.md), [Kafka](kafka.md),
[services](services.md) and [testing](testing.md). [Settings](settings.md) and
[commands](commands.md) have pages of their own. `async def` marks what is awaited. Methods that
only Syncpoint itself calls are left out.
"""

MODULES = (
    "syncpoint",
    "syncpoint.postgres",
    "syncpoint.kafka",
    "syncpoint.http",
    "syncpoint.lra",
    "syncpoint.testing",
)

RETURNED = {
    "step": ("What `@sagas.step` makes", StepFunction, ("compensation",)),
    "saga": ("What `@sagas.saga` makes", SagaFunction, ("start", "with_id", "detached")),
    "handle": ("What `start()` returns", Handle, ("id", "result", "status", "cancel")),
}
"""Public by what returns them: a heading, the class, and what a program uses of it."""

MADE_BY_SYNCPOINT = {"GlobalTransaction", "Lock", "Crash", "Fault"}
"""Classes whose constructor no program calls."""

INTERNAL = {
    "Coordinator": {"engine", "options", "lock_times", "refuse_lock"},
    "GlobalTransaction": {
        *("let_id_out", "log_id", "has_ended", "is_doomed", "is_left", "belongs_to", "doom"),
        *("refuse_unless_of", "attach", "start_saga", "run", "admit", "enlist", "commit", "outer"),
        *("conclude", "expire_at_the_deadline", "expired", "note_outcome", "token", "waits_end"),
        *("was_joined", "look_for_waits", "waits", "why_late", "name_lock", "guarding"),
        *("locked_names", "doom_by_lock", "keys_kept_since_ms", "abort_former_holder"),
    },
    "Lock": {"held", "lose", "is_for", "log_id", "ttl_ms"},
    "Sagas": {"opened", "closing", "died", "engine", "start", "wait", "blocking", "check"}
    | {"functions"},
    "Consumer": {"assigned", "revoked"},
    "Kafka": {"cluster", "outbox"},
    "PostgreSQL": {"barriers", "fences", "pool_size"},
    "Services": {"transaction_for", "begin"},
    "Participant": {"functions", "links"},
    "Transport": {"handle_async_request", "aclose"},
    "BlockingTransport": {"handle_request", "close"},
}
"""Without an underscore, since other modules of Syncpoint use them."""

PORT = {
    name
    for port in vars(participant).values()
    if isinstance(port, type) and getattr(port, "_is_protocol", False)
    for name in vars(port)
    if not name.startswith("_") and name != "name"
}
"""What the coordinator calls of a participant."""


def document() -> str:
    """The whole text of the page, as it must be."""
    parts = [INTRODUCTION]
    for name in MODULES:
        module = importlib.import_module(name)
        parts.append(f"## `{name}`\n\n{inspect.getdoc(module)}\n")
        parts += [_entry(each, getattr(module, each)) for each in _names(module)]
        if name == "syncpoint":
            parts += [_returned(*each) for each in RETURNED.values()]
    return "\n".join(parts)


def _names(module: Any) -> list[str]:
    # `syncpoint.testing` has all of `coordinator.testing`, and no `__all__` of its own.
    public = [each for each in vars(module) if not each.startswith("_") and each != "annotations"]
    return getattr(module, "__all__", public)


def _entry(name: str, value: Any) -> str:
    if isinstance(value, enum.EnumMeta):
        members = ", ".join(f"`{each.name}`" for each in value)
        return f"### {name}\n\n{_doc(value)}\n\nMembers: {members}.\n"
    if isinstance(value, type):
        return "\n".join([f"### {name}\n", _class(name, value)])
    if inspect.isfunction(value):
        return f"### {name}\n\n{_callable(name, value)}\n"
    return f"### {name}\n\n{_constant_doc(name, value)}\n"


def _class(name: str, cls: type) -> str:
    base = next(each for each in cls.__mro__[1:])
    if issubclass(cls, BaseException):
        told = [f"{each}: {kind}" for each, kind in _kept_arguments(cls)]
        head = _code(f"class {name}({base.__name__})", *told)
    elif name in MADE_BY_SYNCPOINT:
        head = ""
    elif issubclass(cls, msgspec.Struct):
        head = _code(f"{name}(*, ...)")
    else:
        head = _code(_signature(name, cls))
    items = [_attribute(*each) for each in _attributes(name, cls)]
    members = dict(_members(name, cls))
    return _laid_out([head, _doc(cls)], items, members)


def _laid_out(head: list[str], items: list[str], members: dict[str, Any]) -> str:
    """Attributes and properties as a list, then the methods."""
    shown = {name: isinstance(value, property) for name, value in members.items()}
    items = items + [_property(name, members[name]) for name in shown if shown[name]]
    methods = [_method(name, members[name]) for name in shown if not shown[name]]
    return "\n\n".join(part for part in (*head, "\n".join(items), *methods) if part) + "\n"


def _returned(title: str, cls: type, names: tuple[str, ...]) -> str:
    found = dict(inspect.getmembers_static(cls))
    return _laid_out([f"### {title}"], [], {each: found[each] for each in names})


def _members(name: str, cls: type) -> Iterator[tuple[str, Any]]:
    """Public methods and properties, in the order in which they are written."""
    hidden = INTERNAL.get(name, set())
    if hasattr(cls, "recover") and hasattr(cls, "prepare"):
        hidden = hidden | PORT
    ours = [each for each in cls.__mro__ if each.__module__.startswith("syncpoint.")]
    for each in () if issubclass(cls, BaseException) else ours:
        for member, value in vars(each).items():
            is_shown = not member.startswith("_") and member not in hidden
            if is_shown and _is_method(value) and _doc(value):
                yield member, value


def _is_method(value: Any) -> bool:
    return inspect.isfunction(value) or isinstance(value, property | classmethod | staticmethod)


def _property(name: str, value: Any) -> str:
    return _attribute(name, f": {inspect.signature(value.fget).return_annotation}", _doc(value))


def _method(name: str, value: Any) -> str:
    if isinstance(value, classmethod):
        return _callable(name, value.__func__, is_method=True, mark=("@classmethod",))
    if isinstance(value, staticmethod):  # called on the object as well
        return _callable(name, value.__func__)
    return _callable(name, value, is_method=True)


def _callable(
    name: str, function: Any, *, is_method: bool = False, mark: tuple[str, ...] = ()
) -> str:
    shown = _signature(name, function, is_method=is_method)
    return f"{_code(*mark, shown)}\n\n{_doc(function)}"


# Signatures.


def _signature(name: str, function: Any, *, is_method: bool = False) -> str:
    """As `def` shows it, on one line or with a line for each parameter."""
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())[1 if is_method else 0 :]
    shown = _shown(parameters)
    returned = "" if isinstance(function, type) else str(signature.return_annotation)
    if hasattr(function, "__wrapped__"):  # by `contextmanager`
        returned = returned.replace("Iterator[", "ContextManager[")
    awaited = re.fullmatch(r"Coroutine\[Any, Any, (.*)\]", returned)
    is_awaited = inspect.iscoroutinefunction(function) or awaited is not None
    returned = awaited[1] if awaited else returned
    start = "" if isinstance(function, type) else "async def " if is_awaited else "def "
    end = f") -> {returned}" if returned else ")"
    line = f"{start}{name}({', '.join(shown)}{end}"
    if len(line) <= 96:
        return line
    return "\n".join([f"{start}{name}(", *(f"    {each}," for each in shown), end])


def _shown(parameters: list[inspect.Parameter]) -> list[str]:
    shown, is_named, is_placed = [], False, False
    for each in parameters:
        if is_placed and each.kind is not each.POSITIONAL_ONLY:
            shown.append("/")
        is_placed = each.kind is each.POSITIONAL_ONLY
        if each.kind is each.KEYWORD_ONLY and not is_named:
            shown.append("*")
        is_named = is_named or each.kind in (each.KEYWORD_ONLY, each.VAR_POSITIONAL)
        star = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        kind = str(each.annotation).replace("config.", "")
        default = "" if each.default is each.empty else f" = {_value(each.default)}"
        shown.append(f"{star}{each.name}: {kind}{default}")
    return [*shown, "/"] if is_placed else shown


def _value(value: Any) -> str:
    if isinstance(value, enum.Enum):
        return repr(value.value)
    if isinstance(value, msgspec.Struct):  # a constant, under its public name
        return next(
            name
            for module in map(importlib.import_module, MODULES)
            for name in _names(module)
            if getattr(module, name) is value
        )
    return f'"{value}"' if isinstance(value, str) else repr(value)


# Texts.


def _doc(value: Any) -> str:
    return inspect.getdoc(value) or ""


def _code(*lines: str) -> str:
    return "\n".join(["```python", *lines, "```"])


def _attribute(name: str, kind: str, doc: str) -> str:
    """An item of a list."""
    text = f"- `{name}{kind}`: {' '.join(doc.split())}"
    return textwrap.fill(
        text, 100, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False
    )


def _attributes(name: str, cls: type) -> Iterator[tuple[str, str, str]]:
    """Attributes with a text behind them, of the class and of its instances."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
    assert isinstance(tree, ast.ClassDef)
    constructors = [
        each for each in tree.body if isinstance(each, ast.FunctionDef) and each.name == "__init__"
    ]
    for body in (tree.body, *(each.body for each in constructors)):
        for target, kind, doc in _documented(body):
            if not target.startswith("_") and target not in INTERNAL.get(name, set()):
                yield target, kind, doc


def _documented(body: list[ast.stmt]) -> Iterator[tuple[str, str, str]]:
    """The name, the default, and the text of each assignment that has one."""
    for each, after in pairwise(body):
        match each, after:
            case (
                ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value),
                ast.Expr(ast.Constant(str(doc))),
            ) if not name.startswith("_"):
                yield name, f" = {_value(ast.literal_eval(value))}", doc
            case (
                ast.Assign(targets=[ast.Name(id=name) | ast.Attribute(attr=name)])
                | ast.AnnAssign(target=ast.Name(id=name) | ast.Attribute(attr=name)),
                ast.Expr(ast.Constant(str(doc))),
            ):
                yield name, "", doc


def _kept_arguments(cls: type) -> Iterator[tuple[str, str]]:
    """The arguments of an exception that it keeps under the same name, with their types."""
    if "__init__" in vars(cls):
        kept = re.findall(r"self\.(\w+) = \1\n", inspect.getsource(cls))
        for each in inspect.signature(cls).parameters.values():
            if each.name in kept:
                yield each.name, str(each.annotation)


def _constant_doc(name: str, value: Any) -> str:
    for module in [each for key, each in sorted(sys.modules.items()) if key[:10] == "syncpoint."]:
        if vars(module).get(name) is value and name in (texts := _module_texts(module)):
            return texts[name]
    raise LookupError(f"{name} has no text behind it")


@cache
def _module_texts(module: Any) -> dict[str, str]:
    body = ast.parse(inspect.getsource(module)).body
    return {name: inspect.cleandoc(doc) for name, _, doc in _documented(body)}
