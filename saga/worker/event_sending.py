"""Send events to sagas, immediately or with the commit of a transaction.

A transaction only stores its events. `event_delivery` appends them to their sagas afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, NoSuchSaga, TransactionError
from syncpoint.coordinator.log.journal import MAX_ENTRY_BYTES, SagaRun
from syncpoint.coordinator.model import Outcome, RunId, SagaStart
from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.transaction.context import active_transaction, note_write
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..core import interventions
from ..core.model import EventSent
from ..core.state import SagaJournalState
from ..django_connections import ensure_outside_atomic
from ..journal import codec, envelopes, store
from .event_delivery import DELIVERY_WAIT, Recipient
from .lookup import find_or_move_saga
from .steps.step_context import check_can_send

if TYPE_CHECKING:
    from .engine import SagaEngine
    from .runtime import SagaRuntime

MAX_DELIVERY_BYTES = MAX_ENTRY_BYTES - 4096
"""Leaves room for the framing of the entry in which a saga receives the events."""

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
    run = await find_or_move_saga(engine, saga_id, service)
    await engine.deliveries.deliver_before([run.start.run])
    timeout = engine.transactions.settings.timeout
    await store.send_event(engine.journal, run.start.saga, sent, timeout, engine.clock.now_ms)
    await engine.takeovers.on_appended(
        run.start.saga, run.start.run, may_be_unloaded=bool(run.due_ms)
    )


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
    start, state = await _find_recipient(engine, transaction, saga_id, service)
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
    engine: SagaEngine, transaction: RunningTransaction, saga_id: str, service: str
) -> tuple[SagaStart, SagaJournalState]:
    """Find a saga in the log, or among those that the transaction starts. Raises `NoSuchSaga`."""
    starts = transaction.contents.sagas
    if start := starts.get(f"{saga_id}@{service}") or starts.get(saga_id):
        return start, SagaJournalState()
    try:
        run = await find_or_move_saga(engine, saga_id, service)
    except NoSuchSaga:
        plain_id, _, owner = saga_id.rpartition("@")
        if (start := starts.get(plain_id)) and store.get_service_name(SagaRun(start)) == owner:
            return start, SagaJournalState()
        raise
    if run.is_forgotten:
        raise store.purged_saga_error(run.start.saga)
    return run.start, await store.read_state(engine.journal, run)


def _deliver_after_commit(engine: SagaEngine, transaction: RunningTransaction, run: RunId) -> None:
    """Make the caller wait for the delivery, so that the events that it sends next come later."""
    loop = transaction.loop
    is_blocking = transaction.blocking

    async def deliver_soon() -> None:
        _, recipients = _outboxes[transaction]
        is_late = not transaction.has_ended
        await engine.deliveries.deliver_before(recipients)
        if not await engine.deliveries.try_delivery(run, lambda: transaction.has_ended) and is_late:
            engine.deliveries.hold(transaction.id_in_logs, run, recipients)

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
