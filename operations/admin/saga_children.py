"""Find the child sagas that an action leaves running, and those for which no parent waits.

An operator who settles a call manually must stop its child too. Otherwise a returning worker or a
later resume does the same work again.
"""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.saga.core import interventions
from syncpoint.saga.core.interventions import RemainingChild
from syncpoint.saga.core.marks import list_affected_children, waits_for_child
from syncpoint.saga.core.model import ChildLinked, JournalEvent, ParentLink
from syncpoint.saga.core.state import ChildKey, SagaJournalState
from syncpoint.saga.journal.relatives import (
    CONCURRENT_READS,
    get_parent_link,
    is_child,
    is_generated,
)
from syncpoint.saga.journal.store import get_service_name, read_state

from .saga_labels import MAX_LOOKUPS, label_function


async def find_remaining_children(
    journal: Journal, parent: RunId, state: SagaJournalState, event: JournalEvent
) -> tuple[RemainingChild, ...]:
    """Return the unfinished children that an action does not stop. Raises `LogUnavailable`."""

    async def inspect(link: ChildLinked, is_cancelled: bool) -> RemainingChild | None:
        run = await journal.find_saga(link.saga)
        if run is None or run.ended_ms is not None or not is_child(run, parent, link):
            return None
        try:
            child = await read_state(journal, run)
        except ValueError, ProtocolError:
            return _describe(run, "terminate")
        action = _choose_stop_action(child)
        if is_cancelled and (action != "terminate" or child.cause is not None):
            return None
        return _describe(run, action)

    links = list_affected_children(state, event)
    children: list[RemainingChild] = []
    for first in range(0, len(links), CONCURRENT_READS):
        batch = links[first : first + CONCURRENT_READS]
        children += filter(None, await asyncio.gather(*(inspect(*pair) for pair in batch)))
    return tuple(children)


def _choose_stop_action(child: SagaJournalState) -> str:
    """Prefer an action that also undoes the child's steps."""
    if child.cause is None:
        if not interventions.cancel(child, "", "").is_rejected:
            return "cancel"
        if not interventions.compensate(child, "", "").is_rejected:
            return "compensate"
    return "terminate"


def _describe(run: SagaRun, action: str) -> RemainingChild:
    start = run.start
    label = label_function(start.definition, get_service_name(run))
    return RemainingChild(
        saga=start.saga,
        label=label if is_generated(start.saga, start.run) else "",
        action=action,
        command=format_command("sagas", action, start.saga, "--reason", "TEXT"),
    )


class ParentWaits:
    """The children that parents wait for. A bulk action thus reads each parent's journal once."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._parents: dict[RunId, tuple[set[ChildKey] | None, ParentLink | None]] = {}

    async def is_unawaited(self, run: SagaRun) -> bool:
        """Return whether an ancestor no longer waits for a saga. Raises `LogUnavailable`."""
        saga = run.start.saga
        link = get_parent_link(run)
        for _ in range(MAX_LOOKUPS):
            if link is None:
                break
            if link.run not in self._parents:
                self._parents[link.run] = await self._read(link)
            awaited, above = self._parents[link.run]
            if awaited is not None and (link.step, saga) not in awaited:
                return True
            saga = link.saga
            link = above
        return False

    async def _read(self, link: ParentLink) -> tuple[set[ChildKey] | None, ParentLink | None]:
        """Return a parent's awaited children, or None if it is unreadable, and its own parent."""
        parent = await self._journal.find_saga(link.saga)
        if parent is None or parent.start.run != link.run or parent.ended_ms is not None:
            return set(), None
        try:
            state = await read_state(self._journal, parent)
        except ValueError, ProtocolError:
            return None, get_parent_link(parent)
        links = state.children.links
        return {key for key in links if waits_for_child(state, links[key])}, get_parent_link(parent)
