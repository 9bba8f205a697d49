"""The `syncpoint schedules` command group. Only the log is opened."""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
import typer
from rich import box
from rich.console import Group
from rich.table import Table

from syncpoint._console import ExitCode, print_json, print_table, stdout_console
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import format_moment

from ..admin.roles import SCHEDULE_RULES
from ..admin.starts import ScheduleState, ScheduleView, act_on_schedule, list_schedule_views
from .auditing import audited
from .loader import open_journals
from .options import CommonOptions, Reason, command
from .sagas import DryRun, run_start

app = typer.Typer()


ScheduleName = Annotated[str, typer.Argument(metavar="NAME", help="The schedule's name.")]


@command(app, "list")
def list_schedules(options: CommonOptions) -> int:
    """List the schedules that workers have declared, with next occurrences and recent outcomes.

    Changes nothing; safe to run while services are running.
    """
    coordinator = options.load_with_existing_log()

    async def read() -> list[ScheduleView]:
        async with open_journals(coordinator) as sagas:
            return await list_schedule_views(sagas.journal)

    views = asyncio.run(read())
    console = stdout_console()
    if options.json:
        print_json({"schedules": msgspec.to_builtins(views)})
        return ExitCode.OK
    table = Table(
        "schedule, service",
        "cron, time zone",
        "state",
        "last, next",
        box=box.SIMPLE,
        pad_edge=False,
        collapse_padding=True,
    )
    for view in views:
        last_ms, _ = view.latest_start
        times = (format_moment(at, now_ms()) if at else "-" for at in (last_ms, view.next_ms))
        names = Group(view.name, view.service)
        cron = Group(view.cron, view.timezone)
        table.add_row(names, cron, view.state, Group(*times), end_section=True)
    if views:
        print_table(console, table)
    else:
        console.print("No worker has declared a schedule.")
    for view in views:
        if view.recent:
            outcomes = ", ".join(
                f"{saga.outcome} ({saga.failure.error})" if saga.failure else saga.outcome
                for saga in view.recent
            )
            console.print(f"Outcomes of {view.name}, newest first: {outcomes}.")
        if view.blocked_by:
            console.print(
                f"Schedule {view.name} skips every occurrence until an operator acts on its saga: "
                + format_command("sagas", "show", view.blocked_by),
                soft_wrap=True,
            )
        if view.problem:
            console.print(f"Schedule {view.name}: {view.problem}.")
    if any(view.state == ScheduleState.OVERDUE for view in views):
        console.print("No worker runs an overdue schedule: start one, or remove the schedule.")
    return ExitCode.OK


def _add_action(verb: str, summary: str) -> None:
    def act(
        name: ScheduleName, reason: Reason, dry_run: DryRun = False, *, options: CommonOptions
    ) -> int:
        return run_start(
            options.load_with_existing_log(),
            lambda reader: act_on_schedule(reader.journal, name, verb, dry_run=dry_run),
            dry_run=dry_run,
            as_json=options.json,
        )

    act.__doc__ = f"{summary}\n\nExits 0, or 5 when there is no such schedule."
    command(app, verb)(audited(*SCHEDULE_RULES[verb], target=("name",))(act))


_add_action("pause", "Start no further occurrences, even after a deploy. Running sagas continue.")
_add_action("resume", "Continue with the next occurrence. Those during the pause are left out.")
_add_action("trigger", "Start one extra saga now, even if paused or the last one still runs.")
_add_action("remove", "Hide a schedule that no code declares any more.")
