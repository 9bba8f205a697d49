"""`syncpoint check`: print the findings of the configuration checks."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from syncpoint._console import ExitCode, print_json, print_line, stdout_console
from syncpoint.coordinator.config import ServerConfig
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.participant import Checkable, Level
from syncpoint.coordinator.sanitize import escape_text

from ...admin.check import CheckReport, CheckResult, run_checks
from ...admin.rollback import find_blockers, parse_release
from ...server.access.check import check_serve_config

_LEVEL_SYMBOLS = {
    Level.OK: Text("✓", "green"),
    Level.NOTE: Text("!", "yellow"),
    Level.MUST_CHANGE: Text("✗", "bold red"),
}


def run_check(coordinator: Coordinator, serve_config: ServerConfig, *, as_json: bool) -> int:
    """Run the checks, print the report and return the exit code."""
    report = asyncio.run(run_checks(coordinator))
    if findings := list(check_serve_config(serve_config)):
        report = msgspec.structs.replace(report, daemon=CheckResult("daemon", findings))
    if as_json:
        print_json(_to_json(report, coordinator.cluster))
    else:
        _print_report(report, stdout_console())
    return _exit_code(report)


def run_rollback_check(coordinator: Coordinator, text: str, *, as_json: bool) -> int:
    """Print the blockers of a rollback to the release `text`, and return the exit code."""
    release = parse_release(text)
    blockers = asyncio.run(find_blockers(coordinator, release))
    code = ExitCode.PENDING if blockers else ExitCode.OK
    if as_json:
        listed = msgspec.to_builtins(blockers)
        print_json({"release": release, "blockers": listed, "exit_code": code})
        return code
    for each in blockers:
        print_line(f"✗ {each.problem}: {each.count:,}, such as {each.example}")
        print_line(f"  Fix: {each.fix}")
    verdict = "These block" if blockers else "Nothing in the log blocks"
    print_line(f"{verdict} a rollback to {release}.")
    return code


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
    return ExitCode.OK


def _exit_code(report: CheckReport) -> int:
    return ExitCode.INVALID if report.count(Level.MUST_CHANGE) else ExitCode.OK


def _print_report(report: CheckReport, console: Console) -> None:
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
                fix = Text.assemble(("Fix:", "bold"), f" {escape_text(finding.fix)}")
                cell = Group(finding.message, fix)
            table.add_row(_LEVEL_SYMBOLS[finding.level], finding.subject, cell)
        console.print(table)
    console.print(_format_summary(report), soft_wrap=True)


def _format_summary(report: CheckReport) -> str:
    problems, notes = report.count(Level.MUST_CHANGE), report.count(Level.NOTE)
    notes_text = f"{notes} note{'' if notes == 1 else 's'}"
    if problems:
        return f"{problems} must change, {notes_text}."
    return f"Healthy: nothing must change, {notes_text}."


def _to_json(report: CheckReport, cluster: str) -> dict[str, Any]:
    document: dict[str, Any] = {
        "cluster": cluster,
        "must_change": report.count(Level.MUST_CHANGE),
        "notes": report.count(Level.NOTE),
        "exit_code": _exit_code(report),
    }
    document.update(msgspec.to_builtins(report))
    return document
