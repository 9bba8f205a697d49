"""Send events to sagas, immediately or with the commit of a transaction.

A transaction's events are stored in one *delivery*: a run that its commit starts like a saga, and
whose start record holds the events. After the commit, the sender appends them to their sagas and
ends the run. If the sender dies first, a scan does that. Every event has a key by which a journal
recognizes it, so any number of processes may repeat a delivery, even concurrently.

To earlier releases, a delivery is a saga whose function they do not have.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import msgspec

from syncpoint.coordinator.errors import (
    ConfigurationError,
    CoordinatorClosed,
    LogUnavailable,
    NoSuchSaga,
    PayloadCodecError,
    TransactionError,
)
from syncpoint.coordinator.log.journal import MAX_ENTRY_BYTES, Journal, SagaRun
from syncpoint.coordinator.model import Outcome, RunId, SagaStart, TransactionId
from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.transaction.context import active_transaction, note_write
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..core import interventions
from ..core.model import EventSent, SagaFinished, SagaState
from ..core.state import SagaJournalState
from ..django_connections import ensure_outside_atomic
from ..journal import codec, envelopes, store
from ..log_records import log_saga
from .steps.step_context import check_can_send

if TYPE_CHECKING:
    from .engine import SagaEngine
    from .runtime import SagaRuntime

DELIVERY_WAIT = 5.0
"""Seconds for which a committed transaction waits for its delivery."""
MAX_DELIVERY_BYTES = MAX_ENTRY_BYTES - 4096
"""Leaves room for the framing of the entry in which a saga receives the events."""


class Recipient(msgspec.Struct, array_like=True, frozen=True):
    """A saga and its events from one transaction, in order. A later run of its id gets none."""

    saga: str
    run: RunId
    events: tuple[EventSent, ...] = ()


_Outbox = tuple[RunId, dict[RunId, Recipient]]
_outboxes = WeakKeyDictionary[RunningTransaction, _Outbox]()


async def send(
    runtime: SagaRuntime,
    saga_id: str,
    event: str,
    value: object,
    key: str | None,
    *,
    exact: bool = False,
) -> None:
    """Implement `Sagas.send`. `exact` means that `saga_id` is already the id in the log."""
    check_can_send(event, key)
    await ensure_outside_atomic(f"event {event}")
    note_write()
    sent = store.create_event(event, value, key, runtime.registry.services.name)
    engine = runtime.engine()
    service = "" if exact else runtime.registry.services.name
    if (transaction := active_transaction()) is not None:
        await _send_on_commit(engine, transaction, saga_id, service, sent)
        return
    run = await store.resolve_saga_id(engine.journal, saga_id, service)
    await engine.held_deliveries.deliver_before([run.start.run])
    timeout = engine.transactions.settings.timeout
    await store.send_event(engine.journal, run.start.saga, sent, timeout, engine.clock.now_ms)
    await engine.on_appended(run.start.saga, run.start.run, may_be_unloaded=bool(run.due_ms))


async def _send_on_commit(
    engine: SagaEngine, transaction: RunningTransaction, saga_id: str, service: str, sent: EventSent
) -> None:
    """Validate an event against its saga's present state, and add it to the transaction."""
    if isinstance(transaction, CalleeTransaction):
        raise ConfigurationError(
            f"event {sent.name} was sent inside a transaction of a calling service, whose commit "
            "cannot carry it: send it in the service that began the transaction"
        )
    if not transaction.belongs_to(engine.transactions):
        raise ConfigurationError(
            f"event {sent.name} was sent inside a transaction of another coordinator, whose commit "
            "cannot carry it: send it outside"
        )
    start, state = await _find_recipient(engine.journal, transaction, saga_id, service)
    run, recipients = _outboxes.get(transaction) or (
        engine.clock.dated(RunId(engine.transactions.ids.generate())),
        {},
    )
    earlier = recipients[start.run].events if start.run in recipients else ()
    # The journal lacks this transaction's earlier events, which this one may duplicate.
    for event in earlier:
        state.apply(event, durable=False)
    result = interventions.send(state, sent)
    store.raise_if_rejected(start.saga, sent, result)
    if not isinstance(result.event, EventSent):
        return  # a duplicate
    recipient = Recipient(start.saga, start.run, (*earlier, result.event))
    recipients = {**recipients, start.run: recipient}
    data = msgspec.msgpack.encode([*recipients.values()])
    _check_size(sent, data)
    body = codec.encode_start(codec.SagaStartRecord(data, ""), run=run)
    delivery = SagaStart(run, run, codec.DELIVERY_FUNCTION, body)
    delivery = envelopes.encode_start(engine.transactions.payloads, delivery)
    _check_size(sent, delivery.body)  # a payload codec may have enlarged it
    transaction.contents.replace_start(delivery)
    transaction.savepoints.note_work(f"the event {sent.name}")
    transaction.contents.name_in_starts(envelopes.name_commit)
    if transaction not in _outboxes:
        _deliver_after_commit(engine, transaction, run)
    _outboxes[transaction] = run, recipients


