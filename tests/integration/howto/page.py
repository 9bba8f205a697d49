"""Parse pages of the manual into their code blocks and snippets."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
PAGE = DOCS / "how-to.md"
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def blocks(text: str, language: str) -> list[str]:
    return [block for matches, block in BLOCK.findall(text) if matches == language]


def snippets(text: str) -> list[tuple[str, str]]:
    """Return each Python snippet with the file that its first line names."""
    matches = []
    for block in blocks(text, "python"):
        first, _, rest = block.partition("\n")
        assert re.fullmatch(r"# \S+\.py", first), f"a snippet names no file: {first!r}"
        matches.append((first[2:], rest.strip("\n") + "\n"))
    return matches


def guide(name: str) -> str:
    return (DOCS / "guides" / f"{name}.md").read_text("utf-8")


def reference(name: str) -> str:
    return (DOCS / "reference" / f"{name}.md").read_text("utf-8")


def split_guide(name: str) -> tuple[str, str]:
    """Return a framework guide's parts about publishing and about global transactions."""
    # The recorded tests of a release also call this, with that release's pages.
    has_page = (DOCS / "reference" / f"{name}-without-app.md").exists()
    text = reference(f"{name}-without-app") if has_page else guide(name)
    publishing, _, rest = text.rpartition("\n## Global transactions\n")
    return publishing, rest


def assert_excerpts(text: str, directory: Path, *, ignore: str | tuple[str, ...] = ()) -> None:
    """Assert that each top-level part of each snippet is in the file that the snippet names."""
    assert snippets(text)
    for file, code in snippets(text):
        if not file.startswith(ignore):
            source = (directory / file).read_text("utf-8")
            for part in code.rstrip("\n").split("\n\n\n"):
                assert f"\n{part}\n" in source, f"{file} does not contain:\n{part}"
