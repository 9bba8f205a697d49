"""Look up a consumer group's position in a partition, and check that it is still valid.

`Consumer` uses this to avoid skipping or repeating records unnoticed, for example after a topic was
recreated or the group's offset expired.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

from aiokafka import TopicPartition

from syncpoint.coordinator.errors import (
    ConfigurationError,
)
from syncpoint.coordinator.log.base import Log

from ..client import capabilities, requests
from ..client.cluster import KafkaCluster, RequestRefused
from ..client.failures import (
    RETRIABLE_ERRORS,
    KafkaUnavailable,
    RequestUnsupported,
    abort_error,
    most_severe_code,
    raise_for_code,
)
from ..client.requests import KafkaErrorCode
from ..producer.offsets import GroupMembership
from .shared_reads import SharedReads


class PositionLost(ConfigurationError):
    """A `Consumer` cannot continue in a partition without possibly skipping or repeating records.

    The topic was recreated or truncated, retention deleted unhandled records, or the group's
    offset expired or was copied from another topic. Set the group's offsets, or pass `reset`.
    """


class CopyMark(StrEnum):
    """The start of the metadata of an offset that is only a copy of a position's row."""

    LIVE = "syncpoint"
    """The copy may be behind. Stored offsets also have this mark as `syncpoint-live`."""
    FINAL = "syncpoint-final"
    """The exact copy that a clean stop leaves."""


class Position(NamedTuple):
    """A group's next offset, and the topic id and leader epoch for which it is valid.

    `initial_partitions` is the topic's partition count when the group started.

    An offset is only valid for one topic id, and for the records that survived later leader
    elections (KIP-320). Each committed offset therefore carries the topic id and leader epoch as
    its metadata. An offset without them, such as one that an operator has set, is trusted if it is
    in range. So is one from a broker without topic ids, which has an empty id and the epoch 0.
    """

    offset: int
    topic_id: str = ""
    epoch: int = -1
    initial_partitions: int = 0
    copy: CopyMark | None = None

    @classmethod
    def decode(cls, offset: int, metadata: str | None) -> Position:
        if copy := re.fullmatch(r"(syncpoint(?:-live|-final)?):row(\d+):0:(\d+)", metadata or ""):
            if int(copy[2]) != offset:  # a tool has moved the offset, and kept its metadata
                return cls(offset)
            mark = CopyMark(copy[1].removesuffix("-live"))
            return cls(offset, initial_partitions=int(copy[3]), copy=mark)
        match = re.fullmatch(r"syncpoint:(\w*):(\d+):(\d+)", metadata or "")
        return cls(offset, match[1], int(match[2]), int(match[3])) if match else cls(offset)

    def encode(self) -> tuple[int, str]:
        return self.offset, f"syncpoint:{self.topic_id}:{self.epoch}:{self.initial_partitions}"


class PartitionState(NamedTuple):
    """A partition as described by its leader. `partitions` is the topic's partition count."""

    leader: int
    topic_id: str
    epoch: int
    partitions: int


class FoundPosition(NamedTuple):
    """Kafka's committed position, the one at which to continue, and the reason for a reset."""

    committed: Position | None
    position: Position
    loss: str


class _LogRange(NamedTuple):
    """A partition's first and last stable offsets, and the end of the stored position's epoch."""

    state: PartitionState
    first: int
    last: int
    epoch_end: int
    has_epochs: bool
    """If False, `epoch_end` is the high watermark."""


async def fetch_positions(
    cluster: KafkaCluster, group: str, topic: str, numbers: Sequence[int], *, stable: bool
) -> dict[int, Position]:
    """Return the committed positions by partition number, omitting partitions without one.

    With `stable`, raises `KafkaUnavailable` while an open transaction may change one (KIP-447).
    """
    request = requests.fetch_offsets(group, {topic: numbers}, stable=stable)
    response = await cluster.request_group_coordinator(group, request)
    rows = [row for _, partitions in response.topics for row in partitions]
    for code in (response.error_code, *(row.error_code for row in rows)):
        raise_for_code(code, f"the offsets of group {group}")
    return {n: Position.decode(offset, text) for n, offset, _, text, _ in rows if offset >= 0}


async def commit_copies(
    cluster: KafkaCluster,
    group: GroupMembership,
    positions: Mapping[TopicPartition, Position],
    mark: CopyMark,
) -> None:
    """Commit marked copies of positions. Kafka refuses them from a former member of the group."""
    topics: dict[str, list[tuple[int, int, str]]] = {}
    for (topic, number), position in positions.items():
        metadata = f"{mark}:row{position.offset}:0:{position.initial_partitions}"
        topics.setdefault(topic, []).append((number, position.offset, metadata))
    request = requests.commit_plain_offsets(
        group.name, group.generation, group.member, group.instance, topics
    )
    response = await cluster.request_group_coordinator(group.name, request)
    _raise_for_group_code(group, most_severe_code(requests.error_codes(response)))


