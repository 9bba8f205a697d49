"""Keep the records on which a handler has failed, in the table `syncpoint_dead_letter`.

Unlike a topic, a table has no size limit or retention, and a retry reaches only the failed group.
"""

from __future__ import annotations

import traceback

from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.runtime.log_setup import describe_error_type
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from .database import ConsumerDatabase

MAX_ERROR_CHARACTERS = 8000

_INSERT = """
INSERT INTO {schema}.syncpoint_dead_letter (
    participant, group_id, topic, partition, record_offset, timestamp_ms, timestamp_type,
    key, value, header_keys, header_values, error_type, error)
VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s)"""


class DeadLetters:
    """The dead letters of one consumer group."""

    def __init__(self, database: ConsumerDatabase, participant: str, group: str) -> None:
        self._database = database
        self._key = participant, group

    async def store(
        self, record: ConsumerRecord, error: Exception, transaction: GlobalTransaction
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
            describe_error_type(error),
            _format_error(error),
        )


def _format_error(error: Exception) -> str:
    """Return the traceback as text that a database of any encoding accepts."""
    text = "".join(traceback.format_exception(error))[:MAX_ERROR_CHARACTERS]
    return text.encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")
