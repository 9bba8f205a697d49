"""The manual stays short, and every page and reference to a page leads somewhere."""

from __future__ import annotations

import re

import pytest

from tests.repository.docs.pages import DOCS, RELEASED_PAGES, ROOT, listed_pages, navigation, pages

SOURCES = ("syncpoint", "coordinator", "participants", "saga", "operations", "docker", "examples")
TEXT_SUFFIXES = (".py", ".md", ".html", ".toml", ".yaml", ".yml", ".json", ".service")


def test_navigation_has_five_sections() -> None:
    titles = [title for section in navigation() for title in section]
    assert titles == ["Getting started", "Guides", "Operations", "Reference", "Internals"]


def test_navigation_lists_every_page() -> None:
    assert sorted([*listed_pages(navigation()), *RELEASED_PAGES]) == pages()


@pytest.mark.parametrize(("page", "target"), RELEASED_PAGES.items())
def test_released_path_links_to_present_page(page: str, target: str) -> None:
    assert f"]({target})" in (DOCS / page).read_text("utf-8")
    assert (DOCS / target).exists()


def anchors(page: str) -> set[str]:
    headings = re.findall(r"^#+ (.*)", (DOCS / page).read_text("utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_references_from_outside_the_manual_are_current() -> None:
    """The site's build checks only the links between its own pages."""
    files = [
        *ROOT.glob("*.md"),
        ROOT / "tests/README.md",
        *(path for name in SOURCES for path in (ROOT / name).rglob("*")),
    ]
    references = {
        (str(path.relative_to(ROOT)), page, anchor)
        for path in files
        if path.suffix in TEXT_SUFFIXES
        for page, anchor in re.findall(r"\bdocs/([\w/.-]+\.md)#?([\w-]*)", path.read_text("utf-8"))
    }
    present = set(pages()) - RELEASED_PAGES.keys()
    broken = [
        (source, page, anchor)
        for source, page, anchor in sorted(references)
        if page not in present or (anchor and anchor not in anchors(page))
    ]
    assert references and broken == []
