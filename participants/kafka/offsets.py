"""Commit consumer group offsets in a branch (KIP-98), with member fencing (KIP-447)."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import msgspec
from aiokafka import AIOKafkaConsumer  # type: ignore[import-untyped]

from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.kafka import messages, private
from syncpoint.participants.kafka.cluster import KafkaUnavailable, TopicPartition
from syncpoint.participants.kafka.course import PAUSE_FIRST, OpenBranch
from syncpoint.participants.kafka.messages import Code, code_name
from syncpoint.participants.kafka.refusals import GOES_AGAIN, refusal, worst


class Group(msgspec.Struct, frozen=True):
    """A consumer group and, optionally, the membership that the broker must verify."""

    name: str
    generation: int = -1
    member: str = ""
    instance: str | None = None

    @classmethod
    def of(cls, group: object) -> Group:
        """Convert a group id or a consumer. Raises `TransactionError` for anything else."""
        if isinstance(group, Group):
            return group
        if isinstance(group, str) and group:
            return cls(group)
        if not isinstance(group, AIOKafkaConsumer):
            raise TransactionError(
                "group must be the id of a consumer group or an AIOKafkaConsumer, not "
                f"{'empty' if group == '' else f'a {type(group).__name__}'}"
            )
        membership = private.membership_of(group)
        if membership is None:
            raise TransactionError(
                "the consumer belongs to no group: give it a group_id, and start it first"
            )
        return cls(*membership)


class Offsets:
    """Commits consumer offsets in the Kafka transaction of one branch."""

    def __init__(self, state: OpenBranch) -> None:
        self._course = state
        self._added: set[str] = set()

    @property
    def groups(self) -> tuple[str, ...]:
        """The groups whose offsets are part of the transaction."""
        return tuple(sorted(self._added))

    async def commit(self, offsets: Mapping[TopicPartition, tuple[int, str]], group: Group) -> None:
        """Send AddOffsetsToTxn, once per group, then TxnOffsetCommit, and wait for both.

        Raises `TransactionAborted` on a fatal broker error or at the deadline.
        """
        state = self._course
        producer = await state.begun()
        producer_fields = state.transactional_id, producer.producer_id, producer.epoch
        if group.name not in self._added:
            state.may_be_open = True
            add_request = messages.add_offsets(*producer_fields, group.name)
            await self._until_taken(
                lambda: state.cluster.ask_coordinator(
                    producer_fields[0], add_request, state.seconds_left
                ),
                f"group {group.name}",
            )
            self._added.add(group.name)
        topics: dict[str, list[tuple[int, int, str]]] = {}
        for topic_partition, (offset, metadata) in offsets.items():
            topics.setdefault(topic_partition.topic, []).append(
                (topic_partition.partition, offset, metadata)
            )
        commit_request = messages.commit_offsets(
            *producer_fields,
            topics,
            group=group.name,
            generation=group.generation,
            member=group.member,
            instance=group.instance,
        )
        await self._until_taken(
            lambda: state.cluster.ask_group_coordinator(
                group.name, commit_request, state.seconds_left
            ),
            f"group {group.name}",
        )

    async def _until_taken(self, send: Callable[[], Coroutine[Any, Any, Any]], target: str) -> None:
        """Repeat a request while its response has only retriable errors."""
        backoff = PAUSE_FIRST
        while True:
            try:
                code = worst(messages.codes_of(await send()))
                reason = f"{target}: {code_name(code)}"
            except KafkaUnavailable as error:
                code, reason = Code.NETWORK_EXCEPTION, str(error)
            if code == Code.NONE:
                return
            if code not in GOES_AGAIN:
                raise refusal(target, code)
            backoff = await self._course.pause(backoff, reason)
            self._course.raise_failure()