async def check_membership(cluster: KafkaCluster, group: GroupMembership) -> None:
    """Raise `GroupMembershipLost` if another member may have been assigned its partitions."""
    request = requests.heartbeat(group.name, group.generation, group.member, group.instance)
    code = (await cluster.request_group_coordinator(group.name, request)).error_code
    if code != KafkaErrorCode.REBALANCE_IN_PROGRESS:  # the next generation has not begun
        _raise_for_group_code(group, code)


def _raise_for_group_code(group: GroupMembership, code: int) -> None:
    if code and code not in RETRIABLE_ERRORS:
        raise abort_error(f"group {group.name}", code)
    raise_for_code(code, f"the offsets of group {group.name}")


async def fetch_state(
    cluster: KafkaCluster,
    partition: TopicPartition,
    likely_leader: int | None = None,
    shared: SharedReads | None = None,
) -> PartitionState:
    """Ask a partition's leader, because the metadata of other brokers may be behind."""
    topic, number = partition
    if likely_leader is not None:
        with suppress(KafkaUnavailable):
            found = await (shared or SharedReads()).read(_ask_broker, cluster, likely_leader, topic)
            return _parse_states(found, likely_leader, topic, [number])[number]
    (leader,) = await _group_by_leader(cluster, topic, [number])
    return (await _fetch_states(cluster, leader, topic, [number]))[number]


async def _group_by_leader(
    cluster: KafkaCluster, topic: str, numbers: Sequence[int]
) -> dict[int, list[int]]:
    try:
        leaders = (await cluster.topic(topic)).leaders
    except RequestRefused as error:
        raise_for_code(error.code, f"the partitions of {topic}")
        raise
    groups: dict[int, list[int]] = {}
    for number in numbers:
        groups.setdefault(leaders.get(number, -1), []).append(number)
    return groups


async def _fetch_states(
    cluster: KafkaCluster, leader: int, topic: str, numbers: Sequence[int]
) -> dict[int, PartitionState]:
    return _parse_states(await _ask_broker(cluster, leader, topic), leader, topic, numbers)


async def _ask_broker(cluster: KafkaCluster, node: int, topic: str) -> Any:
    try:
        response = await cluster.request(node, requests.topic_identity(topic))
    except RequestUnsupported:
        response = await cluster.request(node, requests.metadata([topic], create=False))
        cluster.report_missing(capabilities.TOPIC_IDS)
    (found,) = response.topics
    return found


def _parse_states(
    found: Any, leader: int, topic: str, numbers: Sequence[int]
) -> dict[int, PartitionState]:
    wanted = set(numbers)
    topic_id = getattr(found, "topic_id", b"").hex()
    states = {
        row.partition_index: PartitionState(
            leader, topic_id, row.leader_epoch if topic_id else 0, len(found.partitions)
        )
        for row in found.partitions
        if row.partition_index in wanted and row.leader_id == leader
    }
    if missing := wanted - states.keys():
        raise KafkaUnavailable(f"broker {leader} does not lead {topic}/{min(missing)}")
    return states


async def find_positions(
    cluster: KafkaCluster,
    history: GroupHistory,
    partitions: Sequence[TopicPartition],
    start: str,
    reset: str | None,
    choose: Callable[[TopicPartition, Position | None], tuple[Position | None, str]],
) -> dict[TopicPartition, FoundPosition]:
    """Look up partitions of one topic, with a fixed number of requests to each leader.

    `choose` gets a partition and Kafka's committed position. It returns the position that counts,
    and any reason not to trust that.

    Raises `PositionLost` if a reset is needed and `reset` is None.
    """
    topic = partitions[0].topic
    numbers = [each.partition for each in partitions]
    fetch = partial(fetch_positions, cluster, history.group, topic)
    count, consumed = await history.read()
    committed = await fetch(numbers, stable=True)
    chosen = {each.partition: choose(each, committed.get(each.partition)) for each in partitions}
    ranges: dict[int, _LogRange] = {}
    for leader, led in (await _group_by_leader(cluster, topic, numbers)).items():
        ranges |= await _fetch_ranges(cluster, leader, topic, {n: chosen[n][0] for n in led})
    if count is None:
        total = ranges[numbers[0]].state.partitions
        others = (await fetch(range(total), stable=False)).values()
        counts = (other.initial_partitions for other in others if other.epoch >= 0 or other.copy)
        count = min(counts, default=total)
    found = {}
    for partition, number in zip(partitions, numbers, strict=True):
        offset, loss = _choose_offset(
            history.group,
            partition,
            ranges[number],
            *chosen[number],
            was_consumed=number in consumed,
            starts_at_end=start == "latest" and number < count,
            reset=reset,
        )
        state = ranges[number].state
        position = Position(offset, state.topic_id, state.epoch, count)
        found[partition] = FoundPosition(committed.get(number), position, loss)
    return found


