"""The services page matches the shop example."""

from __future__ import annotations

from tests.howto import page

PAGE = page.PAGE.with_name("services.md")
SHOP = page.PAGE.parents[1] / "examples" / "shop"


def test_services_page_snippets_match_examples() -> None:
    snippets = page.snippets(PAGE.read_text())
    assert {file for file, _ in snippets} == {"orders.py", "payments.py", "stock.py"}
    for file, text in snippets:
        assert f"\n{text}" in (SHOP / file).read_text(), f"{file} does not hold:\n{text}"
