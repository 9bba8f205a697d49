"""Follow the descendants that a saga waits for, so that its caller learns when one is parked."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId

from ...core.model import ChildLinked, SagaState
from ...core.state import SagaJournalState
from ...journal.relatives import is_child
from ...journal.store import catch_up, get_service_name, is_remote_child

if TYPE_CHECKING:
    from ..driver import SagaDriver


def may_await_parked_child(state: SagaJournalState, drivers: Mapping[RunId, SagaDriver]) -> bool:
    """Return False if the sagas in memory show that no descendant needs to be read."""
    for link in _list_awaited_links(state):
        if (driver := drivers.get(link.run)) is None:
            return True
        child = driver.machine.journal_state
        is_stuck = child.parked_steps or child.state is SagaState.FAILED_TO_COMPENSATE
        if is_stuck or may_await_parked_child(child, drivers):
            return True
    return False


def _list_awaited_links(state: SagaJournalState) -> list[ChildLinked]:
    """Return the links of the running steps, unless their children are being cancelled."""
    if state.cause is not None or state.cancel_request is not None:
        return []
    return [
        link
        for step, links in state.children.attached.items()
        if step in state.open and not state.open[step].is_abandoned
        for link in links.values()
        if not is_remote_child(link.saga)
    ]


class AwaitedChildren:
    """The journals of one saga and its awaited descendants, of which only new entries are read.

    Another service's sagas are left out. Their callers wait, as they do while it is down.
    """

    def __init__(self, saga: str) -> None:
        self._saga = saga
        self._known: dict[str, tuple[SagaRun, SagaJournalState]] = {}

    async def read(self, journal: Journal) -> list[tuple[SagaRun, SagaJournalState]]:
        """Return the descendants that have not ended. Raises `LogUnavailable`."""
        expected = {
            run.start.run: state.entries for run, state in self._known.values() if not state.done
        }
        grown = set(await journal.runs_with_entry(expected) if expected else ())
        for run, state in self._known.values():
            if run.start.run in grown:
                await catch_up(journal, run, state)

        root = await self._find(journal, self._saga)
        sagas = [] if root is None else [root]
        linked = {self._saga}
        for parent, parent_state in sagas:  # grows by their children
            for link in _list_awaited_links(parent_state):
                linked.add(link.saga)
                if (found := await self._find(journal, link.saga)) is None:
                    continue
                run, state = found
                is_local = get_service_name(run) == get_service_name(parent)
                if state.done is None and is_local and is_child(run, parent.start.run, link):
                    sagas.append(found)
        self._known = {saga: known for saga, known in self._known.items() if saga in linked}
        return sagas[1:]

    async def _find(self, journal: Journal, saga: str) -> tuple[SagaRun, SagaJournalState] | None:
        if saga not in self._known and (run := await journal.find_saga(saga)) is not None:
            state = SagaJournalState()
            await catch_up(journal, run, state)
            self._known[saga] = run, state
        return self._known.get(saga)
