"""Markdown helpers for the generated pages."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def details(docstring: str) -> str:
    """Return a docstring without its summary."""
    return docstring.partition("\n\n")[2].strip()


def _cell(text: str) -> str:
    # GitHub ends a cell at a pipe even in backticks, and the site would show a backslash there.
    return re.sub(r"`([^`]+)`", _code_span, " ".join(text.split())).replace("|", "&#124;")


def _code_span(match: re.Match[str]) -> str:
    return f"<code>{html.escape(match[1])}</code>" if "|" in match[1] else match[0]
