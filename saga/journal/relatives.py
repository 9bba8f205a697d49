"""Look up the parent and the children of a saga in the log."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Container, Sequence

import msgspec

from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import now_ms

from ..core.model import ChildLinked, ParentLink
from ..core.timeline import read_timeline
from .monitor import classify_activity
from .retention import get_purged_outcome, read_start_record
from .store import find_run, get_service_name, note_enqueued, read_entries

CONCURRENT_READS = 20
UNKNOWN_STATE = "UNKNOWN"
_GENERATED_ID = re.compile(r"[-0-9a-f]{16}/.+/(step|compensation)\b")
"""Matches the idempotency key of a step, from which the ids of its children are derived."""


class Relative(msgspec.Struct, frozen=True):
    """The parent or a child of a saga, as shown to operators.

    Attributes:
        saga: Its saga id.
        function: The name of its saga function.
        state: Its state, or UNKNOWN if the log no longer has it or it cannot be read.
        step: The parent's step that started the child.
        detached: True if the child continues when the parent is compensated.
        has_journal: False once its journal has been deleted.
        activity: Queued, running, sleeping, compensating or parked. Empty if ended or unknown.
        service: The name of its service, if that has one.
        run: Its run id, or empty if the log no longer has it.
    """

    saga: str
    function: str
    state: str
    step: str
    detached: bool
    has_journal: bool
    activity: str = ""
    service: str = ""
    run: str = ""


def get_parent_link(run: SagaRun) -> ParentLink | None:
    """Return the parent named in a start record; None if there is none or it is unreadable."""
    try:
        return read_start_record(run.start).parent
    except ValueError:
        return None


def is_generated(saga: str, run: str = "") -> bool:
    """Return whether a saga id is its run id or derives from an idempotency key."""
    return saga == run or _GENERATED_ID.search(saga) is not None


def is_child(run: SagaRun, parent_run: RunId, link: ChildLinked) -> bool:
    """Return whether the linked step started this run, rather than found it under the id."""
    parent = get_parent_link(run)
    if parent is not None:
        return (parent.run, parent.step) == (parent_run, link.step)
    # An old start record or tombstone names no parent, but an idempotency key identifies it.
    return run.start.run == link.run or f"{parent_run}/{link.step}/" in link.saga


async def find_parent(journal: Journal, run: SagaRun, alive: Container[str]) -> Relative | None:
    """Return the saga whose step started this one, if any. Raises `LogUnavailable`."""
    parent = get_parent_link(run)
    if parent is None:
        return None
    parent_run = await find_run(journal, parent.saga)
    if parent_run is None or parent_run.start.run != parent.run:
        return Relative(parent.saga, "", UNKNOWN_STATE, parent.step, parent.detached, False)
    return await _describe(journal, parent_run, parent.step, alive, detached=parent.detached)


async def find_children(
    journal: Journal, parent_run: RunId, links: Sequence[ChildLinked], alive: Container[str]
) -> list[Relative]:
    """Return the linked children that did start, in order. Raises `LogUnavailable`."""

    async def find_child(link: ChildLinked) -> Relative | None:
        run = await find_run(journal, link.saga)
        if run is None or not is_child(run, parent_run, link):
            return None
        return await _describe(journal, run, link.step, alive, detached=link.detached)

    children: list[Relative] = []
    for first in range(0, len(links), CONCURRENT_READS):
        batch = await asyncio.gather(*map(find_child, links[first : first + CONCURRENT_READS]))
        children += filter(None, batch)
    return children


async def _describe(
    journal: Journal, run: SagaRun, step: str, alive: Container[str], *, detached: bool
) -> Relative:
    activity = ""
    try:
        if run.is_forgotten:
            state = str(get_purged_outcome(run).state)
        else:
            entries = await read_entries(journal, run.start.run)
            timeline = note_enqueued(read_timeline(entries), run)
            state = str(timeline.state)
            activity = classify_activity(run, timeline, now_ms(), alive)
    except LogUnavailable:
        raise
    except ValueError, TransactionError:
        state = UNKNOWN_STATE
    start = run.start
    return Relative(
        start.saga,
        start.definition,
        state,
        step,
        detached,
        not run.is_forgotten,
        activity,
        get_service_name(run),
        start.run,
    )
