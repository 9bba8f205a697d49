"""The directory tree in CONTRIBUTING.md matches the source."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("coordinator", "participants", "saga")


def test_contributing_tree_lists_every_package() -> None:
    tree = (ROOT / "CONTRIBUTING.md").read_text("utf-8").split("```")[1]
    listed, top = set(), ""
    for indent, directory in re.findall(r"^( *)([a-z_]+)/", tree, re.MULTILINE):
        top = top if indent else directory
        listed.add(f"{top}/{directory}" if indent else directory)
    packages = {str(path.parent.relative_to(ROOT)) for path in ROOT.glob("*/*/__init__.py")}
    existing = {*PACKAGES, *(name for name in packages if name.split("/")[0] in PACKAGES)}
    assert {name for name in listed if name.split("/")[0] in PACKAGES} == existing
