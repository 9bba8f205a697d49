"""`syncpoint drain`: run recovery rounds until nothing is prepared or unfinished anywhere.

Draining is complete when every participant has responded and `syncpoint list` would be empty.
Services must stop starting transactions first; those in flight are awaited. Sagas and LRAs count
too if the log is in a participant's database, where a dump could lose them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

import msgspec

from syncpoint.coordinator.commands.output import messages, print_json, progress_bar, results
from syncpoint.coordinator.commands.telling import said_once, tell
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.operating.log_contents import LogContents, read_log_contents
from syncpoint.coordinator.operating.looking import look
from syncpoint.coordinator.operating.picture import Picture, State, View

EXIT_DRAINED = 0
EXIT_LEFT = 3

PAUSE_SECONDS = 0.2
REOPEN_SECONDS = 1.0
SAGA_PAUSE_SECONDS = 1.0
LINES_MAX = 20

Progress = Callable[[int], None]


class _Left(msgspec.Struct):
    """Result of the latest poll. `snapshot` is None if the log failed with `log_error`."""

    picture: Picture | None = None
    log_error: str = ""
    contents: LogContents = msgspec.field(default_factory=LogContents)
    keep_log: bool = False

    @property
    def waits_for_sagas(self) -> bool:
        contents = self.contents
        return contents.in_participant and contents.has_unfinished_work and not self.keep_log

    @property
    def nothing(self) -> bool:
        snapshot = self.picture
        return snapshot is not None and not (
            snapshot.views or snapshot.unreachable or self.waits_for_sagas
        )


def run(coordinator: Coordinator, *, timeout: float, as_json: bool, keep_log: bool = False) -> int:
    """Drain for at most `timeout` seconds, report what remains and return the exit code."""
    bar = progress_bar(messages())
    peak = 0
    with bar:
        task = bar.add_task("draining", total=None)

        def progress(remaining: int) -> None:
            nonlocal peak
            peak = max(peak, remaining)
            bar.update(task, completed=peak - remaining, total=peak)

        with said_once():
            status = asyncio.run(_drain(coordinator, timeout, progress, keep_log))
    code = EXIT_DRAINED if status.nothing else EXIT_LEFT
    if as_json:
        print_json(_as_plain(status, code))
    elif status.picture is not None:
        for line in _summarize(status):
            results().print(line, soft_wrap=True)
    for line in _what_is_left(status):
        tell(line)
    return code


async def _drain(
    coordinator: Coordinator, timeout: float, progress: Progress, keep_log: bool
) -> _Left:
    deadline = time.monotonic() + timeout
    status = _Left(keep_log=keep_log)
    while True:
        try:
            await _drain_open(coordinator, status, deadline, progress)
            status.log_error = ""
        except LogUnavailable as error:
            status.picture, status.log_error = None, str(error)
        remaining = deadline - time.monotonic()
        if status.nothing or remaining <= 0:
            return status
        # Each attempt reopens the coordinator, to reconnect to participants that were down.
        await asyncio.sleep(min(REOPEN_SECONDS, remaining))


async def _drain_open(
    coordinator: Coordinator, status: _Left, deadline: float, progress: Progress
) -> None:
    """Run rounds until draining is complete, `deadline` passes or a participant is unreachable.

    The coordinator stays open between rounds, because a sweeper resolves a live member's branch
    only if it has seen that branch before.
    """
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        while True:
            # A hanging database can stall a round; the remaining work must still be reported.
            seconds = max(deadline - time.monotonic(), coordinator.settings.scan_timeout)
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await coordinator.recover()
            status.picture = await look(coordinator)
            progress(len(status.picture.views))
            timed_out = time.monotonic() >= deadline
            if not status.picture.views or status.picture.unreachable or timed_out:
                status.contents = await read_log_contents(coordinator)
            if status.nothing or status.picture.unreachable or timed_out:
                return
            await asyncio.sleep(PAUSE_SECONDS if status.picture.views else SAGA_PAUSE_SECONDS)
    finally:
        await coordinator.close()


def _summarize(status: _Left) -> list[str]:
    """Describe the result, and the data that the log still holds."""
    contents, lines = status.contents, []
    if status.nothing and contents.has_unfinished_work:
        lines.append("Nothing is prepared anywhere, and no transaction is unfinished.")
    elif status.nothing:
        lines.append("Nothing is prepared anywhere, and nothing is unfinished.")
    counts = {
        "unfinished sagas": contents.unfinished_sagas,
        "unfinished LRAs": contents.unfinished_lras,
        "idempotency keys": contents.idempotency_keys,
        "used saga ids": contents.saga_ids,
        "held locks": contents.locks,
        "incidents": contents.incidents,
        "participants of other services": ", ".join(contents.other_participants),
        "running processes": contents.other_processes,
    }
    if held := ", ".join(f"{name} ({count})" for name, count in counts.items() if count):
        lines.append(f"The decision log still holds: {held}.")
    if contents.schema:
        lines.append(
            f"The log is in the PostgreSQL schema {contents.schema}. A dump cannot move it: to "
            "move its database, copy the log with `syncpoint log copy FROM TO`."
        )
    return lines


def _what_is_left(status: _Left) -> list[str]:
    """Return one line, with its fix, for each obstacle to draining."""
    if status.picture is None:
        return [f"{status.log_error}; once the log responds, run `syncpoint drain` again"]
    lines = [
        f"participant {name} cannot be reached: {reason}; bring it back, then run "
        "`syncpoint drain` "
        "again"
        for name, reason in sorted(status.picture.unreachable.items())
    ]
    views = status.picture.views
    lines += [_left_line(view) for view in views[:LINES_MAX]]
    if len(views) > LINES_MAX:
        lines.append(f"{len(views) - LINES_MAX} more remain; `syncpoint list` shows them")
    if status.waits_for_sagas:
        lines.append(
            "unfinished sagas or LRAs are in this database's decision log, and a dump would lose "
            "them; `syncpoint sagas list` shows them. Let them end, or add --keep-log if the log "
            "stays in place, is in a base backup, or moves by `syncpoint log copy`"
        )
    return lines


def _left_line(view: View) -> str:
    hint = f"`syncpoint show {view.transaction}` shows what to run"
    advice = {
        State.IN_FLIGHT: (
            "its service is running it: stop the service, or wait longer with --timeout"
        ),
        State.IN_DOUBT: f"recovery could not resolve it: {hint}, then drain again",
        State.NEEDS_PERSON: f"it needs attention: {hint}",
        State.FINISHED: "run it again",
    }[view.state]
    branches = ", ".join(f"{branch.participant} {branch.state}" for branch in view.branches)
    return f"transaction {view.transaction} remains, {view.phase} ({branches or 'empty'}): {advice}"


def _as_plain(status: _Left, code: int) -> dict[str, object]:
    snapshot = status.picture
    return {
        "drained": status.nothing,
        "left": [] if snapshot is None else [view.as_plain() for view in snapshot.views],
        "unreachable": {} if snapshot is None else snapshot.unreachable,
        "log_error": status.log_error,
        "log_contents": None if snapshot is None else msgspec.to_builtins(status.contents),
        "exit_code": code,
    }
