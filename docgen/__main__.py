"""Rewrite the generated pages of the manual: `make reference`."""

from __future__ import annotations

from pathlib import Path

from docgen.pages import GENERATED_PAGES, render_page

DOCS = Path(__file__).parents[1] / "docs"

if __name__ == "__main__":
    for page in GENERATED_PAGES:
        (DOCS / page).write_text(render_page(page), "utf-8", newline="\n")
