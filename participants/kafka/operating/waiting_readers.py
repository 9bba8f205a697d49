"""Find the offsets and consumer groups that an open transaction blocks.

A `read_committed` consumer stops at the first record of any open transaction (KIP-98), so the
records of other producers are delayed too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

import msgspec

from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.cluster import Cluster, KafkaUnavailable, TopicPartition
from syncpoint.participants.kafka.messages import code_name
from syncpoint.participants.kafka.operating import requests
from syncpoint.participants.kafka.operating.words import count

OFFSETS_TOPIC = "__consumer_offsets"
GROUPS_MAX = 50
"""With more consumer groups than this, none is queried."""

_GROUPS_SHOWN_MAX = 5


class _Stop(msgspec.Struct):
    """A partition's last stable offset and high watermark, and the branch's first offset.

    `branch_start` is None if unauthorized, and negative if the branch has written nothing.
    """

    at: int
    end: int
    begins: int | None = None


async def who_waits(
    cluster: Cluster, producer_id: int, partitions: Iterable[tuple[str, int]]
) -> list[tuple[str, str]]:
    """Return a (heading, text) pair for each partition in a producer's open transaction.

    Broker failures are described in the text, not raised.
    """
    data_partitions = [
        TopicPartition(*touched) for touched in sorted(partitions) if touched[0] != OFFSETS_TOPIC
    ]
    results = await asyncio.gather(
        *(_look(cluster, producer_id, touched) for touched in data_partitions),
        return_exceptions=True,
    )
    offsets_by_partition: dict[TopicPartition, _Stop] = {}
    descriptions: dict[TopicPartition, str] = {}
    for partition, offsets in zip(data_partitions, results, strict=True):
        if isinstance(offsets, TransactionError):
            descriptions[partition] = f"not known: {one_line(offsets)}"
        elif isinstance(offsets, BaseException):
            raise offsets
        else:
            offsets_by_partition[partition] = offsets
    try:
        groups, skip_reason = await _groups_before(cluster, offsets_by_partition)
    except TransactionError as error:
        groups, skip_reason = {}, f"not known: {one_line(error)}"
    for partition, offsets in offsets_by_partition.items():
        descriptions[partition] = _line(offsets, groups.get(partition, {}))
    lines = [
        (f"readers of {touched.topic} {touched.partition}", descriptions[touched])
        for touched in data_partitions
    ]
    if skip_reason:
        lines.append(("consumer groups", skip_reason))
    return lines


async def leader_of(cluster: Cluster, topic: str, number: int) -> int:
    """Return a partition's current leader. Raises `KafkaUnavailable` if it has none."""
    leader = (await cluster.topic(topic)).leaders.get(number)
    if leader is None:
        raise KafkaUnavailable(f"partition {number} of {topic} currently has no leader")
    return leader


async def _look(cluster: Cluster, producer_id: int, partition: TopicPartition) -> _Stop:
    topic, number = partition
    leader = await leader_of(cluster, topic, number)
    ends = []
    for committed in (True, False):
        request = messages.list_offsets({topic: [number]}, messages.LATEST, committed=committed)
        ((_, ((_, code, _, offset),)),) = (await cluster.ask(leader, request)).topics
        if code:
            raise KafkaUnavailable(code_name(code))
        ends.append(offset)
    response = await cluster.ask(leader, messages.describe_producers({topic: [number]}))
    ((_, ((_, code, _, producers),)),) = response.topics
    starts = [starts for candidate, _, _, _, _, starts in producers if candidate == producer_id]
    return _Stop(ends[0], ends[1], None if code else max(starts, default=-1))


async def _groups_before(
    cluster: Cluster, offsets_by_partition: Mapping[TopicPartition, _Stop]
) -> tuple[dict[TopicPartition, dict[str, int]], str]:
    """Return, by partition, the offsets of the groups at or before the last stable offset.

    The second value is the reason why the groups were not queried, or "".
    """
    responses = await cluster.ask_every_broker(requests.list_groups)
    if failed := [response.error_code for response in responses if response.error_code]:
        raise KafkaUnavailable(f"a broker does not list its groups: {code_name(failed[0])}")
    groups = sorted(name for response in responses for name, *_ in response.groups)
    if len(groups) > GROUPS_MAX:
        return {}, f"not queried: there are {len(groups)}"
    topics: dict[str, list[int]] = {}
    for topic, number in offsets_by_partition:
        topics.setdefault(topic, []).append(number)
    blocked: dict[TopicPartition, dict[str, int]] = {}

    async def ask(group: str) -> None:
        request = messages.fetch_offsets(group, topics)
        for topic, numbers in (await cluster.ask_group_coordinator(group, request)).topics:
            for number, offset, _, _, code in numbers:
                partition = TopicPartition(topic, number)
                if not code and 0 <= offset <= offsets_by_partition[partition].at:
                    blocked.setdefault(partition, {})[group] = offset

    for failure in await asyncio.gather(*map(ask, groups), return_exceptions=True):
        if failure is not None:
            raise failure
    return blocked, ""


def _line(offsets: _Stop, groups: Mapping[str, int]) -> str:
    if offsets.begins is not None and offsets.begins < 0:
        return "they wait for nothing: nothing is written yet"
    line = f"they stop at offset {offsets.at}, {offsets.end - offsets.at} before the end"
    if offsets.begins is not None and offsets.begins > offsets.at:
        line += f", behind an older transaction; this one begins at {offsets.begins}"
    if groups:
        displayed = [f"{name} at {at}" for name, at in sorted(groups.items())[:_GROUPS_SHOWN_MAX]]
        more = len(groups) - len(displayed)
        line += f"; groups: {', '.join(displayed)}"
        line += f" and {count(more, 'other')}" if more else ""
    return line
