"""The services guide matches the shop example."""

from __future__ import annotations

from tests.integration.howto import page


def test_services_page_snippets_match_examples() -> None:
    page.assert_excerpts(page.guide("services"), page.DOCS.parent / "examples" / "shop")
