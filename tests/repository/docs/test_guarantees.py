"""Every promise in the manual and the README names the tests that hold it.

The generated pages are checked in `test_site.py`, which builds them.
"""

from __future__ import annotations

import pytest

from docgen.pages import GENERATED_PAGES
from tests.repository.docs.pages import DOCS, ROOT, pages
from tests.repository.docs.promises import GENERATED, GUARANTEES, article_text, problems, recorded

PAGES = {"README": ROOT / "README.md"} | {
    page.removesuffix(".md").replace("/", "-"): DOCS / page
    for page in pages()
    if page not in GENERATED_PAGES
}


@pytest.mark.parametrize("name", PAGES)
def test_promises_name_their_tests(name: str) -> None:
    assert problems(PAGES[name].read_text("utf-8"), recorded(name)) == [], f"see {name}.toml"


def test_guarantee_files_belong_to_pages() -> None:
    names = {path.stem for path in GUARANTEES.iterdir()}
    assert names and names <= {*PAGES, GENERATED}


SAMPLE = "Use `--once`. A key commits\nonce. Retry it.\n\n```python\nalways()\n```\n"
THIS_FILE = "tests/repository/docs/test_guarantees.py"
ENTRY = {"text": "commits once", "tests": [f"{THIS_FILE}::test_promises_name_their_tests"]}


@pytest.mark.parametrize(
    ("page", "entries", "expected"),
    [
        (SAMPLE, [ENTRY], []),
        (SAMPLE, [], ["promise without an entry: A key commits once."]),
        (
            "It commits once. Nothing is lost.",
            [ENTRY],
            ["promise without an entry: Nothing is lost."],
        ),
        ("- commits once\n- never fails", [ENTRY], ["promise without an entry: - never fails"]),
        ("A key commits.", [ENTRY], ["entry without a sentence: commits once"]),
        (SAMPLE, [ENTRY | {"tests": []}], ["entry without a test: commits once"]),
        (
            SAMPLE,
            [ENTRY | {"tests": [f"{THIS_FILE}::test_x"]}],
            [f"no such test: {THIS_FILE}::test_x"],
        ),
    ],
)
def test_checker_finds_planted_faults(page: str, entries: list[dict], expected: list[str]) -> None:
    assert problems(page, entries) == expected


def test_checker_finds_promise_in_built_page() -> None:
    html = (
        "<nav>never</nav><article><h2>once</h2><pre>always()</pre><p>Use <code>never</code>.</p>"
        "<table><td>Exits with --once</td><td>It <em>never</em>\nfails</td></table></article>"
    )
    assert problems(article_text(html), []) == ["promise without an entry: It never fails"]