async def _fetch_ranges(
    cluster: KafkaCluster, leader: int, topic: str, stored: Mapping[int, Position | None]
) -> dict[int, _LogRange]:
    async def fetch_offsets(request: requests.KafkaRequest) -> dict[int, int]:
        rows = (await cluster.request(leader, request)).topics[0].partitions
        for row in rows:
            raise_for_code(row.error_code, f"the offsets of {topic}/{row.partition_index}")
        return {row.partition_index: row.offset for row in rows}

    numbers = list(stored)
    states = await _fetch_states(cluster, leader, topic, numbers)
    epochs = [
        (n, states[n].epoch, position.epoch if position and position.topic_id else states[n].epoch)
        for n, position in stored.items()
    ]
    list_offsets = partial(requests.list_offsets, {topic: numbers}, committed=True)
    first = await fetch_offsets(list_offsets(requests.EARLIEST))
    last = await fetch_offsets(list_offsets(requests.LATEST))
    if states[numbers[0]].topic_id:
        try:  # after the other two, because it fails if a leader was elected meanwhile
            ends = await fetch_offsets(requests.epoch_ends(topic, epochs))
            return {n: _LogRange(states[n], first[n], last[n], ends[n], True) for n in numbers}
        except RequestUnsupported:
            cluster.report_missing(capabilities.LEADER_EPOCHS)
    ends = await fetch_offsets(list_offsets(requests.LATEST, committed=False))
    return {n: _LogRange(states[n], first[n], last[n], ends[n], False) for n in numbers}


def _choose_offset(
    group: str,
    partition: TopicPartition,
    log: _LogRange,
    stored: Position | None,
    doubt: str,
    *,
    was_consumed: bool,
    starts_at_end: bool,
    reset: str | None,
) -> tuple[int, str]:
    """Return the offset at which to continue, and the reason for a reset."""
    topic, number = partition
    first, last = log.first, log.last
    if stored:
        loss, offset = _find_loss(stored, log)
        loss = loss or doubt
    elif doubt or was_consumed:
        loss = doubt or "its offset expired or was deleted, or the topic was recreated"
        offset = first
    else:
        loss = ""
        offset = last if starts_at_end else first
    if stored == Position(first - 1) and not was_consumed:
        # The stored offset of a consumer that had caught up may be that of the last marker.
        loss += ", but that is probably only a transaction marker"
    elif loss and reset is None:
        raise PositionLost(
            f"group {group} cannot continue in {topic}/{number}: {loss}. Fix: set its "
            "offsets with `kafka-consumer-groups.sh --reset-offsets`, or pass "
            "reset='earliest' or reset='latest' to Consumer"
        )
    elif loss and reset == "latest":
        offset = last
    return offset, loss


def _find_loss(stored: Position, log: _LogRange) -> tuple[str, int]:
    """Return why a position is invalid, or "", and the first offset that may be unhandled."""
    offset = f"its offset {stored.offset}"
    state, first, _, epoch_end, has_epochs = log
    has_ids = stored.topic_id.strip("0") and state.topic_id.strip("0")  # zeros also mean none
    if has_ids and stored.topic_id != state.topic_id:
        return f"{offset} is from another topic: this one was recreated, or offsets copied", first
    has_new_epoch = has_epochs and stored.topic_id and stored.epoch < state.epoch
    if has_new_epoch and 0 <= epoch_end < stored.offset:
        return f"{offset} was truncated from the log at {epoch_end}", max(first, epoch_end)
    if stored.offset > epoch_end:
        return f"{offset} is not in the log: the log was restored, or offsets copied", first
    if stored.offset < first:
        return f"the records from {offset} up to {first} were deleted, as by retention", first
    return "", stored.offset


class GroupHistory:
    """A decision log entry: a topic's initial partition count, then the partitions consumed.

    Brokers delete offsets with their topic and after `offsets.retention.minutes`. To tell that from
    a new group, the decision log lists the partitions for which a group has committed.
    """

    def __init__(self, log: Log, participant: str, group: str, topic: str) -> None:
        digest = hashlib.sha256(f"{topic}/{group}".encode()).hexdigest()[:32]
        self.group = group
        self._log = log
        self._key = f"{participant}/groups/{digest}"
        self._topic = topic
        self._stored: str | None = None

    async def read(self) -> tuple[int | None, Collection[int]]:
        """Return the initial partition count, or None for a new group, and the partitions."""
        self._stored = (await self._log.read_metadata()).get(self._key)
        numbers = [int(word) for word in (self._stored or "").split()]
        return numbers[0] if numbers else None, numbers[1:]

    async def note_missing_topic(self, cluster: KafkaCluster) -> None:
        """If a new group's topic does not exist yet, count all its partitions as added later."""
        try:
            await cluster.topic(self._topic)
        except RequestRefused as error:
            if error.code == KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                await self._log.exchange(self._key, "0", None)

    async def add(self, positions: Mapping[TopicPartition, Position]) -> None:
        """Note that the group has committed these positions."""
        initial_partitions = min(each.initial_partitions for each in positions.values())
        numbers = {str(each.partition) for each in positions}
        while missing := numbers.difference((self._stored or "").split()[1:]):
            value = " ".join([self._stored or str(initial_partitions), *sorted(missing, key=int)])
            self._stored = await self._log.exchange(self._key, value, self._stored) or None
