"""`syncpoint sagas export` and `syncpoint sagas replay`. Both only read the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path

import msgspec

from syncpoint.saga.journal.export import StoredJournal, read_export, read_unfinished, write_export
from syncpoint.saga.replay_check import ReplayReport, check_journals

from ...coordinator import Coordinator
from ...lra.journal import is_lra
from ..loader import require_log
from ..output import print_json, stdout_console
from .saga_journals import open_journals

EXIT_PROBLEMS = 4


async def read_log(coordinator: Coordinator) -> AsyncGenerator[StoredJournal, None]:
    """Yield the unfinished sagas of the coordinator's log, as stored, without LRAs."""
    async with open_journals(require_log(coordinator), decode=False) as sagas:
        async for journal in read_unfinished(sagas.journal, lambda start: not is_lra(start)):
            yield journal


async def check(coordinator: Coordinator, export_file: Path | None) -> ReplayReport:
    """Replay the sagas of an export, or else those of the coordinator's log."""
    journals = read_log(coordinator) if export_file is None else read_export(export_file)
    async with aclosing(journals):
        return await check_journals(coordinator, journals)


async def _export(coordinator: Coordinator, path: Path) -> int:
    async with aclosing(read_log(coordinator)) as journals:
        return await write_export(journals, path)


def export(coordinator: Coordinator, path: Path, *, as_json: bool) -> int:
    """Write the export, print its size, and return the exit code."""
    count = asyncio.run(_export(coordinator, path))
    if as_json:
        print_json({"file": str(path), "sagas": count})
    else:
        stdout_console().print(f"Unfinished sagas exported to {path}: {count}.", soft_wrap=True)
    return 0


def replay(
    coordinator: Coordinator, export_file: Path | None, *, as_json: bool, allow_moved: bool = False
) -> int:
    """Run the check, print its report, and return the exit code."""
    report = asyncio.run(check(coordinator, export_file))
    is_accepted = all(allow_moved and problem.kind == "moved" for problem in report.problems)
    code = 0 if is_accepted else EXIT_PROBLEMS
    if as_json:
        print_json({**msgspec.to_builtins(report), "exit_code": code})
        return code
    console = stdout_console()
    for problem in report.problems:
        console.print(str(problem), soft_wrap=True)
    for service, count in report.skipped.items():
        console.print(f"Sagas of service {service}, not checked: {count}.", soft_wrap=True)
    console.print(f"Sagas checked: {report.checked}. Problems: {len(report.problems)}.")
    return code
