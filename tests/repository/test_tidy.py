"""Repository conventions for which ruff has no rule. `CONTRIBUTING.md` lists them."""

from __future__ import annotations

import ast
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from itertools import accumulate
from pathlib import Path

import pytest

from tests.repository.sources import PACKAGES, parse_file, python_files, read_text, relative_path
from tests.support.tools import ROOT

SOURCE_DIRECTORIES = (*PACKAGES, "benchmarks", "docgen", "tests", "examples")

MAX_FILE_STATEMENTS = 700
MAX_FUNCTION_STATEMENTS = 60

LONGER_FILES = {
    "saga/core/protocol.py": "the transition table and its rules must be read together",
}
"""Files that may exceed the limit, with the reason. An unnecessary entry fails the test."""

ABOVE_THEIR_DIRECTORY = "coordinator/testing/"
"""This directory belongs to the top layer."""

ASSIGNED_BY_PARTICIPANTS = {
    "has_external_connection",
    *("handled_error", "is_forwarded", "is_interrupted", "overload"),  # of a called service
    "is_over",  # of a conformance trial
    "_state",  # of asyncpg's transactions
}
"""The only fields of a transaction that code outside its package may assign."""

PUBLIC_NAMESAKES = {
    "DatabaseUnavailable": "syncpoint.mysql and syncpoint.postgres",
    "Participant": "syncpoint.adapter and syncpoint.lra",
    "TransactionDescription": "the OpenAPI document",
}
"""Names of two classes that are both released, with the places that publish them."""


@cache
def markdown_files() -> tuple[Path, ...]:
    inside = (ROOT / folder for folder in ("docs", "docker", "examples"))
    guides = (*sorted(ROOT.glob("*.md")), ROOT / "tests/README.md")
    return (*guides, *(p for f in inside for p in sorted(f.rglob("*.md"))))


