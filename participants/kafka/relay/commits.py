"""Choose how a round commits. The docstring of `participants.kafka` compares the three kinds."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.participant import OptionalPrepare

from ..outbox.outbox import DELETE_BY_ID, Outbox, OutboxRow, fetch_rows
from .batches import BatchPublisher, SendRows
from .direct import DirectPublisher
from .intents import DIRECT_LOG, RelayBatch
from .standby import Standby


class RoundCommitter:
    """Finds or begins a round, in the transaction that holds the relay lock."""

    def __init__(
        self, coordinator: Coordinator, outbox: Outbox, direct: DirectPublisher, standby: Standby
    ) -> None:
        self._coordinator = coordinator
        self._outbox = outbox
        self._batches = BatchPublisher(coordinator, outbox)
        self._direct = direct
        self._standby = standby

    @property
    def fills_log(self) -> bool:
        """True if each round leaves a key in a replicated log, whose space may be scarce."""
        log = self._coordinator._require_engine().log
        return self.is_keyed and log.location is not None and log.home is None

    @property
    def is_keyed(self) -> bool:
        """True if the database cannot prepare, so that each round leaves a key in the log."""
        database = self._outbox.database
        return isinstance(database, OptionalPrepare) and not database.can_prepare

    async def find_unfinished(self, connection: Any, send: SendRows) -> RelayRound | None:
        """Return the round that has an intent, whichever relay began it."""
        batch = await self._batches.find(connection)
        if batch is None:
            self._direct.note_no_intent()
            return None
        if batch.log == DIRECT_LOG:
            is_leased = self._direct.is_left_to_owner(batch)
            return RelayRound((), partial(self._finish_direct, batch), is_leased)
        finish = partial(self._resume_keyed, batch, send)
        return RelayRound(batch.rows, finish, leave=self._batches.forget)

    async def begin(self, connection: Any, rows: Sequence[OutboxRow], send: SendRows) -> RelayRound:
        """Begin a round for these rows. No other round may be unfinished."""
        if self.is_keyed:
            batch = await self._batches.create(connection, rows)
            return RelayRound(rows, partial(self._finish_keyed, batch, send))
        parameters = {"participant": self._outbox.name, "ids": [row.id for row in rows]}
        await fetch_rows(connection, DELETE_BY_ID, parameters)
        await send(rows)
        return RelayRound(rows, partial(self._finish_two_phase, rows))

    async def clean_up(self) -> None:
        """After a cancellation, remove an intent that could outlive its idempotency key."""
        await self._batches.abandon()

    async def _finish_two_phase(self, rows: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
        return rows  # they have committed with the lock's transaction

    async def _resume_keyed(self, batch: RelayBatch, send: SendRows) -> Sequence[OutboxRow] | None:
        if not await self._batches.confirm(batch):
            return None
        return await self._finish_keyed(batch, send)

    async def _finish_keyed(self, batch: RelayBatch, send: SendRows) -> Sequence[OutboxRow] | None:
        if not (await self._batches.publish(batch, send) and batch.rows):
            return None
        self._standby.take_over()
        return batch.rows

    async def _finish_direct(self, batch: RelayBatch) -> Sequence[OutboxRow] | None:
        if not await self._direct.resolve(batch):
            return []
        self._standby.take_over()
        return None


class RelayRound(NamedTuple):
    """A round of any kind that has begun.

    Attributes:
        rows: The rows that this relay would publish by finishing the round.
        finish: Returns the rows that it has published, or None if the relay should look again. Call
            it after the lock's transaction has committed, so that a crash cannot lose the intent.
        is_leased: Whether another relay is presumably still in the round.
        leave: Leaves an unfinished round to another relay, also if this one is cancelled.
    """

    rows: Sequence[OutboxRow]
    finish: Callable[[], Awaitable[Sequence[OutboxRow] | None]]
    is_leased: bool = False
    leave: Callable[[], None] = lambda: None
