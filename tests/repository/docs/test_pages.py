"""The manual is current, and every page and reference to a page leads somewhere."""

from __future__ import annotations

import re

import pytest

from docgen.pages import GENERATED_PAGES, render_page
from tests.repository.docs.pages import (
    DOCS,
    ROOT,
    UPGRADE_PAGES,
    find_old_releases,
    listed_pages,
    navigation,
    pages,
)

SOURCES = ("syncpoint", "coordinator", "participants", "saga", "operations", "docker", "examples")
TEXT_SUFFIXES = (".py", ".md", ".html", ".toml", ".yaml", ".yml", ".json", ".service")


def test_navigation_has_five_sections() -> None:
    titles = [title for section in navigation() for title in section]
    assert titles == ["Getting started", "Guides", "Operations", "Reference", "Internals"]


def test_navigation_lists_every_page() -> None:
    assert sorted(listed_pages(navigation())) == pages()


@pytest.mark.parametrize("page", GENERATED_PAGES)
def test_generated_page_is_current(page: str) -> None:
    committed = (DOCS / page).read_text("utf-8")
    assert committed.splitlines() == render_page(page).splitlines(), "run `make reference`"


def test_table_rows_have_equal_numbers_of_cells() -> None:
    """Unlike the site, GitHub also ends a cell at a pipe inside backticks."""
    uneven = [
        (page, table)
        for page in pages()
        for table in re.findall(r"(?m)(?:^\|.*\n)+", (DOCS / page).read_text("utf-8"))
        if len({row.replace(r"\|", "").count("|") for row in table.splitlines()}) > 1
    ]
    assert uneven == []


def test_old_releases_are_named_only_in_upgrade_pages() -> None:
    paths = {page: DOCS / page for page in pages()} | {"README.md": ROOT / "README.md"}
    found = {page: find_old_releases(path.read_text("utf-8")) for page, path in paths.items()}
    assert all(found.pop(page) for page in UPGRADE_PAGES)
    assert [(page, line) for page, lines in found.items() for line in lines] == []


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
    present = set(pages())
    broken = [
        (source, page, anchor)
        for source, page, anchor in sorted(references)
        if page not in present or (anchor and anchor not in anchors(page))
    ]
    assert references and broken == []