def walk_statements(parent: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk` without the parent, but faster, because it skips expressions."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(parent, field, ()):
            yield child
            yield from walk_statements(child)


def module_name(path: Path) -> str:
    """Return the import name of a file."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    if parts[0] == "operations":
        parts = ("_operations", *parts[1:])
    parts = parts if parts[0] in ("syncpoint", "tests", "examples") else ("syncpoint", *parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def count_statements(node: ast.AST) -> int:
    """Measure `node` without docstrings, comments and layout, which a limit must not discourage."""
    statements = (child for child in walk_statements(node) if isinstance(child, ast.stmt))
    return sum(not is_docstring(statement) for statement in statements)


def is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def test_file_lists_are_not_empty() -> None:
    assert len(python_files(*SOURCE_DIRECTORIES)) > 20
    assert markdown_files()


def test_file_length_is_limited() -> None:
    long = {
        relative_path(path)
        for path in python_files(*SOURCE_DIRECTORIES)
        if count_statements(parse_file(path)) > MAX_FILE_STATEMENTS
    }
    assert long - LONGER_FILES.keys() == set(), "split these files, but never a class"
    assert LONGER_FILES.keys() - long == set(), "remove these entries from LONGER_FILES"


def test_function_length_is_limited() -> None:
    long = [
        f"{relative_path(path)}:{node.lineno} {node.name}"
        for path in python_files(*SOURCE_DIRECTORIES)
        for node in walk_statements(parse_file(path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and count_statements(node) > MAX_FUNCTION_STATEMENTS
    ]
    assert not long


def test_class_names_are_unique() -> None:
    files: dict[str, list[str]] = defaultdict(list)
    for path in python_files(*PACKAGES):
        nodes = walk_statements(parse_file(path))
        for name in {node.name for node in nodes if isinstance(node, ast.ClassDef)}:
            files[name].append(relative_path(path))
    wrong = {
        name: paths
        for name, paths in files.items()
        if len(paths) != (2 if name in PUBLIC_NAMESAKES else 1)
    }
    assert not wrong, "a class name must identify its class in a traceback"


def test_markdown_has_no_unfinished_markers() -> None:
    marker = re.compile("TODO|FIXME|XXX")
    assert not [relative_path(path) for path in markdown_files() if marker.search(read_text(path))]


def test_files_have_no_hidden_characters() -> None:
    # Ruff's rules for these cover neither Markdown nor all control characters.
    hidden = re.compile("[\x00-\x08\x0b-\x1f\x7f\u200b\u202a-\u202e\u2066-\u2069\ufeff\t]")
    wrong = [
        relative_path(path)
        for path in (*python_files(*SOURCE_DIRECTORIES), *markdown_files())
        if hidden.search(read_text(path))
        or (read_text(path) and not read_text(path).endswith("\n"))
    ]
    assert not wrong


@pytest.mark.parametrize("folder", ["coordinator", "participants", "saga", "operations"])
def test_imports_within_a_folder_are_relative(folder: str) -> None:
    absolute = [
        f"{relative_path(path)}:{node.lineno}"
        for path in python_files(folder)
        for node in walk_statements(parse_file(path))
        if isinstance(node, ast.ImportFrom)
        and node.level == 0
        and node.module.split(".")[:2] == module_name(ROOT / folder).split(".")
    ]
    assert not absolute


@cache
def runtime_imports() -> dict[str, set[str]]:
    """Map each module to those that it imports, also inside functions, but not only for typing."""
    paths = {module_name(path): path for path in python_files(*PACKAGES)}
    return {
        module: {
            f"{source}.{name}" if f"{source}.{name}" in paths else source
            for source, name in _from_imports(path, at_runtime=True)
        }
        for module, path in paths.items()
    }


def test_modules_have_no_import_cycles() -> None:
    assert "syncpoint.coordinator.model" in runtime_imports()["syncpoint.coordinator.protocol"]
    TopologicalSorter(runtime_imports()).prepare()


@cache
def top_layer_modules() -> set[str]:
    paths = python_files("coordinator")
    return {module_name(p) for p in paths if relative_path(p).startswith(ABOVE_THEIR_DIRECTORY)}


def test_coordinator_imports_no_upper_layer() -> None:
    library = set(map(module_name, python_files("coordinator"))) - top_layer_modules()
    upper = runtime_imports().keys() - library
    assert not {
        (module, other) for module in library for other in runtime_imports()[module] & upper
    }


def test_sibling_directories_have_no_import_cycles() -> None:
    packages = {module_name(path) for path in python_files(*PACKAGES) if path.name == "__init__.py"}
    graph: dict[str, set[str]] = {}
    for module in runtime_imports().keys() - top_layer_modules():
        for other in runtime_imports()[module]:
            paths = (accumulate(name.split("."), "{}.{}".format) for name in (module, other))
            fork = next((pair for pair in zip(*paths, strict=False) if pair[0] != pair[1]), None)
            if fork is not None and packages.issuperset(fork):
                graph.setdefault(fork[0], set()).add(fork[1])
    TopologicalSorter(graph).prepare()


def _find_stores(path: Path, owner: str) -> set[str]:
    """Return the attributes that a file assigns on objects whose expression ends in a pattern."""
    return {
        node.attr
        for node in ast.walk(parse_file(path))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and re.search(f"{owner}$", ast.unparse(node.value))
    }


def test_internal_fields_of_a_transaction_are_assigned_only_in_its_package() -> None:
    owner = r"(transaction|txn|\bouter)(\.(admission|contents|diagnosis|tasks))?"
    writers = {
        relative_path(path.parent)
        for path in python_files(*PACKAGES)
        if _find_stores(path, owner) - ASSIGNED_BY_PARTICIPANTS
    }
    assert writers == {"coordinator/transaction"}


def test_markdown_has_a_title() -> None:
    untitled = [
        relative_path(path)
        for path in markdown_files()
        if not re.match(r"(---\n(.+\n)+---\n\n)?(<[^>]*>\s*)*# \S", read_text(path))
    ]
    assert not untitled


def _from_imports(path: Path, *, at_runtime: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the absolute module and the name for each `from module import name` in a file."""
    package = module_name(path.with_name("__init__.py"))
    skipped: set[ast.AST] = set()
    for node in walk_statements(parse_file(path)):
        if at_runtime and isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            skipped.update(node.body)
        if isinstance(node, ast.ImportFrom) and node not in skipped:
            module = resolve_name("." * node.level + (node.module or ""), package)
            yield from ((module, alias.name) for alias in node.names)


def _imported_by(path: Path) -> Iterator[str]:
    """Yield every module that a file imports or names in a string."""
    for module, name in _from_imports(path):
        yield from (module, f"{module}.{name}")
    for node in ast.walk(parse_file(path)):
        match node:
            case ast.Import(names=names):
                yield from (alias.name for alias in names)
            case ast.Constant(value=str(text)) if re.fullmatch(r"[a-z_]+(\.[a-z_]+)+(:\w+)?", text):
                yield text.partition(":")[0]


def _entry_points() -> set[str]:
    project = tomllib.loads(read_text(ROOT / "pyproject.toml"))["project"]
    targets = set(project.get("scripts", {}).values())
    for group in project.get("entry-points", {}).values():
        targets |= set(group.values())
    return {target.partition(":")[0] for target in targets}


def _is_loaded_by_django(module: str) -> bool:
    return re.match(r"syncpoint\.django\.(apps|models|migrations|management)\b", module) is not None


def test_no_module_is_an_orphan() -> None:
    orphans = {
        module_name(path)
        for path in python_files(*PACKAGES)
        if path.name not in ("__init__.py", "__main__.py")
        and not _is_loaded_by_django(module_name(path))
    } - _entry_points()
    for path in python_files(*SOURCE_DIRECTORIES):
        if any(name.rpartition(".")[2] in read_text(path) for name in orphans):
            orphans -= set(_imported_by(path)) - {module_name(path)}
    assert not orphans, "delete these modules: nothing imports them"
