"""Fetch a consumer group's offsets once no open transaction can change them (KIP-447)."""

from __future__ import annotations

from collections.abc import Sequence

from aiokafka import TopicPartition  # type: ignore[import-untyped]

from .client.cluster import KafkaCluster, KafkaUnavailable, RequestRefused
from .client.requests import COORDINATOR_ERRORS, KafkaErrorCode, fetch_offsets, format_error_code


async def fetch_stable_offsets(
    cluster: KafkaCluster, group: str, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, int]:
    """Return each partition's committed offset, or 0 if the group has none.

    Raises `KafkaUnavailable`, to be retried, while an open transaction may change an offset.
    """
    topics: dict[str, list[int]] = {}
    for topic, number in partitions:
        topics.setdefault(topic, []).append(number)
    response = await cluster.request_group_coordinator(
        group, fetch_offsets(group, topics, stable=True)
    )
    _raise_for_code(response.error_code, group)
    offsets: dict[TopicPartition, int] = {}
    for topic, numbers in response.topics:
        for number, offset, _, _, code in numbers:
            _raise_for_code(code, group)
            offsets[TopicPartition(topic, number)] = max(offset, 0)
    return offsets


def _raise_for_code(code: int, group: str) -> None:
    if code == KafkaErrorCode.UNSTABLE_OFFSET_COMMIT or code in COORDINATOR_ERRORS:
        raise KafkaUnavailable(
            f"the offsets of group {group} are not settled: {format_error_code(code)}"
        )
    if code:
        raise RequestRefused(code, f"the offsets of group {group}")
