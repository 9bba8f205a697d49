"""Read the states of retry requests, and why no member performs them.

Like `status`, this needs neither a running consumer nor an open coordinator, and no result has a
payload or an exception's message. A failure of the database raises `TransactionError`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import msgspec
from aiokafka import TopicPartition
from aiokafka.coordinator.protocol import ConsumerProtocol

from syncpoint.coordinator.errors import TransactionError, one_line

from ..client import requests
from ..client.cluster import KafkaCluster
from ..client.failures import raise_for_code
from ..outbox.consumer_tables import REQUEST_TABLE, RETRY_REQUESTS, describe_fix
from ..outbox.outbox import Outbox
from ..participant import Kafka
from .group_protocol import CHECKED_RETRY_MARK, RETRY_MARK
from .retry_requests import HAS_LETTER, IS_SKIPPED, TOPIC

KAFKA_TIMEOUT = 3.0
STALL_SECONDS = 30
"""The time without progress after which waiting requests have an obstacle of unknown cause."""

(_GRANT,) = RETRY_REQUESTS.grants
# Both are NULL if the table does not exist.
_READ_ACCESS = f"""
SELECT {_GRANT.is_held_sql("")} AS may_write,
       has_table_privilege({_GRANT.oid_sql}, 'SELECT')
           AND to_regclass('syncpoint_dead_letter') IS NOT NULL AS may_read"""
_STATE = f"CASE WHEN state = 'failed' AND {IS_SKIPPED} THEN 'skipped' ELSE state END AS state"
_READ_STATES = f"""
SELECT wanted_id AS id, state FROM unnest({{2}}::bigint[]) AS wanted_id, LATERAL (
    SELECT {_STATE} FROM {REQUEST_TABLE} AS request
     WHERE participant = {{0}} AND group_id = {{1}} AND letter_id = wanted_id
       AND (state = 'handled') <> ({HAS_LETTER}) LIMIT 1
) AS found"""
_COUNT_STATES = f"""
SELECT {_STATE}, {TOPIC} AS topic, partition, count(*),
       bool_or(request.topic <> {TOPIC}) AS has_key,
       extract(epoch FROM clock_timestamp() - max(changed_at)) AS idle_seconds
  FROM {REQUEST_TABLE} AS request
 WHERE participant = {{0}} AND group_id = {{1}} AND letter_id > 0
   AND (state = 'handled' OR {HAS_LETTER})
 GROUP BY 1, 2, 3"""


class RetryState(StrEnum):
    """The state of the latest request to retry a dead letter."""

    WAITING = "waiting"
    HANDLED = "handled"
    """The handler's work has committed, and the dead letter is deleted."""
    FAILED = "failed"
    """The handler has failed again, and the dead letter has the new error."""
    SKIPPED = "skipped"
    """The dead letter is or may be superseded, and is unchanged."""


class RetrySummary(msgspec.Struct, frozen=True):
    """The retry requests of a group. Finished ones count until members purge them, after an hour.

    Attributes:
        refusal: Why no request can be stored, with the command that adds or grants the table.
            It is empty if requests can be stored.
        obstacle: Why some waiting requests are not performed, with the fix, as a clause that can
            follow "because". It is empty if none is waiting, or if members can perform them.
    """

    waiting: int = 0
    handled: int = 0
    failed: int = 0
    skipped: int = 0
    refusal: str = ""
    obstacle: str = ""


class GroupMember(NamedTuple):
    """A member of a stable group, as Kafka describes it."""

    topics: Collection[str]
    partitions: Collection[TopicPartition]
    performs_retries: bool


async def read_retry_states(events: Kafka, group: str, ids: Sequence[int]) -> dict[int, RetryState]:
    """Return the states of those dead letters that have a request. Kafka is not asked.

    `HANDLED` outlasts the dead letter by about an hour. One that was discarded, or retried with
    `--app`, has no state. The result is empty without the table, or without the right to read it.
    """
    if not ids or not (await _read_access(events))["may_read"]:
        return {}
    array = f"{{{','.join(f'{letter_id:d}' for letter_id in ids)}}}"
    rows = await _fetch(events, _READ_STATES, events.name, group, array)
    return {row["id"]: RetryState(row["state"]) for row in rows}


