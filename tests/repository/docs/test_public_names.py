"""Every class that the manual or a public signature names is importable from a public module."""

from __future__ import annotations

import dataclasses
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import Any, get_overloads

from docgen.api import API_PAGES, NOT_INSTANTIATED, PARTICIPANT_METHODS
from syncpoint.django.project import Project
from tests.repository.docs.pages import DOCS, ROOT
from tests.repository.sources import PRODUCT, python_files
from tests.support.hidden_members import list_hidden_members

MODULES = [path.stem for path in API_PAGES.glob("syncpoint*.md")]
MODULES += ["syncpoint.testing.fixtures", "syncpoint.saga"]
OLDER_PATHS = {
    "syncpoint.coordinator.blocking.BlockingCoordinator",
    "syncpoint.coordinator.config.Config",
    "syncpoint.coordinator.engine.recovery.SweepResult",
    "syncpoint.coordinator.metrics.Metrics",
    "syncpoint.coordinator.transaction.scope.TransactionScope",
    "syncpoint.participants.kafka.embedded.Brokers",
    "syncpoint.participants.postgres.embedded.EmbeddedServer",
}
"""Classes that the manual or a public signature names, but that no public module exports."""
OLDER_FUNCTIONS = {
    "syncpoint.coordinator.tracing.install",
    "syncpoint.coordinator.transaction.context.current",
}


@cache
def exports() -> dict[str, Any]:
    """Return the public objects by their dotted paths."""
    found = {}
    for path in MODULES:
        module = import_module(path)
        names = getattr(module, "__all__", None) or [n for n in vars(module) if n[0] != "_"]
        found |= {f"{path}.{name}": getattr(module, name) for name in names}
    return found


@cache
def internal_classes() -> set[str]:
    """Return the names of the product's classes that no public module exports."""
    sources = (*python_files(*PRODUCT), *ROOT.glob("syncpoint/*.py"))
    names = {n for p in sources for n in re.findall(r"^class (\w+)", p.read_text("utf-8"), re.M)}
    exported = {path.rpartition(".")[2] for path in (*exports(), *OLDER_PATHS)}
    return names - exported


def manual() -> dict[str, str]:
    """Return the text of the pages for users."""
    pages = [page for page in DOCS.rglob("*.md") if page.parent.name != "internals"]
    return {
        str(page.relative_to(ROOT)): page.read_text("utf-8")
        for page in (*pages, ROOT / "README.md")
    }


def signatures(value: Any) -> Iterator[tuple[str, Any, dict[str, Any]]]:
    """Yield the label, owner and annotations of a function, or of a class's documented members."""
    if inspect.isfunction(value):
        for function in get_overloads(value) or [value]:
            yield value.__qualname__, inspect.unwrap(function), function.__annotations__
    if not inspect.isclass(value):
        return
    hidden = list_hidden_members(value)
    if value.__name__ in NOT_INSTANTIATED or value not in exports().values():
        hidden.add("__init__")
    if hasattr(value, "prepare") and hasattr(value, "recover") and value.__name__ != "Participant":
        hidden |= PARTICIPANT_METHODS
    for cls in (cls for cls in value.__mro__ if cls.__module__.startswith("syncpoint")):
        fields = inspect.get_annotations(cls)
        for name in {*vars(cls), *fields} - hidden:
            hidden.add(name)  # a base class's member of this name is overridden
            if name.startswith("_") and not name.endswith("__"):
                continue
            if name in fields:
                yield f"{value.__name__}.{name}", cls, {name: fields[name]}
            member = vars(cls).get(name)
            for wrapped in ("fget", "__func__", "func"):
                member = getattr(member, wrapped, member)
            yield from signatures(member)
        code = getattr(vars(cls).get("__init__"), "__code__", None)
        if code is not None and "blocking" in code.co_names:
            for name in (name for name in code.co_names if name.startswith("Blocking")):
                yield from signatures(getattr(sys.modules[cls.__module__], name))


def test_signatures_name_only_importable_classes() -> None:
    found = set()
    public = [*exports().values(), *map(pkgutil.resolve_name, OLDER_PATHS)]
    for value in exports().values():
        for label, owner, hints in signatures(value):
            if not owner.__module__.startswith("syncpoint"):
                continue
            scope = vars(sys.modules[owner.__module__])
            for name in re.findall(r"\w+", " ".join(map(str, hints.values()))):
                target = scope.get(name)
                if target is not None and target in public:
                    continue
                if inspect.isclass(target):
                    names = {name} if target.__module__.startswith("syncpoint") else set()
                elif target is None:  # imported only for type checkers
                    names = {name} & internal_classes()
                else:  # a type alias
                    parts = re.findall(r"syncpoint[\w.]*\.(\w+)", str(target))
                    names = set(parts) & internal_classes()
                found |= {f"{name} in {label}" for name in names}
    assert not found, "export, or change the signature:\n" + "\n".join(sorted(found))


def test_manual_names_only_importable_classes() -> None:
    found = {
        f"{name} in {page}"
        for page, text in manual().items()
        for name in re.findall(r"(?:`|^::: [\w.]+\.)([A-Z]\w+)", text, re.M)
        if name in internal_classes()
    }
    assert not found, "export, or change the text:\n" + "\n".join(sorted(found))


def test_manual_imports_only_from_public_modules() -> None:
    statement = re.compile(r"^ *from (syncpoint[\w.]*) import (\([^)]*\)|[\w, ]+)", re.M)
    paths = {
        f"{module}.{name}"
        for text in manual().values()
        for module, names in statement.findall(text)
        for name in re.findall(r"\w+", re.sub(r" as \w+", "", names))
    }
    assert paths
    # The Django app creates these on import, so they are not in `__all__`.
    paths -= {f"syncpoint.django.{field.name}" for field in dataclasses.fields(Project)}
    assert paths - exports().keys() - set(MODULES) - OLDER_PATHS - OLDER_FUNCTIONS == set()


def test_reference_lists_the_functions_under_older_paths() -> None:
    index = (API_PAGES / "index.md").read_text("utf-8")
    assert [path for path in OLDER_FUNCTIONS if f"`{path}(" not in index] == []
