"""`syncpoint list`: transactions that are in flight or in doubt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import msgspec
from rich import box
from rich.console import Group
from rich.table import Table

from syncpoint.coordinator.commands import saga_list
from syncpoint.coordinator.commands.output import ROWS_MAX, print_json_list, results
from syncpoint.coordinator.commands.server_incidents import (
    print_server_incident,
    server_incident_json,
)
from syncpoint.coordinator.commands.telling import tell
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.operating.finished import Which, views_beside
from syncpoint.coordinator.operating.looking import look
from syncpoint.coordinator.operating.picture import Picture, State, View, shown_age, shown_owner

READ_MOST = 20_000
"""Maximum number of transactions to read for one table when a filter matches few of them."""


def parse_state(text: str | None) -> Which | None:
    """Parse `--state`; raise `ConfigurationError` listing the valid states."""
    try:
        return None if text is None else Which(text)
    except ValueError as error:
        raise ConfigurationError(f"--state {text}: use one of {', '.join(Which)}") from error


def run(coordinator: Coordinator, *, everything: bool, state: Which | None, as_json: bool) -> int:
    """Print the transactions and return the exit code, which is always 0."""
    snapshot = asyncio.run(_list(coordinator, everything, state, as_json))
    tell_unreachable(snapshot)
    return 0


async def _list(
    coordinator: Coordinator, everything: bool, state: Which | None, as_json: bool
) -> Picture:
    # A user who filters for finished transactions is usually looking for a recent one.
    newest_first = state is not None and state.is_over
    finished_too = newest_first or (everything and state is None)

    def matches(view: View) -> bool:
        return (state is None or state.has(view)) and (everything or not view.is_passing)

    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        snapshot = await look(coordinator, finished_too=finished_too)
        limit = None if as_json else ROWS_MAX + 1
        actions = [] if state else await saga_list.look_for_actions(coordinator, limit)
        views = _each(snapshot.views)
        if finished_too:
            log = coordinator.engine().log
            views = views_beside(log, snapshot, backwards=newest_first)
        if as_json:
            rows = (entry.as_plain() async for entry in views if matches(entry))
            rest = {"lras": msgspec.to_builtins(actions), "unreachable": snapshot.unreachable}
            if snapshot.server_incidents:
                rest["incidents"] = list(map(server_incident_json, snapshot.server_incidents))
            await print_json_list("transactions", rows, **rest)
        else:
            others = "older" if newest_first else "younger"
            await _show_first(views, matches, others, is_long=finished_too)
            for incident in snapshot.server_incidents:
                print_server_incident(incident, results())
    finally:
        await coordinator.close()
    if actions and not as_json:
        saga_list.show_sagas(actions, results())
    return snapshot


async def _each(views: list[View]) -> AsyncIterator[View]:
    for view in views:
        yield view


async def _show_first(
    views: AsyncIterator[View], matches: Callable[[View], bool], others: str, *, is_long: bool
) -> None:
    """Print one table of matching views. If `is_long`, stop at a full table or `MAX_SCANNED`."""
    page: list[View] = []
    read = matching = 0
    async for view in views:
        read += 1
        if matches(view):
            page += [view] if len(page) < ROWS_MAX else []
            matching += 1
        if is_long and (matching > ROWS_MAX or read == READ_MOST):
            break
    matching -= len(page)
    _show(page, "" if not matching else f"{others} ones" if is_long else f"{matching} {others}")
    if is_long and read == READ_MOST:
        results().print(f"Only the newest {READ_MOST} were searched; --json searches all.")


def tell_unreachable(snapshot: Picture) -> None:
    """Print a line on stderr for each participant whose branches could not be read."""
    for name, reason in sorted(snapshot.unreachable.items()):
        tell(f"participant {name} cannot be reached, so its branches are not shown: {reason}")


def _show(views: list[View], others: str) -> None:
    console = results()
    if not views:
        console.print("There is no transaction to show.")
        return
    table = Table(box=box.SIMPLE, pad_edge=False, collapse_padding=True)
    for heading in ("transaction, owner", "age", "state, phase"):
        table.add_column(heading, no_wrap=True)
    table.add_column("branches", overflow="fold")
    for view in views:
        table.add_row(
            Group(view.transaction, shown_owner(view)),
            shown_age(view.age_seconds),
            Group(view.state, view.phase),
            Group(*_shown_branches(view)),
            end_section=True,
        )
    console.print(table)
    if others:
        console.print(f"... and {others}; --json shows them all")
    if any(view.state is State.NEEDS_PERSON for view in views):
        console.print(
            "Needs attention: `syncpoint show ID` shows the reason and the command to run."
        )


def _shown_branches(view: View) -> list[str]:
    lines = [f"{branch.participant} {branch.state}" for branch in view.branches]
    return [*lines, f"{view.ended} of {len(lines)} ended"] if lines else ["none known"]
