"""Keep the records on which a handler has failed, in the table `syncpoint_dead_letter`.

Unlike a topic, a table has no size limit or retention, and a retry reaches only the failed group.
"""

from __future__ import annotations

import asyncio
import dataclasses
from array import array
from collections import Counter
from collections.abc import MutableSequence, Sequence
from enum import Enum, auto
from typing import NamedTuple

from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator import tracing
from syncpoint.coordinator.errors import OutcomeUnknown, TransactionAborted
from syncpoint.coordinator.transaction.retries import backoff_delay
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..outbox.consumer_tables import OF_GROUP
from ..participant import Kafka
from .database import ConsumerDatabase, finish_work
from .failures import is_outage, is_record_failure, name_failure, should_retry
from .handlers import HandlerRunner, RecordHandler
from .masking import RecordMasker, mask_stored_error, to_ascii
from .retry_guard import DeadLetterSuperseded, RetryGuard
from .retry_requests import RetryRequests
from .stored_errors import decode_error, encode_error
from .supersession import SupersessionSearch

PAGE_ROWS = 5000
MAX_RETRY_ATTEMPTS = 4
"""Enough to outlast a conflict with another transaction, but not an outage."""

_INSERT = """
INSERT INTO {schema}.syncpoint_dead_letter (
    participant, group_id, topic, partition, record_offset, timestamp_ms, timestamp_type,
    key, value, header_keys, header_values, error_type, error)
VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s)"""
_READ = f"""
SELECT topic, partition, record_offset, timestamp_ms, timestamp_type,
       key, value, header_keys, header_values, error_type, error
  FROM syncpoint_dead_letter WHERE {OF_GROUP} AND id = %s"""
_SELECT = f"SELECT id, topic, error_type FROM syncpoint_dead_letter WHERE {OF_GROUP}"
_SELECT_PAGE = f"{_SELECT} AND id > %s ORDER BY id LIMIT {PAGE_ROWS}"
# With an empty table's statistics, `id = ANY(...)` or a join reads all of the group's rows. The
# LIMIT keeps the planner from converting these lookups to a join.
_BY_IDS = f"""
(SELECT DISTINCT unnest(%s::bigint[])) AS wanted (wanted_id), LATERAL (
    SELECT id, topic, error_type FROM syncpoint_dead_letter
     WHERE {OF_GROUP} AND id = wanted_id LIMIT 1
) AS found"""
_SELECT_IDS = f"SELECT id, topic, error_type FROM {_BY_IDS} ORDER BY id"
_REPLACE_ERROR = f"""
UPDATE syncpoint_dead_letter SET error_type = %s, error = %s WHERE {OF_GROUP} AND id = %s
RETURNING true"""
_DELETE = f"DELETE FROM {{schema}}.syncpoint_dead_letter WHERE {OF_GROUP} AND id = %s"
_DISCARD = f"""
DELETE FROM syncpoint_dead_letter
 WHERE {OF_GROUP} AND id BETWEEN %s AND %s AND id = ANY(%s::bigint[])
RETURNING id"""


class DeadLetterGone(TransactionAborted):
    """Another transaction has retried or discarded a dead letter while its handler ran."""

    def __init__(self, reason: str = "another command took the dead letter") -> None:
        super().__init__(reason, retryable=True)


