"""Publish outbox rows to Kafka exactly once when their database cannot prepare transactions.

A round normally deletes rows from the outbox table and sends their records in one two-phase commit.
Without PREPARE TRANSACTION, a crash between the two could lose or repeat records. `BatchPublisher`
therefore stores an idempotency key for each batch first, and sends the batch under that key.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    AlreadyDecided,
    ConfigurationError,
    TransactionError,
)
from syncpoint.coordinator.transaction.transaction import as_running

from ..outbox.outbox import TABLE, Outbox, OutboxRow
from .intents import CLEANUP_TIMEOUT, DIRECT_LOG, IntentTable, RelayBatch, describe_manual_fix

RETENTION_FRACTION = 0.9
"""The part of `key_retention` in which a batch's key certainly exists, allowing for clock skew."""
_CANCELLED = b"cancelled"

SendRows = Callable[[Sequence[OutboxRow]], Awaitable[None]]


class BatchPublisher:
    """Publishes the batches of an outbox whose database cannot prepare, each exactly once.

    The relay cannot delete rows and send their records atomically there, so it takes three steps,
    each of which any relay may repeat:

    1. An *intent* row in the outbox table names the rows of the next batch and an idempotency key.
    2. A transaction under that key sends the records, or cancels the batch. The key commits once.
    3. The intent is deleted, together with the rows if they were sent.

    A participant has at most one intent, which keeps the batches in order.

    Each round leaves its key in the log for `key_retention`. If an intent belongs to another log,
    or is older than 90% of `key_retention`, the outcome of its batch is unknown. The relay then
    stops publishing, and its error names the rows to check and the statement that removes the
    intent. A relay that is stopped removes its intent first.

    A batch can be published twice after a crash if its relay has a shorter `key_retention` than
    the next relay.
    """

    def __init__(self, coordinator: Coordinator, outbox: Outbox) -> None:
        self._coordinator = coordinator
        self._outbox = outbox
        self._intents = IntentTable(coordinator, outbox)
        self._unfinished: RelayBatch | None = None

    async def find(self, connection: Any) -> RelayBatch | None:
        """Return the unfinished batch, even of a direct round. The caller holds the relay lock."""
        batch = await self._intents.find(connection)
        self._unfinished = None if batch is None or batch.log == DIRECT_LOG else batch
        return batch

    async def create(self, connection: Any, rows: Sequence[OutboxRow]) -> RelayBatch:
        """Write the intent of a new batch. The caller holds the relay lock, and must commit."""
        key = f"{TABLE}:{secrets.token_hex(16)}"
        log = self._coordinator._require_engine().identity.id
        batch = RelayBatch(key, log, asyncio.get_running_loop().time(), rows)
        await self._intents.insert(connection, batch)
        self._unfinished = batch
        return batch

    async def confirm(self, batch: RelayBatch) -> bool:
        """Make the batch that `find` returned safe to publish. Return False if it is gone."""
        exists = await self._intents.confirm(batch.key)
        if not exists:
            self.forget()
        return exists

    async def publish(self, batch: RelayBatch, send: SendRows) -> bool:
        """Finish a batch. Return True if this call sent it, and False if another had decided it.

        After an error the batch is cancelled if possible, so that the next one can differ.
        """
        try:
            return await self._decide(batch, send)
        except Exception:
            with suppress(TransactionError):  # the next round finds the intent
                await self._decide(batch, None)
            raise

    def forget(self) -> None:
        """Leave the batch that `find` returned to another relay, also if this one is cancelled."""
        self._unfinished = None

    async def abandon(self) -> None:
        """Cancel the current batch unless it was sent, and remove its intent if possible.

        An intent that outlives the batch's key blocks the outbox until an operator removes it.
        """
        if self._unfinished is not None:
            with suppress(Exception):  # the next relay finds the intent
                async with asyncio.timeout(CLEANUP_TIMEOUT):
                    await self._decide(self._unfinished, None)

    async def _decide(self, batch: RelayBatch, send: SendRows | None) -> bool:
        """Send the batch, or cancel it if `send` is None, unless its key has committed."""
        try:
            async with self._coordinator.transaction(
                key=batch.key, propagation="requires_new"
            ) as transaction:
                as_running(transaction).mark_internal()
                self._require_known_outcome(batch)
                if send is None:
                    as_running(transaction).contents.attach(_CANCELLED)
                else:
                    await send(batch.rows)
        except AlreadyDecided as decided:
            await self._remove(batch, is_sent=decided.attachment != _CANCELLED)
            return False
        await self._remove(batch, is_sent=send is not None)
        return True

    def _require_known_outcome(self, batch: RelayBatch) -> None:
        """Raise unless the absence of the batch's key proves that it was not sent."""
        engine = self._coordinator._require_engine()
        age = engine.loop.time() - batch.created_at
        if batch.log != engine.identity.id:
            cause = "was begun by a relay with another decision log"
        elif age > engine.settings.key_retention * RETENTION_FRACTION:
            cause = "was left unfinished for nearly key_retention or longer"
        else:
            return
        fix = describe_manual_fix(batch.key, [row.id for row in batch.rows])
        raise ConfigurationError(
            f"{self._outbox.name}: a batch of {TABLE} {cause}, so it is unknown whether it was "
            f"published. Fix: run a relay with log {batch.log}, if that is another; otherwise {fix}"
        )

    async def _remove(self, batch: RelayBatch, *, is_sent: bool) -> None:
        await self._intents.delete(batch.key, [row.id for row in batch.rows] if is_sent else [])
        self._unfinished = None
