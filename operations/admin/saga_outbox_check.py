"""The findings of `syncpoint check` about the saga outbox of each database."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.saga_outbox_inspection import WaitingSagaRow
from syncpoint.coordinator.time_format import format_age, pluralize
from syncpoint.saga.worker.extension import list_runtimes

from .saga_outbox import MAX_ROWS, READ_TIMEOUT, advise, list_inspectors, read_waiting

_SUBJECT = "saga outbox"
_NO_TABLE = Finding(
    _SUBJECT,
    Level.OK,  # nothing shows whether the code needs it, and such a call raises
    "there is no table, which only `using(connection)` and `connection=` need",
    "run `syncpoint schema --apply` before you use them",
)


async def check_saga_outboxes(coordinator: Coordinator) -> dict[str, list[Finding]]:
    """Return the findings by participant. One that is down has none: its own check reports that."""
    contents = await read_waiting(coordinator)
    findings: dict[str, list[Finding]] = {}
    if list_runtimes(coordinator):
        findings = {name: [_NO_TABLE] for name in contents.without_table}
    for name, missing in contents.missing_privileges.items():
        rows = [row for row in contents.rows if row.database == name]
        found = [*_check_rows(rows, coordinator.settings.overdue_after)]
        if missing:
            found.append(_report_privileges(missing))
        elif name in contents.problems:
            message = f"its rows cannot be counted: {contents.problems[name]}"
            found.append(Finding(_SUBJECT, Level.NOTE, message))
        else:
            found += await _check_other_clusters(coordinator, name)
        findings[name] = found or [Finding(_SUBJECT, Level.OK, "no row is held or overdue")]
    return findings


async def _check_other_clusters(coordinator: Coordinator, database: str) -> list[Finding]:
    """Report the rows that a renamed cluster has left, which no other view shows."""
    outbox = list_inspectors(coordinator)[database]
    try:
        async with asyncio.timeout(READ_TIMEOUT):
            overdue_after = coordinator.settings.overdue_after
            other = await outbox.find_other_cluster(coordinator.cluster, overdue_after)
    except TransactionError, TimeoutError:
        return [Finding(_SUBJECT, Level.NOTE, "the rows of other clusters cannot be read")]
    if other is None:
        return []
    message = f"rows of the cluster {other!r} are overdue, and only its workers move them"
    fix = (
        f"if {coordinator.cluster!r} is its new name, set the column `cluster` of those rows in "
        "syncpoint_saga_outbox to that"
    )
    return [Finding(_SUBJECT, Level.NOTE, message, fix)]


def _report_privileges(missing: Sequence[str]) -> Finding:
    """Only note them, since a role that just enqueues, or just works, does not need all four."""
    message = (
        f"the role lacks {', '.join(missing)} on syncpoint_saga_outbox; enqueueing needs INSERT, "
        "and a worker needs SELECT, UPDATE and DELETE"
    )
    return Finding(
        _SUBJECT, Level.NOTE, message, "run the grants that `syncpoint schema --role ROLE` prints"
    )


def _check_rows(rows: Sequence[WaitingSagaRow], overdue_after: float) -> Iterator[Finding]:
    waiting = [row for row in rows if not row.problem]
    at_ms = now_ms()
    if overdue := [row for row in waiting if at_ms - row.due_ms > overdue_after * 1000]:
        age = format_age((at_ms - min(row.due_ms for row in overdue)) / 1000)
        message = f"no worker has moved {_count(overdue)}; the oldest has been due for {age}"
        yield Finding(_SUBJECT, Level.NOTE, message, advise(overdue))
    if held := [row for row in rows if row.problem]:
        message = f"workers could not move {_count(held)}; saga {held[0].saga}: {held[0].problem}"
        yield Finding(
            _SUBJECT,
            Level.NOTE,
            message,
            "fix the cause, or delete a saga's held rows with `syncpoint sagas discard`",
        )


def _count(rows: Sequence[WaitingSagaRow]) -> str:
    return ("at least " if len(rows) >= MAX_ROWS else "") + pluralize(len(rows), "row")
