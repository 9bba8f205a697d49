"""The pages of the manual, and its navigation."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
CONFIG = ROOT / "zensical.toml"

RELEASED_PAGES = {
    "design.md": "internals/design.md",
    "glossary.md": "internals/glossary.md",
    "kafka.md": "guides/kafka.md",
    "log.md": "operations/backup-and-restore.md",
    "logs.md": "reference/log-events.md",
    "metrics.md": "reference/metrics.md",
    "operations.md": "operations/troubleshooting.md",
    "protocol.md": "internals/protocol.md",
    "testing.md": "guides/testing.md",
    "transactions.md": "guides/transactions.md",
}
"""Paths that released messages, docstrings and alert rules name, and where they must lead."""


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
