"""The how-to page matches the examples and the commands that the tests run."""

from __future__ import annotations

import pytest

from tests.howto import page
from tests.howto.serving import ACCOUNTS, COMMANDS, EXAMPLES, LEDGER

MAX_CODE_LINES = 40
EXAMPLE_FILES = {"celery_app.py", "django_app.py", "fastapi_app.py", "flask_app.py", "script.py"}
CONFIGURATION = "gunicorn.conf.py"  # run by test_flask


def test_howto_snippets_match_examples() -> None:
    snippets = page.snippets(page.PAGE.read_text())
    assert {file for file, _ in snippets} == EXAMPLE_FILES | {CONFIGURATION}
    for file, text in snippets:
        if file != CONFIGURATION:
            assert f"\n\n{text}" in (EXAMPLES / file).read_text(), f"{file} does not hold:\n{text}"


def test_howto_commands_and_tables_match_tests() -> None:
    assert sorted(page.commands()) == sorted(COMMANDS.values())
    [tables] = page.blocks(page.PAGE.read_text(), "sql")
    for line in tables.splitlines():
        assert line in ACCOUNTS + LEDGER


@pytest.mark.parametrize("title", page.sections())
def test_howto_sections_are_short(title: str) -> None:
    text = page.sections()[title]
    shown = "".join(code for _, code in page.snippets(text))
    assert len(shown.splitlines()) <= MAX_CODE_LINES
