"""The rule that selects a release's tests.

A unit or integration module runs if every name that it imports from Syncpoint is public, as
recorded in the release's `surface.json`. In `SELECTED_BY_TEST`, the other modules run too, without
the tests that use an internal import, directly or through a definition in their module.
Shared fixtures and support code may use any name. Tests marked `long` or `docker` do not run.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

DIRECTORIES = ("tests/integration", "tests/unit")
SELECTED_BY_TEST = (
    "tests/integration/orm/",
    "tests/integration/sagas/",
    "tests/unit/coordinator/transaction/",
    "tests/unit/saga/",
)
"""The main features, of which few modules are wholly public. All directories would be too slow."""


class Import(NamedTuple):
    module: str
    name: str
    bound_as: str


def read_public_names(release: Path) -> set[str]:
    """Return the public names of a recorded release, each as `module:name`."""
    surface = json.loads((release / "surface.json").read_text("utf-8"))
    return {*surface["names"], *surface["importable"]}


def select_tests(tree: Path, public: Collection[str]) -> dict[str, list[str]]:
    """Map the path of each selected module to the names in it that are left out."""
    # Tests often import a public class from the internal module that defines it.
    names = {each.partition(":")[2] for each in public}
    modules = {each.partition(":")[0] for each in public}
    selection: dict[str, list[str]] = {}
    for path in sorted(path for each in DIRECTORIES for path in (tree / each).rglob("test_*.py")):
        module = path.relative_to(tree).as_posix()
        internal = {
            each.bound_as
            for each in find_imports(path)
            if each.name not in names and f"{each.module}.{each.name}" not in modules
        }
        if not internal:
            selection[module] = []
        elif module.startswith(SELECTED_BY_TEST):
            uses = _find_uses(path)
            while users := {name for name in uses.keys() - internal if uses[name] & internal}:
                internal |= users
            if any(name.startswith(("test_", "Test")) for name in uses.keys() - internal):
                selection[module] = sorted(internal)
    return selection


def find_imports(path: Path) -> Iterator[Import]:
    """Yield everything that a file imports from Syncpoint."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                module, _, name = f"{prefix}{alias.name}".rpartition(".")
                if module.partition(".")[0] == "syncpoint":
                    yield Import(module, name, alias.asname or alias.name.partition(".")[0])


def find_definitions(path: Path) -> Iterator[tuple[str, ast.stmt]]:
    """Yield the name and statement of each top-level function, class and variable of a file."""
    for node in ast.parse(path.read_bytes()).body:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name, node
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                yield name, node


def _find_uses(path: Path) -> dict[str, set[str]]:
    """Map each definition to the names that it uses. A parameter may name a fixture."""
    return {
        name: {
            node.id if isinstance(node, ast.Name) else node.arg
            for node in ast.walk(statement)
            if isinstance(node, ast.Name | ast.arg)
        }
        for name, statement in find_definitions(path)
    }
