"""A member with a leading underscore is used only in its own file. The exceptions may only shrink.

A private use is `x._name`, where `x` is not `self`, `cls` or `super()`, and a class of another
source file defines `_name`, but no class of this file does. Names are matched by their spelling.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping

import pytest

from tests.repository.sources import PACKAGES, parse_file, python_files, relative_path

MAX_PRIVATE_USES = 347
"""The present number of private uses. Lower it when you remove one, and never raise it."""

OWN_OBJECTS = {"self", "cls", "super()"}
NAMED_TUPLE_MEMBERS = {"_asdict", "_fields", "_make", "_replace"}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__") and name not in NAMED_TUPLE_MEMBERS


def find_members(definition: ast.ClassDef) -> Iterator[str]:
    """Yield the names of a class's methods, fields, constants and instance attributes."""
    for statement in definition.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name
            case ast.AnnAssign(target=ast.Name(id=name)):
                yield name
            case ast.Assign(targets=targets, value=ast.Constant()):
                yield from map(ast.unparse, targets)
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name


def find_private_uses(trees: Mapping[str, ast.Module]) -> list[str]:
    """Describe each private use in these files, in the order of the files and their lines."""
    homes: dict[str, set[str]] = defaultdict(set)
    candidates: dict[str, list[ast.Attribute]] = defaultdict(list)
    for path, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ClassDef):
                for name in find_members(node):
                    homes[name].add(path)
            elif isinstance(node, ast.Attribute) and is_private(node.attr):
                candidates[path].append(node)
    return [
        f"{path}:{node.lineno}: {ast.unparse(node)}, of {' or '.join(sorted(homes[node.attr]))}"
        for path, nodes in candidates.items()
        for node in sorted(nodes, key=lambda node: node.lineno)
        if ast.unparse(node.value) not in OWN_OBJECTS
        and node.attr in homes
        and path not in homes[node.attr]
    ]


def check_limit(uses: list[str], limit: int) -> None:
    if len(uses) > limit:
        listing = "\n".join(uses)
        pytest.fail(
            f"{listing}\n\n{len(uses)} uses of another file's private member exceed the limit of "
            f"{limit}. The most recently edited files are listed last. Drop the underscore if the "
            "class is internal, or else move the member to an internal class.",
            pytrace=False,
        )
    if len(uses) < limit:
        pytest.fail(
            f"private uses have fallen: write MAX_PRIVATE_USES = {len(uses)} in {__file__}",
            pytrace=False,
        )


def test_private_uses_match_their_limit() -> None:
    paths = sorted(python_files(*PACKAGES), key=lambda path: path.stat().st_mtime)
    trees = {relative_path(path): parse_file(path) for path in paths}
    check_limit(find_private_uses(trees), MAX_PRIVATE_USES)


POOL = """
class Pool:
    _size: int
    _is_open = False

    def __init__(self):
        self._idle = []

    async def _fill(self, other):
        other._idle.clear()

    def _replace(self): ...
"""


def plant(code: str) -> list[str]:
    return find_private_uses({"pool.py": ast.parse(POOL), "user.py": ast.parse(code)})


@pytest.mark.parametrize(
    ("code", "use"),
    [
        ("pool._fill()", "pool._fill"),
        ("pool._size = 1", "pool._size"),
        ("Pool._is_open", "Pool._is_open"),
        ("self.pool._idle.pop()", "self.pool._idle"),
    ],
)
def test_planted_private_use_is_detected(code: str, use: str) -> None:
    assert plant(code) == [f"user.py:1: {use}, of pool.py"]


@pytest.mark.parametrize(
    "code",
    [
        "self._idle, cls._size, super()._fill()",
        "pool.__init__()",
        "sys._getframe()",
        "row._replace(size=1)",
        "class Queue:\n def _fill(self, other): other._fill()",
    ],
)
def test_own_and_foreign_members_are_not_private_uses(code: str) -> None:
    assert plant(code) == []


def test_limit_lists_the_uses_when_it_is_exceeded() -> None:
    with pytest.raises(pytest.fail.Exception, match=r"(?s)user\.py:2: pool\._size.*limit of 1\."):
        check_limit(plant("pool._idle\npool._size"), 1)


def test_limit_names_its_new_value_when_the_count_falls() -> None:
    with pytest.raises(pytest.fail.Exception, match="write MAX_PRIVATE_USES = 1 in"):
        check_limit(plant("pool._idle"), 2)
