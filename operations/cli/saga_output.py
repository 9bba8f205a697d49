"""Print one saga or a list, for `syncpoint sagas`, `syncpoint show` and `syncpoint list`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from typing import Any

import msgspec
from rich import box
from rich.console import Console, Group
from rich.table import Table
from rich.tree import Tree

from syncpoint._console import (
    MAX_ROWS,
    ExitCode,
    notify,
    print_json,
    print_json_list,
    print_line,
    print_table,
    stdout_console,
)
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.saga_outbox_inspection import WaitingSagaRow
from syncpoint.coordinator.time_format import format_age, format_clock
from syncpoint.saga.core.deadline import DEADLINE
from syncpoint.saga.core.marks import join_names
from syncpoint.saga.core.model import CHILD_STEP_PREFIX, SagaState
from syncpoint.saga.core.status import QUEUED, SLEEPING
from syncpoint.saga.core.timeline import DeliveryState, FailureGroup, StepLine, Work, WorkState
from syncpoint.saga.journal.listing import ALL_LRAS, FINAL_STATES, PARKED, SagaSelection
from syncpoint.saga.journal.relatives import CONCURRENT_READS, Relative
from syncpoint.saga.journal.text_search import SearchCoverage

from ..admin.interventions import SagaChoice
from ..admin.saga_labels import apply_labels, label_step
from ..admin.saga_outbox import OutboxContents, advise, describe_row, find_waiting, read_waiting
from ..admin.saga_summary import (
    find_last_failure,
    iter_operations,
    list_held_events,
    name_operation,
)
from ..admin.saga_values import format_arguments, format_inline
from ..admin.sagas import (
    SagaDetail,
    SagaReader,
    SagaView,
    describe_saga,
    explain_views,
    iter_selected_sagas,
)
from ..lra.journal import extract_lra_id
from .loader import open_journals

# `syncpoint sagas show ID`: a saga's timeline and the commands available for it.


MAX_VALUE_LENGTH = 200
MAX_STEPS = 100
"""A longer saga is shown by its first and last steps, and the latest that failed or still run."""


def show_saga(coordinator: Coordinator, saga: str, *, as_json: bool) -> int:
    """Print the saga and return the exit code. Raise `TransactionError` for a damaged journal."""
    waiting = asyncio.run(find_waiting(coordinator, [saga]))
    if print_if_exists(coordinator, saga, waiting.rows, as_json=as_json):
        return ExitCode.OK
    report_not_found(saga, waiting.describe_gaps(), as_json=as_json)
    return ExitCode.NOT_FOUND


def print_if_exists(
    coordinator: Coordinator, saga: str, rows: Sequence[WaitingSagaRow] = (), *, as_json: bool
) -> bool:
    """Print the saga or LRA with this id. If there is none, print nothing and return False."""
    detail = asyncio.run(_load_saga(coordinator, extract_lra_id(saga)))
    if detail is None and not rows:
        return False
    if as_json:
        document = _to_json(detail) if detail else {"saga": saga, "run": ""}
        print_json({**document, "outbox_rows": msgspec.to_builtins(rows)})
        return True
    if detail is None:
        print_line(f"{'saga':13} {saga}")
        print_line(f"{'state':13} not in the log")
    else:
        _print_saga(detail, stdout_console())
    if rows:
        for row in rows:
            print_line(f"{'saga outbox':13} {describe_row(row)}")
        print_line(f"{'next':13} {advise(rows)}")
        print_line(f"{'command':13} {_format_command(saga, SagaChoice('discard'))}")
    return True


def report_not_found(saga: str, gaps: Sequence[str] = (), *, as_json: bool) -> None:
    """Report that the saga does not exist, with the possible reasons."""
    reason = "it was never started, or has finished and was purged"
    if gaps:
        reason += ", or waits in a saga outbox that cannot be read"
    for gap in gaps:
        notify(gap)
    if as_json:
        print_json({"saga": saga, "why": reason, "exit_code": ExitCode.NOT_FOUND})
    listing = format_command("sagas", "list", "--all")
    notify(f"no saga {saga}: {reason}; `{listing}` shows the ids")


async def _load_saga(coordinator: Coordinator, saga: str) -> SagaDetail | None:
    async with open_journals(coordinator) as sagas:
        return await describe_saga(sagas, saga)


def _list_commands(detail: SagaDetail) -> list[str]:
    """Return the commands that an operator can run for this saga."""
    return [_format_command(detail.run.start.saga, choice) for choice in detail.choices]


def _list_blocker_commands(detail: SagaDetail) -> list[str]:
    """Return the commands that help the saga's blocker, or else the one that shows it."""
    if detail.blocker is None:
        return []
    saga = detail.blocker.saga
    commands = [_format_command(saga, choice) for choice in detail.blocker_choices]
    return commands or [format_command("sagas", "show", saga)]


