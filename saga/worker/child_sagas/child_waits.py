"""Wait for the end of a called child, without keeping its parent in memory.

A parent that only waits for children is *unloaded*: it leaves the worker's memory, and is recorded
in the log as waiting, without an owner. A child must wake it, even if the child ends at that very
moment. Each side writes before it reads, so that one sees the other: the parent sets its due time
and then checks its children, and a child ends and then wakes the parent. The child also wakes the
parent before it ends, in case its process dies between the two writes. A due time covers the
remaining crashes. It is hours away while a remote child waits in the log: no process is then
between those two writes, and the backlog of a service that is down must not be loaded over and
over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import INDEFINITELY, Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId, id_time_ms

from ...core.model import OperationKind, SagaFinished, StepId
from ...journal.retention import get_purged_outcome
from ...journal.store import is_called_child, is_remote_child, read_entries, wake_parent
from ..clock import WorkerClock
from ..tasks import WorkerTasks
from .end_wakeups import EndWakeups
from .entry_polls import EntryPolls

REREAD_INTERVAL = 60.0
"""Seconds after which a wait reads its child in any case, since a poll does not show a purge."""
MIN_RECHECK_SECONDS = 120.0
MAX_RECHECK_SECONDS = 6 * 3600.0


async def find_child_run(journal: Journal, saga: str) -> SagaRun | None:
    """Look up the journal before the purged ids, so that a concurrent purge cannot hide a saga."""
    return await journal.find_saga(saga) or await journal.forgotten_saga(saga)


async def read_end(journal: Journal, saga: str) -> tuple[SagaRun | None, SagaFinished | None]:
    """Return a saga's run, and its final event if it has ended."""
    while (run := await find_child_run(journal, saga)) is not None:
        if run.is_forgotten:
            return run, get_purged_outcome(run)
        if run.ended_ms is None:
            break
        if entries := await read_entries(journal, run.start.run, run.entries - 1):
            done = entries[-1].events[-1]
            assert isinstance(done, SagaFinished)
            return run, done
    return run, None


class _Wait(msgspec.Struct):
    """A call's wait for its child. `run` is the child as last read, and None while it is read."""

    changed: asyncio.Event
    run: SagaRun | None = None
    end: tuple[RunId, SagaFinished] | None = None
    """The child's run and final event, once that is durable, if the child ended in this process."""


@dataclass(eq=False, repr=False)
class ChildWaits:
    """The calls of one worker that wait for a child. They keep neither saga in memory.

    `_driven` has the runs in this process, and `_load` continues an unloaded saga here.
    """

    _transactions: TransactionEngine
    _journal: Journal
    _clock: WorkerClock
    _tasks: WorkerTasks
    _driven: Container[RunId]
    _load: Callable[[str], Awaitable[None]]

    def __post_init__(self) -> None:
        self._waits: dict[str, _Wait] = {}
        self._polls = EntryPolls(self._journal, self._clock, self._driven)
        self._ends = EndWakeups(self._transactions.wakeups, self._on_remote_end)

    async def wait(
        self, child: str, on_idle: Callable[[], None], local: SagaRun | None = None
    ) -> tuple[RunId, SagaFinished]:
        """Return the run and the final event of a child that has started, once it has ended.

        `on_idle` is called when only the wait remains. `local` is the child's run, if this process
        drives it now. Its end then needs no read.
        """
        wait = self._waits[child] = _Wait(asyncio.Event())
        try:
            if local is not None:
                wait.run = local
                on_idle()
                await self.wait_for_entry(local.start.run, local.entries, wait.changed)
            while wait.end is None:
                wait.run = None
                wait.changed.clear()  # before the read, so that an end during it is not missed
                try:
                    run, done = await read_end(self._journal, child)
                except LogUnavailable:  # scans report an outage
                    await asyncio.sleep(self._transactions.settings.sweep_interval)
                    continue
                if run is not None and done is not None:
                    return run.start.run, done
                if run is None:
                    await asyncio.sleep(REREAD_INTERVAL)
                elif not wait.changed.is_set():
                    wait.run = run
                    if is_remote_child(child):
                        self._ends.listen(run.start.definition)
                    on_idle()
                    await self.wait_for_entry(run.start.run, run.entries, wait.changed)
            return wait.end
        finally:
            if self._waits.get(child) is wait:
                del self._waits[child]

    async def wait_for_entry(
        self, run: RunId, number: int, changed: asyncio.Event | None = None
    ) -> None:
        """Return when a run may have entry `number`, or `changed` is set. Waits share one poll."""
        await self._polls.wait(run, number, changed or asyncio.Event(), REREAD_INTERVAL)

    def get_awaited(self, parent: RunId, step: StepId) -> SagaRun | None:
        """Return the child for which a step does nothing but wait, if any."""
        wait = self._waits.get(f"{parent}/{step}/{OperationKind.STEP}") if self._waits else None
        return None if wait is None or wait.changed.is_set() else wait.run

    def has_absent_parent(self, saga: str) -> bool:
        """Return whether a saga is a called child, for which no call in this process waits."""
        return is_called_child(saga) and saga not in self._waits

    def on_ended(self, start: SagaStart, done: SagaFinished) -> None:
        """Continue the saga that called a saga which has ended in this process, if there is one."""
        if (wait := self._waits.get(start.saga)) is not None:
            wait.end = start.run, done
            wait.changed.set()
        elif is_called_child(start.saga):
            if is_remote_child(start.saga):
                self._ends.announce(start)
            self._tasks.spawn(self._load_parent(start))

    def _on_remote_end(self, child: str) -> None:
        if (wait := self._waits.get(child)) is not None:
            wait.changed.set()

    async def _load_parent(self, child: SagaStart) -> None:
        with suppress(LogUnavailable):  # it was also woken before the child ended
            if parent := await wake_parent(self._journal, child, self._clock.now_ms):
                await self._load(parent)

    async def set_parent_due_time(
        self, parent: RunId, entries: int, due_ms: int, children: Sequence[SagaRun]
    ) -> None:
        """Store the due time of an unloaded saga, unless one of its `children` has ended."""
        due_ms = min(due_ms, await self._choose_recheck_ms(children))
        await self._journal.set_due_time(parent, entries, due_ms)
        # Checked after every write, which may have overwritten the wake-up by a child.
        while (earlier_ms := await self._choose_recheck_ms(children)) < due_ms:
            due_ms = earlier_ms
            await self._journal.set_due_time(parent, entries, due_ms)

    async def _choose_recheck_ms(self, children: Sequence[SagaRun]) -> int:
        """Return when to load a parent that no child wakes. If one has ended, that is now."""
        seconds = min(self._transactions.settings.saga_retention / 4, MAX_RECHECK_SECONDS)
        for child in children:
            run = await self._journal.find_saga(child.start.saga)
            if run is None or run.ended_ms is not None:
                # As in `wake_parent`, the queue is used for the parent of a remote child.
                return self._clock.now_ms() if is_remote_child(child.start.saga) else 0
            if not (run.due_ms and is_remote_child(run.start.saga)):
                # Each check adds entries to the journal, so the interval grows with the wait.
                age_ms = self._clock.now_ms() - id_time_ms(TransactionId(run.start.run))
                seconds = min(seconds, age_ms / 1000)
        delay_ms = int(1000 * max(seconds, MIN_RECHECK_SECONDS))
        return self._clock.now_ms() + delay_ms if children else INDEFINITELY
