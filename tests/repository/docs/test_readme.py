"""Check the README's saga example, and the links of the pages that the site does not include.

The tests in `tests/integration/howto/` run the examples that need servers.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.howto.page import blocks, guide
from tests.repository.docs.pages import pages

ROOT = Path(__file__).parents[3]
PAGES = (
    "README.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "docker/README.md",
    "examples/orders_service/README.md",
)


def test_readme_saga_prints_documented_output(tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text()
    _, _, saga, *_ = blocks(readme, "python")
    (tmp_path / "order.py").write_text(saga)
    result = subprocess.run(
        [sys.executable, "order.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    assert [result.stdout] == blocks(readme, "text")


def test_readme_django_example_is_from_the_tested_guide() -> None:
    *_, settings, view = blocks((ROOT / "README.md").read_text(), "python")
    assert "syncpoint.django" in settings and settings in guide("django")
    assert "enqueue" in view and view in guide("django")


def test_readme_lists_every_page() -> None:
    table = (ROOT / "README.md").read_text().partition("\n## Documentation\n")[2]
    expected = [page for page in pages() if not page.startswith("reference/api/syncpoint")]
    assert [page for page in expected if f"(docs/{page})" not in table] == []


@pytest.mark.parametrize("name", PAGES)
def test_links_lead_to_existing_files_and_headings(name: str) -> None:
    page = ROOT / name
    links = re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text())
    assert links
    for path, anchor in links:
        target = page.parent / path if path else page
        assert target.exists(), path
        if anchor:
            headings = re.findall(r"^#+ (.*)$", target.read_text().lower(), re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", text).replace(" ", "-") for text in headings]
