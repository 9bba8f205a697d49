"""Finds the members of public classes that are not for applications, despite their names."""

from __future__ import annotations

import ast
import inspect
from functools import cache
from pathlib import Path

from docgen.api import INTERNAL


def list_hidden_members(cls: type) -> set[str]:
    """Return the members that the reference omits on purpose."""
    return INTERNAL.get(cls.__name__, set()) | list_runtime_aliases(cls)


def list_runtime_aliases(cls: type) -> set[str]:
    """Return the public names of a class and its bases that type checkers do not see."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("syncpoint") and inspect.getmodule(base) is not None:
            scanned = _scan_file(inspect.getfile(base))
            names.update(name for owner, name in scanned if owner == base.__name__)
    return {name for name in names if not name.startswith("_")}


@cache
def _scan_file(path: str) -> set[tuple[str, str]]:
    """Return the class and name of each member that type checkers skip."""
    found = set()
    for cls in ast.parse(Path(path).read_text("utf-8")).body:
        for block in cls.body if isinstance(cls, ast.ClassDef) else ():
            if isinstance(block, ast.If) and ast.unparse(block.test) == "not TYPE_CHECKING":
                found |= {(cls.name, name) for node in block.body for name in _list_names(node)}
    return found


def _list_names(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.Assign):
        return [ast.unparse(target) for target in node.targets]
    return [node.name] if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else []
