"""The ORM integrations keep their state in records and scopes, and little of it in modules."""

from __future__ import annotations

import ast

import pytest

from tests.repository.sources import parse_file, python_files, relative_path

MAX_REGISTRIES = 8
NOT_REGISTRIES = ("ContextVar(", "logging.getLogger(", "threading.Lock(")


def find_registries(module: ast.Module) -> set[str]:
    """Return a module's variables. The names of constants and type aliases have capitals."""
    names = set()
    for node in module.body:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                if value and name.islower() and not ast.unparse(value).startswith(NOT_REGISTRIES):
                    names.add(name)
    return names - {"__all__"}


def find_global_imports(module: ast.Module) -> set[str]:
    nodes = list(ast.walk(module))
    declared = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    aliases = (node for node in nodes if isinstance(node, ast.alias))
    return declared & {alias.asname or alias.name.partition(".")[0] for alias in aliases}


def search_package(find) -> list[str]:
    paths = python_files("participants/orm")
    assert paths
    return [f"{relative_path(path)}: {name}" for path in paths for name in find(parse_file(path))]


def test_registries_are_limited():
    registries = search_package(find_registries)
    assert len(registries) <= MAX_REGISTRIES, f"use a record or the Scope instead: {registries}"


def test_imports_do_not_use_global():
    assert search_package(find_global_imports) == []


@pytest.mark.parametrize(
    ("find", "source"),
    [
        (find_registries, "planted = WeakSet()\nLIMITS = {}\n_lock = threading.Lock()"),
        (find_registries, "planted: dict[int, str] = {}"),
        (find_global_imports, "def load():\n global planted, count\n from . import planted"),
        (find_global_imports, "def load():\n global planted\n import json as planted"),
    ],
)
def test_planted_violation_is_found(find, source):
    assert find(ast.parse(source)) == {"planted"}
