"""The repository's Python files and their syntax trees, each read once per test process."""

from __future__ import annotations

import ast
import gc
from functools import cache
from pathlib import Path

from tests.support.tools import ROOT

PACKAGES = ("syncpoint", "coordinator", "participants", "saga", "operations")
PRODUCT = ("coordinator", "participants", "saga", "operations")
"""The directories of the product, without its public names, the benchmark and the demo."""


@cache
def python_files(*folders: str) -> tuple[Path, ...]:
    paths = (path for directory in folders for path in sorted((ROOT / directory).rglob("*.py")))
    return tuple(path for path in paths if "__pycache__" not in path.parts)


@cache
def read_text(path: Path) -> str:
    return path.read_text("utf-8")


@cache
def parse_file(path: Path) -> ast.Module:
    gc.disable()
    try:
        return ast.parse(read_text(path))
    finally:
        gc.freeze()  # the trees have no cycles, and traversing them takes longer than parsing
        gc.enable()


def relative_path(path: Path) -> str:
    return str(path.relative_to(ROOT))