def _format_command(saga: str, choice: SagaChoice) -> str:
    step = [choice.step] if choice.step else []
    result = ["--result", "JSON"] if (choice.verb, choice.operation) == ("succeed", "step") else []
    return format_command("sagas", choice.verb, saga, *step, *result, "--reason", "TEXT")


def _describe_time_in_state(detail: SagaDetail) -> str:
    """Return the state with the time spent in it, if that is known, or an ended saga's duration."""
    timeline = detail.line
    state = f"{timeline.state}, parked" if timeline.parked else str(timeline.state)
    if timeline.ended_ms:
        return f"{state} after {format_age((timeline.ended_ms - detail.began_ms) / 1000)}"
    since_ms = timeline.state_ms
    if timeline.parked and timeline.state is not SagaState.FAILED_TO_COMPENSATE:
        since_ms = timeline.parked_ms
    elif timeline.state is SagaState.RUNNING:
        since_ms = detail.began_ms
    if since_ms is not None:
        state += f" for {format_age((now_ms() - since_ms) / 1000)}"
    return f"{state}, now {detail.activity}" if detail.activity in (QUEUED, SLEEPING) else state


def _print_saga(detail: SagaDetail, console: Console) -> None:
    timeline = detail.line
    started_ms = detail.began_ms
    summary = detail.explain()
    blocker = detail.blocker
    labels = detail.labels | (blocker.unescaped if blocker else {})
    cause = timeline.cause
    if blocker and blocker.is_named_in(cause):
        cause = blocker.describe()
    no_owner = "none while it waits" if timeline.unloaded or timeline.owners else "none yet"
    is_waiting = (
        timeline.awaits
        or timeline.until_ms
        or timeline.encoded
        or timeline.awaited_children
        or any(work.awaited_limit for _, work in iter_operations(timeline))
    )
    fields = {
        "saga": detail.run.start.saga,
        "label": detail.label,
        "function": detail.run.start.definition,
        "run": detail.run.start.run,
        "state": _describe_time_in_state(detail),
        "status": summary.status,
        "next": summary.next,
        "started": format_clock(started_ms),
        "arguments": format_arguments(timeline.arguments, 5 * MAX_VALUE_LENGTH),
        "owner": f"{timeline.owner or no_owner}{_format_liveness(detail)}",
        "service": detail.service.display_name if detail.service else "",
        "parent": _describe_relative(detail.parent, labels) if detail.parent else "",
        "locks": ", ".join(detail.locks),
        "waiting for": _describe_missing_service(detail),
        "now": apply_labels(", ".join(timeline.doing()), labels) if is_waiting else "",
        "progress": "" if timeline.progress is None else format_progress(timeline.progress),
        "parked": one_line(apply_labels(timeline.parked, labels)),
        "undo reason": one_line(apply_labels(cause, labels)),
        "result": _truncate(timeline.result) if timeline.result is not None else "",
    }
    for name, value in fields.items():
        if value:
            console.print(f"{name:13} {value}", soft_wrap=True)
    for child in detail.children:
        console.print(f"{'child':13} {_describe_relative(child, labels)}", soft_wrap=True)
    if detail.omitted_children:
        console.print(f"{'child':13} ... and {detail.omitted_children} earlier ones")
    for command in _list_blocker_commands(detail):
        console.print(f"{'child command':13} {command}", soft_wrap=True)
    _print_inputs(detail, console)
    for command in _list_commands(detail):
        console.print(f"{'command':13} {command}", soft_wrap=True)
    console.print(_build_tree(detail, labels))
    if failed := find_last_failure(timeline):
        _print_traceback(
            console, apply_labels(name_operation(*failed), labels), failed[1].traceback
        )
    _print_traceback(console, "the saga function", timeline.traceback)
    if blocker is not None:
        _print_traceback(console, blocker.place, blocker.traceback or blocker.error)


