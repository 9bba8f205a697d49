"""The pages of the manual, and its navigation."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

from syncpoint.coordinator.version import RELEASE

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
CONFIG = ROOT / "zensical.toml"

UPGRADE_PAGES = (
    "operations/upgrading.md",
    "operations/troubleshooting.md",
    "operations/backup-and-restore.md",
)
"""The pages that may name earlier releases: for upgrades, their wrong data and their backups."""


def pages() -> list[str]:
    return sorted(path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md"))


def navigation() -> list:
    return tomllib.loads(CONFIG.read_text("utf-8"))["project"]["nav"]


def listed_pages(entry: str | list | dict) -> Iterator[str]:
    """Yield the pages of a navigation entry, in order."""
    if isinstance(entry, str):
        yield entry
        return
    for child in entry.values() if isinstance(entry, dict) else entry:
        yield from listed_pages(child)


def find_old_releases(text: str) -> list[str]:
    """Return the lines that name an earlier release, or refer to those before the current one."""
    recorded = [path.name for path in ROOT.glob("tests/released/[0-9]*")]
    names = [*(name for name in recorded if name != RELEASE), f"before {RELEASE}"]
    pattern = re.compile(rf"(?<![\d.])({'|'.join(map(re.escape, names))})(?!\.?\d)")
    return [line for line in text.splitlines() if pattern.search(line)]
