"""`syncpoint check`: print the findings of the configuration checks."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from syncpoint.coordinator.commands.output import print_json, results
from syncpoint.coordinator.config import Serve
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.operating.checking import Checked, Report, check
from syncpoint.coordinator.participant import Checkable, Level
from syncpoint.coordinator.server.access.surroundings import look_around
from syncpoint.coordinator.texts import visible

EXIT_GOOD = 0
EXIT_MUST_CHANGE = 2

_MARKS = {
    Level.OK: Text("✓", "green"),
    Level.NOTE: Text("!", "yellow"),
    Level.MUST_CHANGE: Text("✗", "bold red"),
}


def run(coordinator: Coordinator, place: Serve, *, as_json: bool) -> int:
    """Run the checks, print the report and return the exit code."""
    report = asyncio.run(check(coordinator))
    if findings := list(look_around(place)):
        report = msgspec.structs.replace(report, daemon=Checked("daemon", findings))
    if as_json:
        print_json(_as_plain(report, coordinator.cluster))
    else:
        _show(report, results())
    return _exit_code(report)


def show_role_sql(coordinator: Coordinator, *, as_json: bool) -> int:
    """Print the SQL that creates a least-privilege role, for each participant that offers it."""
    scripts = {
        participant.name: participant.role_sql()
        for participant in coordinator.participants
        if isinstance(participant, Checkable)
    }
    if as_json:
        print_json(scripts)
    else:
        print("\n".join(scripts.values()), end="")
    return EXIT_GOOD


def _exit_code(report: Report) -> int:
    return EXIT_MUST_CHANGE if report.count(Level.MUST_CHANGE) else EXIT_GOOD


def _show(report: Report, console: Console) -> None:
    for checked in report.all:
        table = Table(
            title=checked.name, title_justify="left", title_style="bold",
            box=box.SIMPLE, show_header=False,
        )  # fmt: skip
        for column in ("mark", "subject"):
            table.add_column(column, no_wrap=True)
        table.add_column("message", overflow="fold")
        for finding in checked.findings:
            cell = Group(finding.message)
            if finding.fix:
                fix = Text.assemble(("Fix:", "bold"), f" {visible(finding.fix)}")
                cell = Group(finding.message, fix)
            table.add_row(_MARKS[finding.level], finding.subject, cell)
        console.print(table)
    console.print(_summary(report), soft_wrap=True)


def _summary(report: Report) -> str:
    problems, notes = report.count(Level.MUST_CHANGE), report.count(Level.NOTE)
    notes_text = f"{notes} note{'' if notes == 1 else 's'}"
    if problems:
        return f"{problems} must change, {notes_text}."
    return f"Healthy: nothing must change, {notes_text}."


def _as_plain(report: Report, cluster: str) -> dict[str, Any]:
    document: dict[str, Any] = {
        "cluster": cluster,
        "must_change": report.count(Level.MUST_CHANGE),
        "notes": report.count(Level.NOTE),
        "exit_code": _exit_code(report),
    }
    document.update(msgspec.to_builtins(report))
    return document