def _build_tree(detail: SagaDetail, labels: Mapping[str, str]) -> Tree:
    tree = Tree(detail.run.start.definition)
    steps = detail.line.steps
    shown = set(range(len(steps)))
    if len(steps) > MAX_STEPS:
        works = [step.compensation or step for step in steps]
        failed = [index for index, work in enumerate(works) if work.failures]
        running = [index for index, work in enumerate(works) if work.ended_ms is None]
        part = MAX_STEPS // 4
        shown = {*range(part), *failed[-part:], *running[-part:]}
        shown.update(range(len(steps) - part, len(steps)))
    previous = -1
    for index in sorted(shown):
        if omitted := index - previous - 1:
            tree.add(f"... {omitted} more steps; --json shows them all")
        _add_step(tree, steps[index], detail.began_ms, labels)
        previous = index
    return tree


def _print_traceback(console: Console, subject: str, traceback: str) -> None:
    if traceback:
        console.print(f"Last failure of {subject}:", soft_wrap=True)
        for line in traceback.split("\n"):  # indented, so that it cannot pass for other output
            console.print(f"  {line}", soft_wrap=True)


def _describe_relative(relative: Relative, labels: Mapping[str, str]) -> str:
    activity = relative.activity if relative.activity in (QUEUED, SLEEPING, PARKED) else ""
    label = labels.get(relative.saga)
    step = apply_labels(relative.step, labels).removeprefix(CHILD_STEP_PREFIX)
    details = [relative.function, relative.state, activity, f"step {step}"]
    if label:
        details.append(f"run {relative.run}")
    if relative.detached:
        details.append("detached")
    return f"{label or relative.saga} ({', '.join(filter(None, details))})"


def _print_inputs(detail: SagaDetail, console: Console) -> None:
    """Print the operators' interventions and the events sent to the saga."""
    timeline = detail.line
    started_ms = detail.began_ms
    for intervention in timeline.said:
        at = _format_offset(intervention.at_ms, started_ms)
        label = "timed out" if intervention.by == DEADLINE else "operator"
        text = f"{label:13} {intervention.what}, by {intervention.by} {at}: {intervention.reason}"
        console.print(text, soft_wrap=True)
    for event in timeline.events:
        by = f", by {event.by}" if event.by else ""
        description = (
            f"{event.name} {_truncate(event.value)}{by} {_format_offset(event.at_ms, started_ms)}"
        )
        state = "not yet received" if event.state == DeliveryState.WAITING else event.state
        reason = f": {one_line(event.error)}" if event.error else ""
        console.print(f"{'event':13} {description}: {state}{reason}", soft_wrap=True)


def _describe_missing_service(detail: SagaDetail) -> str:
    """Return a hint if the saga is waiting for a process of its service."""
    if not detail.waits_for or detail.service is None or detail.missing_steps:
        return ""
    return (
        "a process of its service: start one. If one is running, read its warnings. If the "
        "service was renamed or moved, use "
        f"Sagas(coordinator, formerly=[{detail.service.short_name!r}])"
    )


def _add_step(tree: Tree, step: StepLine, started_ms: int, labels: Mapping[str, str]) -> None:
    call = f"{label_step(step.name)}({format_arguments(step.arguments, MAX_VALUE_LENGTH)})"
    branch = tree.add(f"{call}  {_format_timing(step, started_ms)}{', pivot' * step.pivot}")
    _add_failures(branch, step, labels)
    if step.state == WorkState.SUCCEEDED:
        branch.add(f"returned {_truncate(step.result)}")
    elif step.error:
        branch.add(one_line(apply_labels(step.error, labels)))
    if step.compensation is not None:
        compensation_node = branch.add(
            f"compensation  {_format_timing(step.compensation, started_ms)}"
        )
        _add_failures(compensation_node, step.compensation, labels)


