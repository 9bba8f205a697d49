"""Measure consumer groups repeatedly, and decide whether their lag is overdue.

A record's timestamp does not tell how long it has waited for its consumer: the producer chooses it,
and an outbox or an open transaction may have delayed the record. So a record's age counts from the
measurement that first saw it. Only the records that precede all measurements have their timestamp's
age, which makes them overdue only if their partition does not advance.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.statistics.consumers import GroupStatus, PartitionStatus
from syncpoint.coordinator.engine.statistics.stats import DueWork
from syncpoint.coordinator.errors import ConfigurationError

from .due import get_outbox, read_or_explain

if TYPE_CHECKING:
    from syncpoint.participants.kafka import Kafka

NOT_READ = "they have not been read yet"
STANDSTILL_SECONDS = 3.0
"""How long a partition must not advance before an old timestamp makes it overdue."""
AGE_PRECISION = 0.02
"""The least distance between remembered end offsets, as a share of the oldest one's age."""


class ConsumerWatch:
    """The consumer groups of a coordinator's outboxes, as of the latest `measure`."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._groups: dict[str, list[GroupStatus]] = {}
        self._histories: dict[str, dict[tuple[str, str, int], LagHistory]] = {}
        self.due: list[DueWork] = []
        self.unreadable: dict[str, str] = {}
        """Why a participant's groups are unknown, by its name."""
        self._oldest_errors: dict[str, dict[str, str]] = {}
        self._denied: set[str] = set()

    @property
    def outboxes(self) -> dict[str, Kafka]:
        """The participants in mode `outbox`, by name."""
        return {
            participant.name: cast("Kafka", participant)
            for participant in self._coordinator.participants
            if get_outbox(participant) is not None
        }

    @property
    def groups(self) -> list[GroupStatus]:
        """The groups of all readable outboxes."""
        readable = sorted(self._groups.keys() - self.unreadable.keys())
        return [group for name in readable for group in self._groups[name]]

    def get_oldest_error(self, group: GroupStatus) -> str:
        """Return the error class of a group's oldest dead letter, or "" if it has none."""
        return self._oldest_errors[group.participant].get(group.group, "")

    def explain_unknown(self, participant: str) -> str:
        """Return why a participant's groups are not current, or "".

        A daemon needs no access to the tables, so one that never had it reports nothing.
        """
        if participant in self._groups:
            return self.unreadable.get(participant, "")
        if participant in self._denied or participant not in self.outboxes:
            return ""
        return self.unreadable.get(participant, NOT_READ)

    async def measure(self) -> None:
        """Read all groups again."""
        found = await asyncio.gather(*map(self._measure_outbox, self.outboxes.values()))
        self.due = [work for due in found for work in due]

    async def measure_conclusively(self) -> list[DueWork]:
        """Measure for a command: a second time, if a partition with old records may be stopped."""
        await self.measure()
        overdue_after = self._coordinator.settings.overdue_after
        if any(group.age_seconds > overdue_after for group in self.groups):
            await asyncio.sleep(STANDSTILL_SECONDS)
            await self.measure()
        return self.due

    async def _measure_outbox(self, events: Kafka) -> list[DueWork]:
        name = events.name
        due = await read_or_explain("consumer", name, partial(self._read, events))
        if due and due[0].name == name:
            self.unreadable[name] = due[0].problem
            return due if self._groups.get(name) else []  # most outboxes have no consumers
        self.unreadable.pop(name, None)
        return due

    async def _read(self, events: Kafka) -> list[DueWork]:
        from syncpoint.participants.kafka.consumer import status  # needs aiokafka

        try:
            found = await status.read_groups(events)
        except ConfigurationError:
            self._denied.add(events.name)
            raise
        self._oldest_errors[events.name] = {
            group.group: letter.error_type
            for group in found
            if group.dead_letters
            for letter in await status.list_dead_letters(events, group.group, limit=1)
        }
        now = asyncio.get_running_loop().time()
        overdue_after = self._coordinator.settings.overdue_after
        previous = self._histories.get(events.name, {})
        histories = self._histories[events.name] = {}
        groups = self._groups[events.name] = []
        due = []
        for group in found:
            partitions = []
            is_overdue = False
            for partition in group.partitions:
                key = group.group, partition.topic, partition.partition
                history = histories[key] = previous.get(key) or LagHistory()
                age, waited = history.observe(partition, now)
                partitions.append(replace(partition, age_seconds=age))
                is_overdue |= waited > overdue_after
            groups.append(replace(group, partitions=partitions))
            due += [*_describe_lag(groups[-1], is_overdue), _describe_dead_letters(group)]
        return due


class LagHistory:
    """The times at which a partition's unhandled records were first seen."""

    def __init__(self) -> None:
        self._ends: deque[tuple[int, float]] = deque()
        self._initial: PartitionStatus | None = None

    def observe(self, status: PartitionStatus, now: float) -> tuple[float, float]:
        """Return the first unhandled record's age, and how much of it counts as being overdue."""
        if status.end_offset is None:
            return 0.0, 0.0
        initial = self._initial = self._initial or status
        ends = self._ends
        if not status.lag:
            ends.clear()
            return 0.0, 0.0
        while ends and not status.offset < ends[0][0] <= status.end_offset:
            ends.popleft()
        if not ends or now - ends[-1][1] > AGE_PRECISION * (now - ends[0][1]):
            ends.append((status.end_offset, now))
        end, seen_at = ends[0]
        watched = now - seen_at
        if not initial.lag or end != initial.end_offset:
            return watched, watched
        age = max(status.age_seconds, watched)
        is_stopped = status.offset == initial.offset and watched >= STANDSTILL_SECONDS
        return age, age if is_stopped else watched


def _describe_lag(group: GroupStatus, is_overdue: bool) -> Iterator[DueWork]:
    """Yield the measured lag, and then each topic that it omits as `participant/group/topic`."""
    if group.measured_lag is None:
        is_monitored = any(each.monitored for each in group.partitions)
        yield DueWork("consumer", group.name, problem=group.problem, monitored=is_monitored)
        return
    failures = (
        f"{each.topic}/{each.partition} at offset {each.failed_offset} fails with {each.failure}"
        for each in group.failing
    )
    yield DueWork(
        "consumer",
        group.name,
        group.measured_lag,
        group.age_seconds,
        is_overdue,
        capped=bool(group.problem and group.measured_lag),
        failure=next(failures, ""),
    )
    for topic, each in group.problems.items():
        yield DueWork(
            "consumer", f"{group.name}/{topic}", problem=each.problem, monitored=each.monitored
        )


def _describe_dead_letters(group: GroupStatus) -> DueWork:
    """Count any dead letter as overdue, since only an operator removes it."""
    count = group.dead_letters
    return DueWork("dead_letter", group.name, count, group.dead_letter_seconds, count > 0)
