"""The sources of the values that the daemon shows, and whether each is current.

Every page and API response lists the sources that are not, so a value is never taken for current
just because the daemon still has it. `live.js` does the same for the daemon itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from enum import StrEnum
from typing import Any

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import format_age

from ...admin.consumer_watch import NOT_READ
from ...admin.due import get_outbox
from .poller import ClusterPoller, PollResult

DECISION_LOG = "decision log"
MAX_POLL_AGE_SECONDS = 30.0
FAILED_SOURCE_SECONDS = 1.0
"""How long a request still waits for a source that is known to fail, in case it is back."""
_DAEMON_STATES = {f"it is {state}": f"the daemon is {state}" for state in ("starting", "stopping")}


class SourceKind(StrEnum):
    """What a source is. `dead_letters` includes the positions of consumer groups."""

    LOG = "log"
    PARTICIPANT = "participant"
    OUTBOX = "outbox"
    SAGA_OUTBOX = "saga_outbox"
    DEAD_LETTERS = "dead_letters"


class Source(msgspec.Struct, frozen=True):
    """The decision log, a participant, or a table of Syncpoint in a participant's database.

    `problem` is why its values are not current, or empty. `read_ms` is when the daemon last read
    it, or null if it never has. `cause` names another source whose failure explains the problem.
    `is_late` means that nothing has failed, but a read is taking long.
    """

    name: str
    kind: SourceKind
    problem: str
    read_ms: int | None
    cause: str = ""
    is_late: bool = False


def list_sources(
    coordinator: Coordinator, poller: ClusterPoller, unready_reason: str
) -> list[Source]:
    """Return the state of all sources, the log first, without any I/O."""
    poll = poller.latest
    problem = _DAEMON_STATES.get(unready_reason, unready_reason)
    problem = problem or poll.problem or _describe_late_poll(poll)
    has_failed = poll.has_failed or unready_reason not in ("", *_DAEMON_STATES)
    is_late = bool(problem) and not has_failed
    log = Source(DECISION_LOG, SourceKind.LOG, problem, poll.at_ms or None, is_late=is_late)
    unreachable = {} if poll.snapshot is None else poll.snapshot.unreachable
    sources = [log]
    for name in sorted(participant.name for participant in coordinator.participants):
        read_ms = poller.read_ms.get((SourceKind.PARTICIPANT, name))
        source = Source(name, SourceKind.PARTICIPANT, unreachable.get(name, ""), read_ms)
        sources.append(_blame(source, DECISION_LOG) if log.problem else source)  # one poll has both
    for database, table in _list_tables(coordinator, poller):
        if table.problem and log.problem:
            table = _blame(table, DECISION_LOG)
        elif database in unreachable:
            table = _blame(table, database)
        sources.append(table)
    return sources


def _blame(source: Source, cause: str) -> Source:
    return msgspec.structs.replace(source, problem=f"{cause} cannot be read", cause=cause)


def _describe_late_poll(poll: PollResult) -> str:
    """Report a poll that hangs: it has not failed, but the previous result is out of date."""
    seconds = (now_ms() - poll.at_ms) / 1000
    is_late = seconds > MAX_POLL_AGE_SECONDS
    return f"the last poll completed {format_age(seconds)} ago" if is_late else ""


def _list_tables(coordinator: Coordinator, poller: ClusterPoller) -> Iterator[tuple[str, Source]]:
    """Yield each table with the name of its database."""
    problems = {(work.kind, work.name): work.problem for work in poller.due if work.monitored}

    def describe(kind: SourceKind, name: str, problem: str) -> Source:
        label = f"{kind.replace('_', ' ')} of {name}"
        read_ms = poller.read_ms.get((kind, name))
        return Source(label, kind, problem, read_ms, is_late=problem == NOT_READ)

    for participant in coordinator.participants:
        name = participant.name
        if outbox := get_outbox(participant):
            database = outbox.database_name
            yield database, describe(SourceKind.OUTBOX, name, problems.get(("outbox", name), ""))
            problem = poller.consumers.explain_unknown(name)
            yield database, describe(SourceKind.DEAD_LETTERS, name, problem)
        problem = problems.get(("saga_outbox", name), "")
        if problem or (SourceKind.SAGA_OUTBOX, name) in poller.read_ms:
            yield name, describe(SourceKind.SAGA_OUTBOX, name, problem)


def find_cause(sources: Sequence[Source], *kinds: SourceKind) -> Source | None:
    """Return the source that is to blame if one of these kinds fails."""
    names = {each.cause or each.name for each in sources if each.problem and each.kind in kinds}
    return next((each for each in sources if each.name in names and not each.is_late), None)


async def wait_unless_failed(
    task: asyncio.Future[Any], find_failed: Callable[[], Source | None]
) -> Source | None:
    """Wait for a read, however long. If its source fails meanwhile, return that instead."""
    while True:
        await asyncio.wait([task], timeout=FAILED_SOURCE_SECONDS)
        if task.done():
            return None
        if failed := find_failed():
            return failed