def _add_failures(tree: Tree, operation: Work, labels: Mapping[str, str]) -> None:
    for group in operation.failure_groups:
        tree.add(f"{_describe_attempts(group)}: {one_line(apply_labels(group.error, labels))}")


def _describe_attempts(group: FailureGroup) -> str:
    last = format_clock(group.last_ms, now_ms())
    if group.count == 1:
        return f"attempt {group.last_attempt} failed at {last}"
    first = format_clock(group.first_ms, now_ms())
    return f"failed {group.count} times, first at {first}, last at {last}"


def _format_timing(operation: Work, started_ms: int) -> str:
    duration = (
        ""
        if operation.ended_ms is None
        else f" in {(operation.ended_ms - operation.began_ms) / 1000:.3f} s"
    )
    return f"{operation.state}{duration}, started {_format_offset(operation.began_ms, started_ms)}"


def _format_offset(at_ms: int, started_ms: int) -> str:
    return f"at {max(at_ms - started_ms, 0) / 1000:.3f} s"


def _format_liveness(detail: SagaDetail) -> str:
    if not detail.line.owner or detail.line.ended_ms is not None:
        return ""
    return " alive" if detail.owner_alive else " dead"


def format_progress(progress: Any) -> str:
    """Format a saga's published progress: strings verbatim, other values as JSON."""
    return _truncate(progress, quoted=not isinstance(progress, str))


def _truncate(value: Any, *, quoted: bool = True) -> str:
    text = format_inline(value, MAX_VALUE_LENGTH) if quoted else str(value)
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[: MAX_VALUE_LENGTH - 1]}…"


def _to_json(detail: SagaDetail) -> dict[str, object]:
    document: dict[str, object] = msgspec.to_builtins(detail.line)
    start = detail.run.start
    return {
        "saga": start.saga,
        "run": start.run,
        "function": start.definition,
        "began_ms": detail.began_ms,
        "owner_alive": detail.owner_alive,
        "service": detail.service.display_name if detail.service else "",
        "waits_for": detail.waits_for,
        "missing_steps": detail.missing_steps,
        "parent": msgspec.to_builtins(detail.parent),
        "children": msgspec.to_builtins(detail.children),
        "omitted_children": detail.omitted_children,
        "summary": msgspec.to_builtins(detail.summarize()),
        "locks": detail.locks,
        "activity": detail.activity,
        "commands": _list_commands(detail),
        "label": detail.label,
        "labels": detail.labels,
        "held_events": list_held_events(detail.line),
        "explanation": msgspec.to_builtins(detail.explain()),
        "blocker": msgspec.to_builtins(detail.blocker),
        "blocker_commands": _list_blocker_commands(detail),
        **document,
    }


# `syncpoint sagas list`: sagas that are running, compensating or parked.


def print_saga_list(
    coordinator: Coordinator, selection: SagaSelection, limit: int | None, *, as_json: bool
) -> int:
    """Print up to `limit` sagas and return the exit code, which is always 0."""
    if as_json:
        asyncio.run(_print_json(coordinator, selection, limit))
        return ExitCode.OK
    limit = limit or MAX_ROWS
    views = asyncio.run(_read_views(coordinator, selection, limit + 1))
    print_sagas(views, stdout_console(), limit, newest_first=selection.newest_first)
    is_filtered = selection != SagaSelection(newest_first=selection.newest_first)
    has_state = selection.include_ended or selection.state or selection.activity
    if not views and is_filtered and not has_state:
        stdout_console().print("Only unfinished sagas were searched: add --all for the others.")
    _report_waiting(asyncio.run(read_waiting(coordinator, MAX_ROWS, due_only=False)))
    return ExitCode.OK


def _report_waiting(waiting: OutboxContents) -> None:
    """Name the sagas that a list of the log cannot show, whatever its filter."""
    for database in sorted({row.database for row in waiting.rows}):
        sagas = dict.fromkeys(row.saga for row in waiting.rows if row.database == database)
        names = join_names(list(sagas)) + (", and possibly others" if waiting.capped else "")
        print_line(f"Starts or events wait in the saga outbox of {database} for: {names}.")
    for gap in waiting.describe_gaps():
        notify(gap)


