"""The generated pages that are committed, so that they can be read in the repository."""

from __future__ import annotations

from docgen import cli, log_events, metrics, settings

GENERATED_PAGES = {
    "reference/cli.md": ("Command line", "the help texts of the commands", cli.render),
    "reference/log-events.md": (
        "Log events",
        "coordinator/runtime/log_events.toml and log_setup.py",
        log_events.render,
    ),
    "reference/metrics.md": ("Metrics", "coordinator/metrics.py", metrics.render),
    "reference/settings.md": (
        "Settings",
        "coordinator/config.py and the docstrings of the classes",
        settings.render,
    ),
}
"""The title, source and generator of each page, by its path in `docs/`."""


def render_page(page: str) -> str:
    title, source, render = GENERATED_PAGES[page]
    notice = f"<!-- Do not edit. `make reference` generates this page from {source}. -->"
    return f"# {title}\n\n{notice}\n\n{render()}\n"
