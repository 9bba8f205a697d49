"""The directory tree in CONTRIBUTING.md matches the source."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = (
    "coordinator",
    "coordinator/engine",
    "participants",
    "saga",
    "saga/worker",
    "operations",
    "operations/server",
    "syncpoint",
)
"""The directories whose subpackages the tree lists."""


def test_contributing_tree_lists_every_package() -> None:
    tree = (ROOT / "CONTRIBUTING.md").read_text("utf-8").split("```")[1]
    listed, path = set(), []
    for indent, directory in re.findall(r"^((?:  ){0,2})([a-z_]+)/", tree, re.MULTILINE):
        path[len(indent) // 2 :] = [directory]
        listed.add("/".join(path))
    existing = {
        str(path.parent.relative_to(ROOT))
        for package in PACKAGES
        for path in (ROOT / package).glob("*/__init__.py")
        if not path.parent.is_symlink()
    }
    assert {name for name in listed if name.startswith(PACKAGES)} == {*PACKAGES, *existing}