def _check_size(sent: EventSent, data: bytes) -> None:
    if len(data) > MAX_DELIVERY_BYTES:
        raise TransactionError(
            f"event {sent.name} makes this transaction's events too large for the log, with "
            f"{len(data)} bytes: send ids instead of the data"
        )


async def _find_recipient(
    journal: Journal, transaction: RunningTransaction, saga_id: str, service: str
) -> tuple[SagaStart, SagaJournalState]:
    """Find a saga in the log, or among those that the transaction starts. Raises `NoSuchSaga`."""
    starts = transaction.contents.sagas
    if start := starts.get(f"{saga_id}@{service}") or starts.get(saga_id):
        return start, SagaJournalState()
    try:
        run = await store.resolve_saga_id(journal, saga_id, service)
    except NoSuchSaga:
        plain_id, _, owner = saga_id.rpartition("@")
        if (start := starts.get(plain_id)) and store.get_service_name(SagaRun(start)) == owner:
            return start, SagaJournalState()
        raise
    if run.is_forgotten:
        raise store.purged_saga_error(run.start.saga)
    return run.start, await store.read_state(journal, run)


def _deliver_after_commit(engine: SagaEngine, transaction: RunningTransaction, run: RunId) -> None:
    """Make the caller wait for the delivery, so that the events that it sends next come later."""
    loop = transaction.loop
    is_blocking = transaction.blocking

    async def deliver_soon() -> None:
        _, recipients = _outboxes[transaction]
        is_late = not transaction.has_ended
        await engine.held_deliveries.deliver_before(recipients)
        if not await _try_delivery(engine, run, lambda: transaction.has_ended) and is_late:
            engine.held_deliveries.add(transaction.id_in_logs, run, recipients)

    def wait(outcome: Outcome) -> Awaitable[None] | None:
        if outcome is not Outcome.COMMITTED:
            return None  # if it is unknown, scans find the delivery after a commit
        # A saga that the delivery loads must not inherit the sender's step.
        done = Context().run(asyncio.run_coroutine_threadsafe, deliver_soon(), loop)
        if not is_blocking:
            return asyncio.shield(asyncio.wrap_future(done))
        if running_loop() is not loop:
            with suppress(TimeoutError):  # the loop has stopped
                done.result(3 * DELIVERY_WAIT)
        return None

    transaction.after_end(wait)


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
                await _try_delivery(self._host, run, lambda: True)
                del self._held[transaction]
                self._visible.remove(transaction)


async def _try_delivery(engine: SagaEngine, run: RunId, is_visible: Callable[[], bool]) -> bool:
    """Attempt a delivery for up to `DELIVERY_WAIT`, and return whether it was made."""
    with suppress(TimeoutError, TransactionError, ValueError):  # scans retry, and report it
        async with asyncio.timeout(DELIVERY_WAIT):
            while True:
                engine.raise_if_stopped()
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
