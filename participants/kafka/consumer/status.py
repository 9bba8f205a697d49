"""Read the lag and the dead letters of an outbox's consumer groups.

This needs only the participant's configuration, and neither a running consumer nor an open
coordinator. Only `add_failure_messages` returns application data, which not every role may see.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from aiokafka import TopicPartition
from msgspec.structs import asdict, replace

from syncpoint.coordinator.engine.statistics.consumers import (
    DeadLetterSummary,
    GroupStatus,
    PartitionStatus,
    format_group_command,
)
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.scheduling import run_together

from ..client.cluster import KafkaCluster
from ..participant import Kafka
from .lag import PartitionLag, measure_lag
from .masking import mask_stored_error
from .stored_errors import NO_CODEC, decode_error

KAFKA_TIMEOUT = 7.0
MAX_CONCURRENT_GROUPS = 4

_FIND_TABLES = """
SELECT true AS is_present WHERE to_regclass('syncpoint_position') IS NOT NULL
   AND to_regclass('syncpoint_dead_letter') IS NOT NULL"""
# The primary key suffices to count, so only the first dead letter of a group is read.
_READ_GROUPS = """
WITH positions AS (
    SELECT group_id, json_agg(json_build_object(
               'topic', topic, 'partition', partition, 'offset', next_offset,
               'failed_offset', CASE WHEN failed_offset >= next_offset THEN failed_offset END,
               'failure', CASE WHEN failed_offset >= next_offset THEN failure ELSE '' END
           ) ORDER BY topic, partition) AS partitions
      FROM syncpoint_position WHERE participant = {0} AND claim >= 0 GROUP BY group_id
), letters AS (
    SELECT group_id, count(*), min(id) AS first_id
      FROM syncpoint_dead_letter WHERE participant = {0} GROUP BY group_id
)
SELECT {0} AS participant, group_id AS "group", coalesce(partitions, '[]') AS partitions,
       coalesce(count, 0) AS dead_letters,
       greatest((SELECT extract(epoch FROM clock_timestamp() - created_at)
                   FROM syncpoint_dead_letter
                  WHERE participant = {0} AND group_id = letters.group_id AND id = first_id), 0)
           AS dead_letter_seconds
  FROM positions FULL JOIN letters USING (group_id) ORDER BY group_id"""
_READ_MESSAGES = """
SELECT topic, partition, next_offset, metadata
  FROM syncpoint_position WHERE participant = '' AND group_id = {} || '/' || {}"""
_LIST_DEAD_LETTERS = """
SELECT id, topic, partition, record_offset AS "offset", error_type,
       (extract(epoch FROM created_at) * 1000)::bigint AS created_ms
  FROM syncpoint_dead_letter WHERE participant = {} AND group_id = {} AND id > {}
 ORDER BY id LIMIT {}"""


async def read_groups(events: Kafka) -> list[GroupStatus]:
    """Return the groups that have a position or a dead letter, by name.

    There are none in another mode, or without the tables. A failure of Kafka becomes the `problem`
    of the affected partitions, while a failure of the database raises `TransactionError`.
    """
    groups = msgspec.convert(await _query(events, _READ_GROUPS), list[GroupStatus])
    if not any(group.partitions for group in groups):
        return groups
    lags: dict[str, dict[TopicPartition, PartitionLag]] = {group.group: {} for group in groups}
    unknown = PartitionLag(problem=f"Kafka did not respond within {KAFKA_TIMEOUT:g} s")
    cluster = KafkaCluster(events.name, events._connection_config)
    slots = asyncio.Semaphore(MAX_CONCURRENT_GROUPS)

    async def measure(group: GroupStatus) -> None:
        offsets = {_identify(each): each.offset for each in group.partitions}
        async with slots:
            await measure_lag(cluster, offsets, lags[group.group])

    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(KAFKA_TIMEOUT):
                await cluster.open()
                await run_together(*map(measure, groups))
    except TransactionError as error:
        unknown = PartitionLag.from_error(error)
    finally:
        await cluster.close()
    return [_add_lag(group, lags[group.group], unknown) for group in groups]


async def add_failure_messages(
    events: Kafka, group: GroupStatus, payloads: Payloads = NO_CODEC
) -> GroupStatus:
    """Return a group with the message of each failure that is still the stored one."""
    if not group.failing:
        return group
    stored = {
        (row["topic"], row["partition"], row["next_offset"]): row["metadata"]
        for row in await _query(events, _READ_MESSAGES, group.group)
    }

    def add_message(each: PartitionStatus) -> PartitionStatus:
        text = stored.get((each.topic, each.partition, each.failed_offset), "")
        failure, _, message = text.partition(": ")
        message = mask_stored_error(decode_error(payloads, message))
        return replace(each, failure_message=message) if failure == each.failure else each

    return replace(group, partitions=list(map(add_message, group.partitions)))


async def list_dead_letters(
    events: Kafka, group: str, after: int = 0, limit: int = 50
) -> list[DeadLetterSummary]:
    """Return a group's first dead letters whose id is greater than `after`, without data."""
    rows = await _query(events, _LIST_DEAD_LETTERS, group, after, limit)
    return msgspec.convert(rows, list[DeadLetterSummary])


async def has_tables(events: Kafka) -> bool:
    """Return whether the tables exist. Ask first, since the server would log each failed query."""
    outbox = events._outbox
    return outbox is not None and bool(await outbox.fetch_for_monitoring(_FIND_TABLES))


async def _query(events: Kafka, statement: str, *values: object) -> Sequence[dict[str, Any]]:
    outbox = events._outbox
    if outbox is None or not await has_tables(events):
        return []
    return await outbox.fetch_for_monitoring(statement, events.name, *values)


def _identify(status: PartitionStatus) -> TopicPartition:
    return TopicPartition(status.topic, status.partition)


def _add_lag(
    group: GroupStatus, lags: dict[TopicPartition, PartitionLag], unknown: PartitionLag
) -> GroupStatus:
    partitions = []
    for each in group.partitions:
        fields = asdict(lags.get(_identify(each), unknown))
        if fields.pop("may_be_dropped"):
            options = f"--topic={each.topic}", "--reason", "TEXT"
            command = format_group_command("remove", group.group, *options)
            fields["problem"] += f". If the group no longer reads that topic, run `{command}`"
        partitions.append(replace(each, **fields))
    return replace(group, partitions=partitions)
