"""`syncpoint sagas list`: sagas that are running, compensating or parked."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table

from syncpoint.saga.core.model import SagaState

from ...admin.sagas import FINAL_STATES, PARKED, SagaView, iter_saga_views
from ...admin.snapshot import format_age
from ...coordinator import Coordinator
from ...errors import ConfigurationError
from ...lra.journal import is_lra
from ..output import MAX_ROWS, print_json_list, stdout_console
from .saga_journals import open_journals
from .saga_show import format_progress


def parse_state(text: str | None) -> str | None:
    """Parse `--state`; raise `ConfigurationError` listing the valid states."""
    states = {member.lower().replace("_", "-"): str(member) for member in SagaState} | {
        PARKED: PARKED
    }
    if text is None:
        return None
    if state := states.get(text.lower().replace("_", "-")):
        return state
    raise ConfigurationError(f"--state {text}: use one of {', '.join(states)}")


def run(coordinator: Coordinator, *, everything: bool, state: str | None, as_json: bool) -> int:
    """Print the sagas and return the exit code, which is always 0."""
    ended_too = everything or state in FINAL_STATES
    asyncio.run(_list_sagas(coordinator, ended_too, state, as_json))
    return 0


async def _list_sagas(
    coordinator: Coordinator, ended_too: bool, state: str | None, as_json: bool
) -> None:
    async with open_journals(coordinator) as sagas:
        all_views = iter_saga_views(sagas, include_ended=ended_too)
        matching = (view async for view in all_views if state is None or view.is_in(state))
        if as_json:
            await print_json_list("sagas", (msgspec.to_builtins(view) async for view in matching))
            return
        views = await _take(matching, MAX_ROWS + 1)
    print_sagas(views, stdout_console())


async def _take(all_views: AsyncIterator[SagaView], limit: int | None) -> list[SagaView]:
    """Return the first `limit` views, or all if it is None, reading journals lazily."""
    views: list[SagaView] = []
    async for view in all_views:
        views.append(view)
        if len(views) == limit:
            break
    return views


async def list_unfinished_lras(coordinator: Coordinator, limit: int | None) -> list[SagaView]:
    """Return up to `limit` unfinished long running actions, or all if it is None."""
    async with open_journals(coordinator) as sagas:
        all_views = iter_saga_views(
            sagas, include_ended=False, predicate=lambda run: is_lra(run.start)
        )
        return await _take(all_views, limit)


def print_sagas(views: list[SagaView], console: Console) -> None:
    if not views:
        console.print("There is no saga to show.")
        return
    table = Table(box=box.SIMPLE, pad_edge=False, collapse_padding=True)
    table.add_column("saga, function", overflow="fold")
    table.add_column("age", no_wrap=True)
    table.add_column("state, owner", overflow="fold")
    table.add_column("activity", overflow="fold")
    for view in views[:MAX_ROWS]:
        table.add_row(
            Group(view.saga, view.function),
            format_age(view.age_seconds),
            Group(f"{view.state}, parked" if view.parked else view.state, *_describe_owner(view)),
            Group(*_describe_activity(view)),
            end_section=True,
        )
    console.print(table)
    if len(views) > MAX_ROWS:
        console.print("... and younger ones; --json shows them all")
    if any(view.parked for view in views):
        console.print("A parked saga needs attention: `syncpoint sagas show ID` shows what to run.")


def _describe_activity(view: SagaView) -> list[str]:
    waits = [f"waiting for a process of {view.waits_for}"] if view.waits_for else []
    progress = [] if view.progress is None else [format_progress(view.progress)]
    return [view.parked] if view.parked else waits + (view.doing or [view.cause]) + progress


def _describe_owner(view: SagaView) -> list[str]:
    if view.state in FINAL_STATES and not view.parked:
        return []
    return [f"owner {'alive' if view.owner_alive else 'dead'}" if view.owner else "no owner yet"]
