"""Finds the promises in a page, and compares them with the entries in `guarantees/`.

A promise is a sentence with "never", "always", "once" or "nothing is lost". Its entry has a
fragment of the sentence, and the tests that hold it.
"""

from __future__ import annotations

import re
import tomllib
from html import unescape
from pathlib import Path

from tests.repository.docs.pages import ROOT

GUARANTEES = Path(__file__).parent / "guarantees"
GENERATED = "generated"
"""The name of the file for all pages that are generated from the source."""
PROMISE = re.compile(r"\b(never|always|(?<!write-)(?<!--)once|nothing is lost)\b", re.IGNORECASE)
FENCE = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
BLOCK_BOUNDARY = re.compile(r"\n\s*\n|\n(?= *(?:[-*|#]|\d+\.) )")
SENTENCE_BOUNDARY = re.compile(r"(?<=[.?!]) |(?<=[.?!]\*\*) ")
CODE_OR_LINK_TARGET = re.compile(r"`[^`]*`|\]\([^)]*\)")


def recorded(name: str) -> list[dict]:
    file = GUARANTEES / f"{name}.toml"
    return tomllib.loads(file.read_text("utf-8"))["guarantee"] if file.exists() else []


def article_text(html: str) -> str:
    """Return the prose of a built page as Markdown paragraphs, without headings and signatures."""
    text = html[html.index("<article") : html.index("</article>")]
    text = re.sub(r"(?s)<(pre|h\d)\b.*?</\1>", "\n\n", text)
    text = re.sub(r"</?(?:p|li|td|th|div|summary)\b[^>]*>", "\n\n", text)
    text = re.sub(r"</?code\b[^>]*>", "`", text)
    return unescape(re.sub(r"<[^>]+>", "", text))


def sentences(page: str) -> list[str]:
    blocks = BLOCK_BOUNDARY.split(FENCE.sub("", page))
    return [part for block in blocks for part in SENTENCE_BOUNDARY.split(" ".join(block.split()))]


def is_defined(test: str) -> bool:
    path, _, name = test.partition("[")[0].partition("::")
    function = name.rpartition("::")[2]
    source = (ROOT / path).read_text("utf-8") if (ROOT / path).is_file() else ""
    return function.startswith("test_") and f"def {function}(" in source


def problems(page: str, entries: list[dict]) -> list[str]:
    found = []
    texts = [entry["text"] for entry in entries]
    prose = sentences(page)
    for sentence in prose:
        is_promise = PROMISE.search(CODE_OR_LINK_TARGET.sub("", sentence))
        if is_promise and not any(text in sentence for text in texts):
            found.append(f"promise without an entry: {sentence}")
    for text, entry in zip(texts, entries, strict=True):
        if not text or not any(text in sentence for sentence in prose):
            found.append(f"entry without a sentence: {text}")
        if not entry["tests"]:
            found.append(f"entry without a test: {text}")
        found += [f"no such test: {test}" for test in entry["tests"] if not is_defined(test)]
    return found
