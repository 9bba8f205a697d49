"""The table of commands agrees with their modules, which are imported only when needed."""

from __future__ import annotations

import re
from pkgutil import resolve_name

import pytest
import typer
from typer.testing import CliRunner

from syncpoint._operations.cli import app
from syncpoint._operations.cli.catalog import COMMANDS, GROUPS, HELP_SECTIONS


def test_catalog_has_the_summary_of_every_declared_command() -> None:
    declared = {}
    for location in {entry.location for entry in COMMANDS.values()}:
        for name, command in typer.main.get_group(resolve_name(location)).commands.items():
            declared[name] = command.help.partition("\n\n")[0]
    assert declared == {name: entry.summary for name, entry in COMMANDS.items()}


def test_help_lists_every_command_under_its_task() -> None:
    output = CliRunner().invoke(app, ["--help"]).output
    output = re.sub(r"\x1b\[[0-9;]*m", "", output)
    _options, *panels = re.findall(r"╭─ (.*?) ─(.*?)╰", output, re.DOTALL)
    listed = [(title, tuple(re.findall(r"│ (\w+)", body))) for title, body in panels]
    assert listed == list(HELP_SECTIONS.items())
    assert sorted(name for _, names in listed for name in names) == sorted(COMMANDS | GROUPS)


def test_app_works_as_a_group_of_another_program() -> None:
    program = typer.Typer()
    program.add_typer(app, name="transactions")
    result = CliRunner().invoke(program, ["transactions", "locks", "list", "--help"])
    assert result.exit_code == 0
    assert "List held locks" in result.output


def test_program_can_add_its_own_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "registered_commands", [])
    app.command("greet")(lambda: None)
    assert {"greet", "recover"} <= typer.main.get_group(app).commands.keys()
    assert "greet" in CliRunner().invoke(app, ["--help"]).output
