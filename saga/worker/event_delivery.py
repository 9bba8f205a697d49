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
from typing import TYPE_CHECKING

import msgspec

from syncpoint.coordinator.errors import (
    CoordinatorClosed,
    LogUnavailable,
    PayloadCodecError,
    TransactionError,
)
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, TransactionId

from ..core import interventions
from ..core.model import EventSent, SagaFinished, SagaState
from ..journal import codec, envelopes, store
from ..log_records import log_saga

if TYPE_CHECKING:
    from .engine import SagaEngine

DELIVERY_WAIT = 5.0
"""Seconds for which a committed transaction waits for its delivery."""


class Recipient(msgspec.Struct, array_like=True, frozen=True):
    """A saga and its events from one transaction, in order. A later run of its id gets none."""

    saga: str
    run: RunId
    events: tuple[EventSent, ...] = ()


class HeldDeliveries:
    """This process's deliveries whose senders have stopped waiting for a slow second phase.

    Each is made when its rows are visible. From then on, this process's later events follow it.
    """

    def __init__(self, host: SagaEngine) -> None:
        self._host = host
        self._held: dict[TransactionId, tuple[RunId, set[RunId]]] = {}
        """The run and the recipients of each delivery, oldest first."""
        self._visible: set[TransactionId] = set()
        self._lock = asyncio.Lock()

    def add(self, transaction: TransactionId, run: RunId, recipients: Collection[RunId]) -> None:
        """Make a delivery in the background, once its transaction's rows are visible."""
        engine = self._host.transactions

        async def deliver_later() -> None:
            with suppress(CoordinatorClosed):
                await engine.visibility.wait([transaction])
                self._visible.add(transaction)
                await self._deliver_visible()

        self._held[transaction] = run, set(recipients)
        engine.run_until_closed(deliver_later())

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
                await try_delivery(self._host, run, lambda: True)
                del self._held[transaction]
                self._visible.remove(transaction)


async def try_delivery(engine: SagaEngine, run: RunId, is_visible: Callable[[], bool]) -> bool:
    """Attempt a delivery for up to `DELIVERY_WAIT`, and return whether it was made."""
    with suppress(TimeoutError, TransactionError, ValueError):  # scans retry, and report it
        async with asyncio.timeout(DELIVERY_WAIT):
            while True:
                engine.tasks.raise_if_stopped()
                # A delegated commit starts the run only when its outcome is recorded.
                with suppress(LogUnavailable):
                    if await deliver(engine, run, is_visible=is_visible()):
                        return True
                await asyncio.sleep(store.RETRY_INTERVAL)
    return False


async def deliver(engine: SagaEngine, run: RunId, *, is_visible: bool = False) -> bool:
    """Append a delivery's events to their sagas, and end it.

    Return False if it does not exist, or if its transaction's rows are not visible yet. A caller
    that has seen all branches commit passes `is_visible`, which saves a read.

    Raises:
        LogUnavailable: The log did not respond. Repeating the delivery is safe.
        ValueError: A record is damaged, too new, or encoded by another payload codec.
    """
    # Another service may lack this process's codec, so its plain events must stay plain.
    plain = envelopes.without_payload_codec(engine.journal)
    try:
        return await _deliver_through(plain, engine, run, is_visible=is_visible)
    except PayloadCodecError:
        return await _deliver_through(engine.journal, engine, run, is_visible=is_visible)


async def _deliver_through(
    journal: Journal, engine: SagaEngine, run: RunId, *, is_visible: bool
) -> bool:
    found = await journal.find_saga(run)
    if found is None or found.ended_ms is not None:
        return found is not None
    body = codec.decode_start(found.start.body, run=run)
    if body.after and not is_visible and await engine.transactions.visibility.wait([body.after], 0):
        return False
    for recipient in msgspec.msgpack.decode(body.arguments, type=list[Recipient]):
        await _append(journal, engine, recipient)
    # Ended last, so that a scan repeats a delivery that a crash has interrupted.
    done = (SagaFinished(SagaState.COMPLETED),)
    await store.append_events(journal, run, found.entries, done, engine.clock.now_ms)
    return True


async def _append(journal: Journal, engine: SagaEngine, recipient: Recipient) -> None:
    """Write a saga's new events in one entry, and report those that it can no longer take."""
    counts = engine.transactions.stats.sagas.committed_events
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
            journal, recipient.run, state.entries, events, engine.clock.now_ms
        ):
            counts["delivered"] += len(events)
            await engine.on_appended(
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
