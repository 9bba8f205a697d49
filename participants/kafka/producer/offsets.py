"""Consumer offsets that commit with a branch's Kafka transaction."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import msgspec
from aiokafka import AIOKafkaConsumer

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.runtime.retry import Backoff

from ..client import aiokafka_compat, requests
from ..client.cluster import (
    KafkaUnavailable,
    TopicPartition,
)
from ..client.failures import (
    RETRIABLE_ERRORS,
    abort_error,
    most_severe_code,
)
from ..client.requests import KafkaErrorCode, format_error_code
from .state import (
    INITIAL_BACKOFF,
    MAX_BACKOFF,
    ProducerState,
)


class OffsetCommitter:
    """Commits consumer offsets in a branch's transaction (KIP-98), fencing members (KIP-447)."""

    def __init__(self, state: ProducerState) -> None:
        self._state = state
        self._added_groups: set[str] = set()
        self._partitions: set[tuple[str, int]] = set()
        self._unanswered: dict[tuple[str, TopicPartition], tuple[int, str]] = {}
        """The offsets, by group and partition, that a late TxnOffsetCommit may write again."""

    @property
    def groups(self) -> tuple[str, ...]:
        """The groups whose offsets are part of the transaction."""
        return tuple(sorted(self._added_groups))

    @property
    def partitions(self) -> tuple[tuple[str, int], ...]:
        """The topics and partitions of those offsets."""
        return tuple(sorted(self._partitions))

    async def commit(
        self, offsets: Mapping[TopicPartition, tuple[int, str]], group: GroupMembership
    ) -> None:
        """Send AddOffsetsToTxn, once per group, then TxnOffsetCommit, and wait for both.

        Raises `TransactionAborted` on a fatal broker error, at the deadline, or if an unanswered
        request could take effect too late.
        """
        state = self._state
        producer = await state.wait_initialized()
        self._reject_overwritable(offsets, group.name)
        producer_fields = state.transactional_id, producer.producer_id, producer.epoch
        if group.name not in self._added_groups:
            # Set first, because the request opens the transaction even if its response is lost.
            state.may_be_open = True
            add_request = requests.add_offsets(*producer_fields, group.name)
            await self._send_with_retry(
                lambda: state.cluster.request_coordinator(
                    producer_fields[0], add_request, state.remaining
                ),
                f"group {group.name}",
            )
            self._added_groups.add(group.name)
        topics: dict[str, list[tuple[int, int, str]]] = {}
        for topic_partition, (offset, metadata) in offsets.items():
            # MessagePack's encoder rejects subclasses of `str` and `int`.
            self._partitions.add(
                (str.__str__(topic_partition.topic), int(topic_partition.partition))
            )
            topics.setdefault(topic_partition.topic, []).append(
                (topic_partition.partition, offset, metadata)
            )
        commit_request = requests.commit_offsets(
            *producer_fields,
            topics,
            group=group.name,
            generation=group.generation,
            member=group.member,
            instance=group.instance,
        )
        has_late_copy = await self._send_with_retry(
            lambda: state.cluster.request_group_coordinator(
                group.name, commit_request, state.remaining
            ),
            f"group {group.name}",
        )
        if has_late_copy:
            for partition, offset_and_metadata in offsets.items():
                self._unanswered[group.name, partition] = offset_and_metadata

    def _reject_overwritable(
        self, offsets: Mapping[TopicPartition, tuple[int, str]], group: str
    ) -> None:
        """Raise a retryable `TransactionAborted` if a late request could replace an offset."""
        for partition, offset in offsets.items():
            if self._unanswered.get((group, partition), offset) != offset:
                raise TransactionAborted(
                    f"an unanswered TxnOffsetCommit of group {group} could still overwrite the new "
                    f"offset of {partition.topic}/{partition.partition}: run the transaction again",
                    retryable=True,
                )

    async def _send_with_retry(
        self, send: Callable[[], Coroutine[Any, Any, Any]], target: str
    ) -> bool:
        """Repeat a request after retriable errors. Return whether a copy may still arrive."""
        has_late_copy = False
        backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        while True:
            try:
                code = most_severe_code(requests.error_codes(await send()))
                reason = f"{target}: {format_error_code(code)}"
            except KafkaUnavailable as error:
                self._state.require_resendable(error)
                has_late_copy |= error.sent
                code = KafkaErrorCode.NETWORK_EXCEPTION
                reason = str(error)
            if code == KafkaErrorCode.NONE:
                return has_late_copy
            if code not in RETRIABLE_ERRORS:
                raise abort_error(target, code)
            await self._state.back_off(backoff, reason)
            self._state.raise_if_failed()


class GroupMembership(msgspec.Struct, frozen=True):
    """A consumer group and, optionally, the membership that the broker must verify."""

    name: str
    generation: int = -1
    member: str = ""
    instance: str | None = None

    @classmethod
    def from_argument(cls, group: object) -> GroupMembership:
        """Convert a group id or a consumer. Raises `TransactionError` for anything else."""
        if isinstance(group, GroupMembership):
            return group
        if isinstance(group, str) and group:
            return cls(group)
        if not isinstance(group, AIOKafkaConsumer):
            raise TransactionError(
                "group must be the id of a consumer group or an AIOKafkaConsumer, not "
                f"{'empty' if group == '' else f'a {type(group).__name__}'}"
            )
        membership = aiokafka_compat.membership_of(group)
        if membership is None:
            raise TransactionError(
                "the consumer belongs to no group: give it a group_id, and start it first"
            )
        return cls(*membership)
