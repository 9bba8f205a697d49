"""Detect hanging transactions, whose missing marker blocks consumers indefinitely.

A coordinator may complete a transaction without writing its marker to a partition, as Kafka 4.4
does when the partition briefly has no leader (KAFKA-20734). The partition then treats it as open
forever. Like `kafka-transactions.sh find-hanging` (KIP-664), this compares partitions with
coordinators. It reports a transaction only if its coordinator lists it as finished, because brokers
omit ids that the principal may not describe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from syncpoint.coordinator.participant import Finding, Level

from ..client import requests
from ..client.cluster import TopicPartition
from ..client.requests import KafkaRequest
from ..config import Address
from .formatting import MAX_NAMES, pluralize

SendRequest = Callable[[Address, KafkaRequest], Coroutine[Any, Any, Any]]

_FINISHED_STATES = ("Empty", "CompleteCommit", "CompleteAbort")


class HangingTransaction(msgspec.Struct, frozen=True):
    """A finished transaction that still blocks a partition's consumers at `start_offset`."""

    topic: str
    partition: int
    start_offset: int
    transactional_id: str
    state: str


async def find_hanging_transactions(
    send: SendRequest, leaders: Mapping[TopicPartition, Address], brokers: Collection[Address]
) -> list[HangingTransaction]:
    """Find the hanging transactions in these partitions, skipping unauthorized ones.

    Markers are written before a transaction is reported complete. One that is open in a partition
    both before and after that report has therefore lost its marker.
    """
    before = await _open_transactions(send, await _blocked_partitions(send, leaders))
    finished = await _finished_producers(send, brokers, {producer for _, producer in before})
    suspects = {topic_partition for topic_partition, producer in before if producer in finished}
    after = await _open_transactions(
        send, {topic_partition: leaders[topic_partition] for topic_partition in suspects}
    )
    return [
        HangingTransaction(*topic_partition, start_offset, *finished[producer])
        for (topic_partition, producer), start_offset in sorted(before.items())
        if producer in finished and after.get((topic_partition, producer)) == start_offset
    ]


def hanging_findings(hanging: Sequence[HangingTransaction], servers: str) -> Iterator[Finding]:
    """Yield a finding, with the fix, if there are hanging transactions."""
    if not hanging:
        return
    descriptions = [
        f"{transaction.topic} {transaction.partition} at offset {transaction.start_offset} "
        f"({transaction.transactional_id}, "
        f"{transaction.state})"
        for transaction in hanging[:MAX_NAMES]
    ]
    more = (
        f" and {pluralize(len(hanging) - MAX_NAMES, 'other')}" if len(hanging) > MAX_NAMES else ""
    )
    first = hanging[0]
    yield Finding(
        "lost markers",
        Level.MUST_CHANGE,
        "read_committed readers are blocked indefinitely by hanging transactions, since Kafka "
        f"has lost their markers (KAFKA-20734): {', '.join(descriptions)}{more}",
        f"kafka-transactions.sh --bootstrap-server {servers} abort --topic {first.topic} "
        f"--partition {first.partition} --start-offset {first.start_offset}; this unblocks "
        "the readers, "
        "and they never get its records in that partition: if it is CompleteCommit, read them "
        "with read_uncommitted first, and send them again",
    )


async def _blocked_partitions(
    send: SendRequest, leaders: Mapping[TopicPartition, Address]
) -> dict[TopicPartition, Address]:
    """Return the partitions whose last stable offset is below the high watermark."""
    blocked: dict[TopicPartition, Address] = {}
    for leader, topics in _group_by_leader(leaders).items():
        ends = []
        for committed in (True, False):
            request = requests.list_offsets(topics, requests.LATEST, committed=committed)
            response = await send(leader, request)
            ends.append(
                {
                    TopicPartition(topic, number): offset
                    for topic, partitions in response.topics
                    for number, code, _, offset in partitions
                    if not code
                }
            )
        stable, high = ends
        blocked |= {
            topic_partition: leader
            for topic_partition, stable_offset in stable.items()
            if stable_offset < high.get(topic_partition, stable_offset)
        }
    return blocked


async def _open_transactions(
    send: SendRequest, leaders: Mapping[TopicPartition, Address]
) -> dict[tuple[TopicPartition, int], int]:
    """Return the start offset of each open transaction, by partition and producer id."""
    pending = [
        send(leader, requests.describe_producers(topics))
        for leader, topics in _group_by_leader(leaders).items()
    ]
    return {
        (TopicPartition(topic, number), producer): start_offset
        for response in await asyncio.gather(*pending)
        for topic, partitions in response.topics
        for number, code, _, producers in partitions
        for producer, _, _, _, _, start_offset in producers
        if not code and start_offset >= 0
    }


async def _finished_producers(
    send: SendRequest, brokers: Collection[Address], producers: Collection[int]
) -> dict[int, tuple[str, str]]:
    """Return the transactional id and state of each producer that has no open transaction."""
    if not producers:
        return {}
    request = requests.list_transactions(_FINISHED_STATES, producers)
    responses = await asyncio.gather(*(send(address, request) for address in brokers))
    return {
        producer: (name, state)
        for response in responses
        for name, producer, state in response.transaction_states
    }


def _group_by_leader(
    leaders: Mapping[TopicPartition, Address],
) -> dict[Address, dict[str, list[int]]]:
    grouped: dict[Address, dict[str, list[int]]] = {}
    for (topic, number), leader in leaders.items():
        grouped.setdefault(leader, {}).setdefault(topic, []).append(number)
    return grouped