class DeadLetters:
    """The dead letters of one consumer group."""

    def __init__(self, database: ConsumerDatabase, events: Kafka, group: str) -> None:
        self._database = database
        self._group = group
        self._key = events.name, group
        self.requests = RetryRequests(database, events.name, group)
        self.supersession = SupersessionSearch(events, group)

    async def store(
        self, record: ConsumerRecord, error: Exception, transaction: RunningTransaction
    ) -> None:
        """Insert a record, whose key and value are bytes, with the error of its last attempt."""
        await self._database.write(
            transaction,
            _INSERT,
            *self._key,
            record.topic,
            record.partition,
            record.offset,
            record.timestamp,
            record.timestamp_type,
            record.key,
            record.value,
            [key.encode() for key, _ in record.headers] or None,
            [value for _, value in record.headers] or None,
            *self.format_error(record, error),
        )

    def format_error(self, record: ConsumerRecord, error: Exception) -> tuple[str, str]:
        """Return the values of the columns `error_type` and `error`."""
        traceback = RecordMasker(record).format_traceback(error)
        return to_ascii(name_failure(error)), encode_error(self._database.payloads, traceback)

    async def read(self, letter_id: int) -> StoredDeadLetter | None:
        """Return a dead letter, or None if the group has none with this id."""
        rows = await self._database.query(_READ, *self._key, letter_id)
        if not rows:
            return None
        ((*origin, key, value, header_keys, header_values, error_type, error),) = rows
        record = ConsumerRecord(
            *origin,
            key=key,
            value=value,
            checksum=None,
            serialized_key_size=-1 if key is None else len(key),
            serialized_value_size=-1 if value is None else len(value),
            headers=tuple(
                zip(map(bytes.decode, header_keys or ()), header_values or (), strict=True)
            ),
        )
        traceback = mask_stored_error(decode_error(self._database.payloads, error))
        return StoredDeadLetter(record, error_type, traceback)

    async def select(self, ids: Sequence[int] | None) -> DeadLetterSelection:
        """Find the dead letters with these ids, or all of them for None."""
        selection = DeadLetterSelection()
        if ids is not None:
            selection.extend(await self._database.query(_SELECT_IDS, list(ids), *self._key))
            return selection
        while True:
            after = selection.ids[-1] if selection.ids else 0
            rows = await self._database.query(_SELECT_PAGE, *self._key, after)
            selection.extend(rows)
            if len(rows) < PAGE_ROWS:
                return selection

    async def discard(self, ids: Sequence[int]) -> list[int]:
        """Delete dead letters, and return the ids of those that still existed."""
        bounds = min(ids, default=0), max(ids, default=0)  # for a plan that filters by the ids
        rows = await self._database.query(_DISCARD, *self._key, *bounds, list(ids))
        return sorted(letter_id for (letter_id,) in rows)

    async def delete_handled(
        self, transaction: RunningTransaction, letter_id: int, padding: str = ""
    ) -> None:
        """Delete a dead letter after its handler, or abort if another transaction has deleted it.

        The row comes last, like a position, so that the handler begins the transaction.
        """
        await finish_work(transaction)
        if not await self._database.write(transaction, _DELETE + padding, *self._key, letter_id):
            raise DeadLetterGone

    def create_guard(
        self,
        letter_id: int,
        record: ConsumerRecord,
        include_superseded: bool,
        own_claim: int | None = None,
    ) -> RetryGuard:
        """Return the checks for one attempt at a dead letter."""
        context = self._database, self.supersession, self._key
        return RetryGuard(*context, letter_id, record, include_superseded, own_claim)

    async def retry(
        self,
        letter_id: int,
        runner: HandlerRunner,
        handle: RecordHandler,
        *,
        include_superseded: bool = False,
    ) -> DeadLetterOutcome:
        """Handle a dead letter and delete it in one transaction, or else store its new error.

        Raises any error for which the record is not responsible, such as an outage.
        """
        for attempt in range(1, MAX_RETRY_ATTEMPTS):
            try:
                return await self._attempt_retry(letter_id, runner, handle, include_superseded)
            except Exception as error:
                # After an unknown outcome, a missing row would not tell which command deleted it.
                if isinstance(error, OutcomeUnknown) or not should_retry(error):
                    raise
            await asyncio.sleep(backoff_delay(attempt))
        return await self._attempt_retry(letter_id, runner, handle, include_superseded)

    async def _attempt_retry(
        self, letter_id: int, runner: HandlerRunner, handle: RecordHandler, include_superseded: bool
    ) -> DeadLetterOutcome:
        letter = await self.read(letter_id)
        if letter is None:
            return DeadLetterOutcome.GONE
        record = letter.record
        guard = self.create_guard(letter_id, record, include_superseded)

        async def handle_and_delete(transaction: RunningTransaction) -> None:
            await runner.dispatch(handle, dataclasses.replace(record))
            await self.delete_handled(transaction, letter_id)
            await guard.lock_and_check(transaction)

        try:
            await guard.check()
            with tracing.trace_record(self._group, record):
                await runner.transact(handle_and_delete)
        except DeadLetterSuperseded:
            return DeadLetterOutcome.SUPERSEDED
        except Exception as error:
            if not is_record_failure(error) or is_outage(error):
                raise
            values = *self.format_error(record, error), *self._key, letter_id
        else:
            return DeadLetterOutcome.HANDLED
        exists = await self._database.query(_REPLACE_ERROR, *values)
        return DeadLetterOutcome.FAILED if exists else DeadLetterOutcome.GONE


class StoredDeadLetter(NamedTuple):
    """A record as it was fetched, and the class and the masked traceback of its latest error."""

    record: ConsumerRecord
    error_type: str
    error: str


class DeadLetterOutcome(Enum):
    """The result of a retry."""

    HANDLED = auto()
    FAILED = auto()
    SUPERSEDED = auto()
    GONE = auto()
    """Another command has retried or discarded the dead letter."""


class DeadLetterSelection:
    """The ids of some dead letters, oldest first, with their counts by topic and error class.

    A range of ids would not do, because a row with a lower id can commit later.
    """

    def __init__(self) -> None:
        self.ids: MutableSequence[int] = array("q")
        self.topics: Counter[str] = Counter()
        self.error_types: Counter[str] = Counter()

    def extend(self, rows: Sequence[tuple[int, str, str]]) -> None:
        for letter_id, topic, error_type in rows:
            self.ids.append(letter_id)
            self.topics[topic] += 1
            self.error_types[error_type] += 1