async def _print_json(
    coordinator: Coordinator, selection: SagaSelection, limit: int | None
) -> None:
    async with open_journals(coordinator) as sagas:
        views = _iter_views(sagas, selection, limit)
        await print_json_list("sagas", (msgspec.to_builtins(view) async for view in views))


async def _read_views(
    coordinator: Coordinator, selection: SagaSelection, limit: int | None
) -> list[SagaView]:
    async with open_journals(coordinator) as sagas:
        return [view async for view in _iter_views(sagas, selection, limit)]


async def _iter_views(
    sagas: SagaReader, selection: SagaSelection, limit: int | None
) -> AsyncIterator[SagaView]:
    """Yield the first `limit` views, or all if it is None, reading journals lazily."""
    count = 0
    batch: list[SagaView] = []
    coverage = SearchCoverage()
    async with aclosing(iter_selected_sagas(sagas, selection, coverage)) as selected:
        async for _, view in selected:
            batch.append(view)
            count += 1
            if count == limit:
                break
            if len(batch) == CONCURRENT_READS:
                for explained in await explain_views(sagas, batch):
                    yield explained
                batch.clear()
    for explained in await explain_views(sagas, batch):
        yield explained
    for gap in coverage.describe_gaps():
        notify(gap)


async def list_unfinished_lras(coordinator: Coordinator, limit: int | None) -> list[SagaView]:
    """Return up to `limit` unfinished long running actions, or all if it is None."""
    return await _read_views(coordinator, SagaSelection(function=ALL_LRAS), limit)


def print_sagas(
    views: list[SagaView], console: Console, limit: int = MAX_ROWS, *, newest_first: bool = False
) -> None:
    if not views:
        console.print("There is no saga to show.")
        return
    table = Table(
        "saga, function",
        "age",
        "state, owner",
        "activity",
        box=box.SIMPLE,
        pad_edge=False,
        collapse_padding=True,
    )
    for view in views[:limit]:
        table.add_row(
            Group(view.saga, view.label or view.function),
            format_age(view.age_seconds),
            Group(_describe_state(view), *_describe_owner(view)),
            Group(*_describe_activity(view)),
            end_section=True,
        )
    print_table(console, table, wrap_last=True)
    undone = Counter((view.function, view.undone_by) for view in views[:limit])
    for (function, cause), count in undone.most_common():
        if cause is not None and cause.step:
            console.print(
                f"{cause.error} in step {cause.step} of {function} undid {count} of these sagas."
            )
    if len(views) > limit:
        console.print(
            f"... and {'older' if newest_first else 'younger'} ones; --json shows them all"
        )
        console.print(f"Next page: --after {views[limit - 1].run}", soft_wrap=True)
    if any(view.parked for view in views):
        command = format_command("sagas", "show", "ID")
        console.print(
            f"A parked saga needs attention: `{command}` shows what to run.", soft_wrap=True
        )


def _describe_state(view: SagaView) -> str:
    if view.terminated:
        return "terminated"
    if view.parked:
        return f"{view.state}, parked"
    if view.failing:
        return f"{view.state}, keeps failing"
    if view.activity in (QUEUED, SLEEPING):
        return f"{view.state}, {view.activity}"
    return view.state


def _describe_activity(view: SagaView) -> list[str]:
    waits = [f"waiting for a process of {view.waits_for}"] if view.waits_for else []
    progress = [] if view.progress is None else [format_progress(view.progress)]
    messages = view.parked, view.cause, view.error
    parked, cause, error = (one_line(apply_labels(text, view.labels)) for text in messages)
    doing = [*(view.describe_work() or [cause]), *filter(None, [error[:200]])]
    return [parked] if parked else waits + doing + progress


def _describe_owner(view: SagaView) -> list[str]:
    if view.state in FINAL_STATES and not view.parked:
        return []
    if view.unloaded or view.queued_ms:
        return ["unloaded" if view.unloaded else "enqueued"]
    if not view.owner:
        return ["no owner yet"]
    return ["owner alive" if view.owner_alive else "owner dead"]
