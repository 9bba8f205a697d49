"""Deliver the events that a committed transaction has sent to sagas.

A transaction's events are stored in one *delivery*: a run that its commit starts like a saga, and
whose start record holds the events. After the commit, the sender appends them to their sagas and
ends the run. If the sender dies first, a scan does that. Every event has a key by which a journal
recognizes it, so any number of processes may repeat a delivery, even concurrently.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import (
    CoordinatorClosed,
    LogUnavailable,
    TransactionError,
)
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, TransactionId

from ..core import interventions
from ..core.model import EventSent, SagaFinished, SagaState
from ..journal import codec, envelopes, store
from ..log_records import log_saga
from .clock import WorkerClock
from .discovery.takeovers import SagaTakeovers
from .tasks import WorkerTasks

DELIVERY_WAIT = 5.0
"""Seconds for which a committed transaction waits for its delivery."""


class Recipient(msgspec.Struct, array_like=True, frozen=True):
    """A saga and its events from one transaction, in order. A later run of its id gets none."""

    saga: str
    run: RunId
    events: tuple[EventSent, ...] = ()


@dataclass(eq=False, repr=False)
class EventDeliveries:
    """Makes deliveries for one engine.

    A delivery is *held* if its sender has stopped waiting for a slow second phase. It is made when
    its rows are visible. From then on, this process's later events follow it.
    """

    _engine: TransactionEngine
    _journal: Journal
    _clock: WorkerClock
    _tasks: WorkerTasks
    _takeovers: SagaTakeovers

    def __post_init__(self) -> None:
        self._held: dict[TransactionId, tuple[RunId, set[RunId]]] = {}
        """The run and the recipients of each held delivery, oldest first."""
        self._visible: set[TransactionId] = set()
        self._lock = asyncio.Lock()

    def hold(self, transaction: TransactionId, run: RunId, recipients: Collection[RunId]) -> None:
        """Make a delivery in the background, once its transaction's rows are visible."""

        async def deliver_later() -> None:
            with suppress(CoordinatorClosed):
                await self._engine.visibility.wait([transaction])
                self._visible.add(transaction)
                await self._deliver_visible()

        self._held[transaction] = run, set(recipients)
        self._engine.run_until_closed(deliver_later())

    async def deliver_before(self, recipients: Collection[RunId]) -> None:
        """Make the deliveries that are due, before these sagas get later events."""
        due = (self._held[transaction] for transaction in self._visible)
        if any(sagas.intersection(recipients) for _, sagas in due):
            with suppress(TimeoutError):
                async with asyncio.timeout(DELIVERY_WAIT):
                    await self._deliver_visible()

    async def _deliver_visible(self) -> None:
        async with self._lock:
            while self._visible:
                transaction = next(each for each in self._held if each in self._visible)
                run, _ = self._held[transaction]
                await self.try_delivery(run, lambda: True)
                del self._held[transaction]
                self._visible.remove(transaction)

    async def try_delivery(self, run: RunId, is_visible: Callable[[], bool]) -> bool:
        """Attempt a delivery for up to `DELIVERY_WAIT`, and return whether it was made."""
        with suppress(TimeoutError, TransactionError, ValueError):  # scans retry, and report it
            async with asyncio.timeout(DELIVERY_WAIT):
                while True:
                    self._tasks.raise_if_stopped()
                    # A delegated commit starts the run only when its outcome is recorded.
                    with suppress(LogUnavailable):
                        if await self.deliver(run, is_visible=is_visible()):
                            return True
                    await asyncio.sleep(store.RETRY_INTERVAL)
        return False

    async def deliver(self, run: RunId, *, is_visible: bool = False) -> bool:
        """Append a delivery's events to their sagas, and end it.

        Return False if it does not exist, or if its transaction's rows are not visible yet. A
        caller that has seen all branches commit passes `is_visible`, which saves a read.

        Raises:
            LogUnavailable: The log did not respond. Repeating the delivery is safe.
            ValueError: A record is damaged, too new, or encoded by another payload codec.
        """
        deliver = partial(self._deliver_through, run=run, is_visible=is_visible)
        return await envelopes.write_plain_if_possible(self._journal, deliver)

    async def _deliver_through(self, journal: Journal, run: RunId, *, is_visible: bool) -> bool:
        found = await journal.find_saga(run)
        if found is None or found.ended_ms is not None:
            return found is not None
        body = codec.decode_start(found.start.body, run=run)
        if body.after and not is_visible and await self._engine.visibility.wait([body.after], 0):
            return False
        for recipient in msgspec.msgpack.decode(body.arguments, type=list[Recipient]):
            await self.append(journal, recipient)
        # Ended last, so that a scan repeats a delivery that a crash has interrupted.
        done = (SagaFinished(SagaState.COMPLETED),)
        await store.append_events(journal, run, found.entries, done, self._clock.now_ms)
        return True

    async def append(self, journal: Journal, recipient: Recipient) -> None:
        """Write a saga's new events in one entry, and report those that it can no longer take."""
        counts = self._engine.stats.sagas.committed_events
        dropped: Sequence[tuple[EventSent, str]]
        while True:
            run = await journal.find_saga(recipient.saga)
            if run is None or run.start.run != recipient.run:
                dropped = [(sent, "has ended and was purged") for sent in recipient.events]
                break
            state = await store.read_state(journal, run)
            events, dropped = interventions.deliver(state, recipient.events)
            if not events:
                break
            if await store.append_events(
                journal, recipient.run, state.entries, events, self._clock.now_ms
            ):
                counts["delivered"] += len(events)
                await self._takeovers.on_appended(
                    recipient.saga, recipient.run, may_be_unloaded=bool(run.due_ms)
                )
                break
        for sent, why in dropped:
            counts["dropped"] += 1
            message = "event {event_name} of a committed transaction is dropped: the saga {why}"
            log_saga(
                logging.WARNING,
                "event-dropped",
                recipient.saga,
                recipient.run,
                message,
                event_name=sent.name,
                why=why,
            )
