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

from .partitions import PartitionConsumer
from .scheduling import run_together

CHECK_INTERVAL = 2.0
"""Seconds between the checks for hung handlers."""


class PartitionTasks:
    """The partitions of one aiokafka client. They are consumed while `supervise` runs."""

    def __init__(self) -> None:
        self._running: dict[TopicPartition, tuple[PartitionConsumer, asyncio.Task[None]]] = {}
        self._waiting: dict[TopicPartition, PartitionConsumer] = {}
        self._has_changed = asyncio.Event()

    async def start(self, consumers: Sequence[PartitionConsumer]) -> None:
        """Commit an assignment's starting positions, and then let its records be handled."""
        self._waiting = {}
        for consumer in consumers:
            if consumer.partition not in self._running:
                # In a task, because a driver can lose its task's cancellation.
                await run_together(consumer.step(is_starting=True))
        self._waiting = {consumer.partition: consumer for consumer in consumers}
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
