"""Find the offsets and consumer groups that an open transaction blocks.

A `read_committed` consumer stops at the first record of any open transaction (KIP-98), so the
records of other producers are delayed too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

import msgspec

from syncpoint.coordinator.errors import TransactionError, one_line

from ..client import requests as messages
from ..client.cluster import KafkaCluster, KafkaUnavailable, TopicPartition
from ..client.requests import format_error_code
from . import admin_requests
from .formatting import pluralize

OFFSETS_TOPIC = "__consumer_offsets"
MAX_GROUPS = 50
"""With more consumer groups than this, none is queried."""

_MAX_GROUPS_DISPLAYED = 5


class _PartitionOffsets(msgspec.Struct):
    """A partition's last stable offset and high watermark, and the branch's first offset.

    `branch_start` is None if unauthorized, and negative if the branch has written nothing.
    """

    last_stable: int
    high_watermark: int
    branch_start: int | None = None


async def describe_blocked_consumers(
    cluster: KafkaCluster, producer_id: int, partitions: Iterable[tuple[str, int]]
) -> list[tuple[str, str]]:
    """Return a (heading, text) pair for each partition in a producer's open transaction.

    Broker failures are described in the text, not raised.
    """
    data_partitions = [
        TopicPartition(*touched) for touched in sorted(partitions) if touched[0] != OFFSETS_TOPIC
    ]
    results = await asyncio.gather(
        *(_read_offsets(cluster, producer_id, touched) for touched in data_partitions),
        return_exceptions=True,
    )
    offsets_by_partition: dict[TopicPartition, _PartitionOffsets] = {}
    descriptions: dict[TopicPartition, str] = {}
    for partition, offsets in zip(data_partitions, results, strict=True):
        if isinstance(offsets, TransactionError):
            descriptions[partition] = f"not known: {one_line(offsets)}"
        elif isinstance(offsets, BaseException):
            raise offsets
        else:
            offsets_by_partition[partition] = offsets
    try:
        groups, skip_reason = await _find_blocked_groups(cluster, offsets_by_partition)
    except TransactionError as error:
        groups, skip_reason = {}, f"not known: {one_line(error)}"
    for partition, offsets in offsets_by_partition.items():
        descriptions[partition] = _format_partition(offsets, groups.get(partition, {}))
    lines = [
        (f"readers of {touched.topic} {touched.partition}", descriptions[touched])
        for touched in data_partitions
    ]
    if skip_reason:
        lines.append(("consumer groups", skip_reason))
    return lines


async def fetch_leader(cluster: KafkaCluster, topic: str, number: int) -> int:
    """Return a partition's current leader. Raises `KafkaUnavailable` if it has none."""
    leader = (await cluster.topic(topic)).leaders.get(number)
    if leader is None:
        raise KafkaUnavailable(f"partition {number} of {topic} currently has no leader")
    return leader


async def _read_offsets(
    cluster: KafkaCluster, producer_id: int, partition: TopicPartition
) -> _PartitionOffsets:
    topic, number = partition
    leader = await fetch_leader(cluster, topic, number)
    ends = []
    for committed in (True, False):
        request = messages.list_offsets({topic: [number]}, messages.LATEST, committed=committed)
        ((_, ((_, code, _, offset),)),) = (await cluster.request(leader, request)).topics
        if code:
            raise KafkaUnavailable(format_error_code(code))
        ends.append(offset)
    response = await cluster.request(leader, messages.describe_producers({topic: [number]}))
    ((_, ((_, code, _, producers),)),) = response.topics
    starts = [starts for candidate, _, _, _, _, starts in producers if candidate == producer_id]
    return _PartitionOffsets(ends[0], ends[1], None if code else max(starts, default=-1))


async def _find_blocked_groups(
    cluster: KafkaCluster, offsets_by_partition: Mapping[TopicPartition, _PartitionOffsets]
) -> tuple[dict[TopicPartition, dict[str, int]], str]:
    """Return, by partition, the offsets of the groups at or before the last stable offset.

    The second value is the reason why the groups were not queried, or "".
    """
    responses = await cluster.request_all_brokers(admin_requests.list_groups)
    if failed := [response.error_code for response in responses if response.error_code]:
        raise KafkaUnavailable(f"a broker does not list its groups: {format_error_code(failed[0])}")
    groups = sorted(name for response in responses for name, *_ in response.groups)
    if len(groups) > MAX_GROUPS:
        return {}, f"not queried: there are {len(groups)}"
    topics: dict[str, list[int]] = {}
    for topic, number in offsets_by_partition:
        topics.setdefault(topic, []).append(number)
    blocked: dict[TopicPartition, dict[str, int]] = {}

    async def ask(group: str) -> None:
        request = messages.fetch_offsets(group, topics)
        for topic, numbers in (await cluster.request_group_coordinator(group, request)).topics:
            for number, offset, _, _, code in numbers:
                partition = TopicPartition(topic, number)
                if not code and 0 <= offset <= offsets_by_partition[partition].last_stable:
                    blocked.setdefault(partition, {})[group] = offset

    for failure in await asyncio.gather(*map(ask, groups), return_exceptions=True):
        if failure is not None:
            raise failure
    return blocked, ""


def _format_partition(offsets: _PartitionOffsets, groups: Mapping[str, int]) -> str:
    if offsets.branch_start is not None and offsets.branch_start < 0:
        return "they wait for nothing: nothing is written yet"
    line = (
        f"they stop at offset {offsets.last_stable}, "
        f"{offsets.high_watermark - offsets.last_stable} before the end"
    )
    if offsets.branch_start is not None and offsets.branch_start > offsets.last_stable:
        line += f", behind an older transaction; this one begins at {offsets.branch_start}"
    if groups:
        displayed = [
            f"{name} at {at}" for name, at in sorted(groups.items())[:_MAX_GROUPS_DISPLAYED]
        ]
        more = len(groups) - len(displayed)
        line += f"; groups: {', '.join(displayed)}"
        line += f" and {pluralize(more, 'other')}" if more else ""
    return line
