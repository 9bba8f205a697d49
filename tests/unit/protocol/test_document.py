"""The generated protocol page is up to date."""

from __future__ import annotations

from pathlib import Path

from tests.unit.protocol import table

PAGE = Path(__file__).parents[3] / "docs/internals/protocol.md"


def test_protocol_page_is_current(rewrite: bool) -> None:
    if rewrite:
        PAGE.write_text(table.document(), "utf-8")
    assert PAGE.read_text("utf-8") == table.document(), "see `pytest tests/unit/protocol --rewrite`"
