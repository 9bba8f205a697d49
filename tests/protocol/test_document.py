"""The generated pages are up to date."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.protocol import reference, table

DOCS = Path(__file__).parents[2] / "docs"
GENERATORS = {"protocol.md": table.document, "reference.md": reference.document}


@pytest.mark.parametrize(("name", "document"), GENERATORS.items(), ids=GENERATORS)
def test_generated_page_is_current(name: str, document: Callable[[], str], rewrite: bool) -> None:
    page = DOCS / name
    if rewrite:
        page.write_text(document(), "utf-8")
    assert page.read_text("utf-8") == document(), "see `pytest tests/protocol --rewrite`"