async def summarize_retries(events: Kafka, group: str) -> RetrySummary:
    """Count a group's requests, and find out why any cannot be stored or performed.

    Kafka is asked only while requests are waiting, for at most `KAFKA_TIMEOUT`. Its failure
    becomes the `obstacle`.
    """
    access = await _read_access(events)
    refusal = _explain_access(events, access)
    if not access["may_read"]:
        return RetrySummary(refusal=refusal)
    rows = await _fetch(events, _COUNT_STATES, events.name, group)
    counts = {
        state.value: sum(row["count"] for row in rows if row["state"] == state)
        for state in RetryState
    }
    partitions = [
        TopicPartition(row["topic"], row["partition"])
        for row in rows
        if row["state"] == RetryState.WAITING
    ]
    obstacle = ""
    if partitions:
        topics = {topic for topic, _ in partitions}
        has_keys = any(row["has_key"] for row in rows if row["state"] == RetryState.WAITING)
        obstacle = await find_member_obstacle(events, group, topics, partitions, has_keys=has_keys)
        if not obstacle and min(row["idle_seconds"] for row in rows) > STALL_SECONDS:
            obstacle = (
                f"the members have finished no retry for over {STALL_SECONDS} s: see their log for "
                f"an outage or a hung handler, and check that their role may use {REQUEST_TABLE}"
            )
    return RetrySummary(**counts, refusal=refusal, obstacle=obstacle)


async def find_table_obstacle(events: Kafka) -> str:
    """Return why no request can be stored, with the fix, or ""."""
    return _explain_access(events, await _read_access(events))


async def find_member_obstacle(
    events: Kafka,
    group: str,
    topics: Iterable[str],
    partitions: Iterable[TopicPartition] = (),
    *,
    has_keys: bool = False,
) -> str:
    """Return why the group's members cannot retry records of these topics, with the fix, or ""."""
    try:
        found = await _describe_group(events, group)
    except TimeoutError:
        return f"Kafka did not name the group's members within {KAFKA_TIMEOUT:g} s"
    except TransactionError as error:
        return f"Kafka did not name the group's members ({one_line(error)})"
    if found.members and found.group_state != "Stable":  # Kafka then omits the subscriptions
        return "the group is rebalancing"
    if found.members and not found.protocol_data.startswith("syncpoint-"):
        return "the group's members are not in mode outbox"
    mark = CHECKED_RETRY_MARK if has_keys else RETRY_MARK
    members = [_parse_member(each, mark) for each in found.members]
    return explain_members(members, topics, partitions)


def explain_members(
    members: Sequence[GroupMember], topics: Iterable[str], partitions: Iterable[TopicPartition]
) -> str:
    """Return why these members leave records of these topics and partitions waiting, or ""."""
    if not members:
        return "the group has no running member: start one"
    older = "a release that does not perform these retry requests: upgrade, or retry with --app"
    for topic in sorted(topics):
        subscribers = [member for member in members if topic in member.topics]
        if not subscribers:
            return f"no running member subscribes to {topic}: start one, or retry with --app"
        if not any(member.performs_retries for member in subscribers):
            return f"the members that consume {topic} run {older}"
    owners = {partition: member for member in members for partition in member.partitions}
    for topic, number in sorted(partitions):
        owner = owners.get(TopicPartition(topic, number)) or owners.get(TopicPartition(topic, 0))
        if owner is not None and not owner.performs_retries:
            return f"the member that consumes {topic}/{number} runs {older}"
    return ""


async def _describe_group(events: Kafka, group: str) -> Any:
    cluster = KafkaCluster(events.name, events._connection_config)
    try:
        async with asyncio.timeout(KAFKA_TIMEOUT):
            await cluster.open()
            reply = await cluster.request_group_coordinator(group, requests.describe_group(group))
    finally:
        await cluster.close()
    (found,) = reply.groups
    raise_for_code(found.error_code, f"the members of group {group}")
    return found


def _parse_member(member: Any, mark: bytes) -> GroupMember:
    metadata = bytes(member.member_metadata)
    assignment = bytes(member.member_assignment)
    return GroupMember(
        ConsumerProtocol.METADATA.decode(metadata).subscription,
        ConsumerProtocol.ASSIGNMENT.decode(assignment).partitions() if assignment else (),
        metadata.endswith(mark),
    )


async def _read_access(events: Kafka) -> dict[str, Any]:
    """Look for the table first, since the server would log each failed query."""
    (access,) = await _fetch(events, _READ_ACCESS)
    return access


def _explain_access(events: Kafka, access: dict[str, Any]) -> str:
    if access["may_write"]:
        return ""
    problem = "does not exist" if access["may_write"] is None else "this role may not use"
    return (
        f"a retry by a running member needs the table {REQUEST_TABLE} in "
        f"{_get_outbox(events).database.name}, which {problem}. Fix: {describe_fix(events.name)}"
    )


async def _fetch(events: Kafka, statement: str, *values: object) -> list[dict[str, Any]]:
    return await _get_outbox(events).fetch_for_monitoring(statement, *values)


def _get_outbox(events: Kafka) -> Outbox:
    outbox = events._outbox
    assert outbox is not None
    return outbox
