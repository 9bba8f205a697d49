"""Run a task for each of a member's partitions, across rebalances.

A handler can outlast its assignment. Only its own partition waits for it, which keeps a record that
hangs from taking another thread at each rebalance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

from aiokafka import TopicPartition

from syncpoint.coordinator.runtime.scheduling import run_together

from .partitions import PartitionConsumer

CHECK_INTERVAL = 2.0
"""Seconds between the checks for hung handlers."""


class PartitionTasks:
    """The partitions of one aiokafka client. They are consumed while `supervise` runs."""

    def __init__(self) -> None:
        self._running: dict[TopicPartition, tuple[PartitionConsumer, asyncio.Task[None]]] = {}
        self._waiting: dict[TopicPartition, PartitionConsumer] = {}
        self._has_changed = asyncio.Event()

    async def start(
        self, consumers: Sequence[PartitionConsumer], *, claims_all_first: bool
    ) -> None:
        """Claim an assignment's partitions, and let each be consumed as soon as it is claimed.

        With `claims_all_first`, no record is handled before each partition has had its attempt.
        """
        self._waiting = {}
        held: list[PartitionConsumer] = []
        admit = held.extend if claims_all_first else self._admit
        # By leader too, so that a broker's outage fails only the claims that need it.
        batches: dict[tuple[str, int | None], list[PartitionConsumer]] = {}
        for consumer in consumers:
            if consumer.partition in self._running:
                admit([consumer])
            else:
                batches.setdefault((consumer.partition.topic, consumer.leader), []).append(consumer)
        unclaimed = []
        for batch in batches.values():
            claimed: list[PartitionConsumer] = []
            if len(batch) > 1:
                # In a task, because a driver can lose its task's cancellation.
                (claimed,) = await run_together(PartitionConsumer.claim_together(batch))
                admit(claimed)
            unclaimed += [each for each in batch if each not in claimed]
        for consumer in unclaimed:
            await run_together(consumer.step(is_starting=True))
            admit([consumer])
        self._admit(held)

    def _admit(self, consumers: Sequence[PartitionConsumer]) -> None:
        self._waiting |= {consumer.partition: consumer for consumer in consumers}
        self._has_changed.set()

    async def supervise(self) -> NoReturn:
        """Run the partitions until one of them raises, or until cancelled."""
        try:
            while True:
                self._has_changed.clear()
                self._update_tasks()
                with suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_INTERVAL):
                        await self._has_changed.wait()
                if not self._has_changed.is_set():
                    for consumer, _ in self._running.values():
                        consumer.report_if_hung()
        finally:
            tasks = [task for _, task in self._running.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _update_tasks(self) -> None:
        for partition, (_, task) in list(self._running.items()):
            if task.done():
                del self._running[partition]
                task.result()
        for partition in [each for each in self._waiting if each not in self._running]:
            consumer = self._waiting.pop(partition)
            task = asyncio.create_task(consumer.consume())
            task.add_done_callback(lambda _: self._has_changed.set())
            self._running[partition] = consumer, task
