"""`syncpoint sagas list`: sagas that are running, compensating or parked."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table

from syncpoint.coordinator.commands.output import ROWS_MAX, print_json_list, results
from syncpoint.coordinator.commands.saga_journals import opened
from syncpoint.coordinator.commands.saga_show import shown_progress
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.lra.codec import is_action
from syncpoint.coordinator.operating.picture import shown_age
from syncpoint.coordinator.operating.sagas import (
    MAY_HAVE_ENDED,
    PARKED,
    SagaView,
    every_view,
)
from syncpoint.saga.model import State


def parse_state(text: str | None) -> str | None:
    """Parse `--state`; raise `ConfigurationError` listing the valid states."""
    states = {member.lower().replace("_", "-"): str(member) for member in State} | {PARKED: PARKED}
    if text is None:
        return None
    if state := states.get(text.lower().replace("_", "-")):
        return state
    raise ConfigurationError(f"--state {text}: use one of {', '.join(states)}")


def run(coordinator: Coordinator, *, everything: bool, state: str | None, as_json: bool) -> int:
    """Print the sagas and return the exit code, which is always 0."""
    ended_too = everything or state in MAY_HAVE_ENDED
    asyncio.run(_list(coordinator, ended_too, state, as_json))
    return 0


async def _list(
    coordinator: Coordinator, ended_too: bool, state: str | None, as_json: bool
) -> None:
    async with opened(coordinator) as sagas:
        all_views = every_view(sagas, ended_too=ended_too)
        matching = (view async for view in all_views if state is None or view.is_in(state))
        if as_json:
            await print_json_list("sagas", (msgspec.to_builtins(view) async for view in matching))
            return
        views = await _first(matching, ROWS_MAX + 1)
    show_sagas(views, results())


async def _first(all_views: AsyncIterator[SagaView], limit: int | None) -> list[SagaView]:
    """Return the first `limit` views, or all if it is None, reading journals lazily."""
    views: list[SagaView] = []
    async for view in all_views:
        views.append(view)
        if len(views) == limit:
            break
    return views


async def look_for_actions(coordinator: Coordinator, limit: int | None) -> list[SagaView]:
    """Return up to `limit` unfinished long running actions, or all if it is None."""
    async with opened(coordinator) as sagas:
        all_views = every_view(sagas, ended_too=False, which=lambda run: is_action(run.start))
        return await _first(all_views, limit)


def show_sagas(views: list[SagaView], console: Console) -> None:
    if not views:
        console.print("There is no saga to show.")
        return
    table = Table(box=box.SIMPLE, pad_edge=False, collapse_padding=True)
    table.add_column("saga, function", overflow="fold")
    table.add_column("age", no_wrap=True)
    table.add_column("state, owner", overflow="fold")
    table.add_column("activity", overflow="fold")
    for view in views[:ROWS_MAX]:
        table.add_row(
            Group(view.saga, view.function),
            shown_age(view.age_seconds),
            Group(f"{view.state}, parked" if view.parked else view.state, *_owner(view)),
            Group(*_doing(view)),
            end_section=True,
        )
    console.print(table)
    if len(views) > ROWS_MAX:
        console.print("... and younger ones; --json shows them all")
    if any(view.parked for view in views):
        console.print("A parked saga needs attention: `syncpoint sagas show ID` shows what to run.")


def _doing(view: SagaView) -> list[str]:
    waits = [f"waiting for a process of {view.waits_for}"] if view.waits_for else []
    progress = [] if view.progress is None else [shown_progress(view.progress)]
    return [view.parked] if view.parked else waits + (view.doing or [view.cause]) + progress


def _owner(view: SagaView) -> list[str]:
    if view.state in MAY_HAVE_ENDED and not view.parked:
        return []
    return [f"owner {'alive' if view.owner_alive else 'dead'}" if view.owner else "no owner yet"]
