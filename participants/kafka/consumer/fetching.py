"""Pass the records that aiokafka has fetched to their partitions.

aiokafka holds at most one fetch's result for each partition, as the broker has sent it. This module
wakes only the partitions that have one, and limits the bytes that they unpack.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, NoReturn

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.structs import ConsumerRecord

from ..client import aiokafka_compat
from .failures import translate_client_errors
from .positions import PartitionAssignment

POLL_TIMEOUT = 0.5
RESERVED_BYTES = 32 * 2**20
"""Divided evenly among a member's partitions, so that blocked ones cannot starve the others."""
SHARED_BYTES = 32 * 2**20
"""A partition may exceed its reserved part while the member holds less than this."""
BUSY_FETCH_WAIT_MS = 50
BUSY_SECONDS = 1.0
"""Time without unpacking after which a backlog no longer shortens the fetches."""


class FetchedRecords:
    """The fetched records of one aiokafka client, which was created with `options`."""

    def __init__(self, client: AIOKafkaConsumer, options: Mapping[str, Any]) -> None:
        self._client = client
        self._max_records: int | None = options["max_poll_records"]
        self._fetch_wait_ms: int = options["fetch_max_wait_ms"]
        self._waiting: dict[TopicPartition, asyncio.Event] = {}
        self._unpacked_bytes: dict[TopicPartition, int] = {}
        self._busy_until: dict[TopicPartition, float] = {}

    async def dispatch(self) -> NoReturn:
        """Wake the partitions that each fetch has data for, until cancelled."""
        while True:
            with translate_client_errors():
                await aiokafka_compat.wait_for_fetch(self._client, POLL_TIMEOUT)
            for partition in aiokafka_compat.get_fetched_partitions(self._client):
                if wakeup := self._waiting.get(partition):
                    wakeup.set()
            self._adjust_fetch_wait()

    async def wait(self, assignment: PartitionAssignment, seconds: float | None) -> None:
        """Wait until a partition has data, is revoked or needs a claim, or for `seconds`."""
        partition = assignment.partition
        if partition in aiokafka_compat.get_fetched_partitions(self._client):
            return
        self._waiting[partition] = assignment.wakeup
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await assignment.wakeup.wait()
        finally:
            assignment.wakeup.clear()
            del self._waiting[partition]

    async def unpack(
        self, partition: TopicPartition, offset: int
    ) -> tuple[list[ConsumerRecord], int | None]:
        """Return the result of `unpack_records`. Its bytes count until `release`."""
        take = partial(self._take, partition)
        with translate_client_errors():
            result = await aiokafka_compat.unpack_records(self._client, partition, offset, take)
        self._busy_until[partition] = asyncio.get_running_loop().time() + BUSY_SECONDS
        self._adjust_fetch_wait()
        return result

    def release(self, partition: TopicPartition) -> None:
        """Note that a partition no longer holds unpacked records."""
        self._unpacked_bytes.pop(partition, None)

    def _take(
        self, partition: TopicPartition, records: Iterable[ConsumerRecord]
    ) -> list[ConsumerRecord]:
        reserved = RESERVED_BYTES // max(len(self._client.assignment()), 1)
        limit = max(reserved, SHARED_BYTES - sum(self._unpacked_bytes.values()))
        taken = []
        size = 0
        for record in islice(records, self._max_records):
            taken.append(record)
            size += len(record.key or b"") + len(record.value or b"")
            for name, value in record.headers:
                size += len(name) + len(value or b"")
            if size >= limit:
                break
        self._unpacked_bytes[partition] = size
        return taken

    def _adjust_fetch_wait(self) -> None:
        """Shorten the long poll while a partition is working through a fetch's result.

        aiokafka leaves that partition out of its requests, and sends a broker one at a time. The
        partition's next fetch therefore waits for a request that has only idle partitions.
        """
        now = asyncio.get_running_loop().time()
        fetched = aiokafka_compat.get_fetched_partitions(self._client)
        wait_ms = self._fetch_wait_ms
        if any(self._busy_until.get(partition, now) > now for partition in fetched):
            wait_ms = min(wait_ms, BUSY_FETCH_WAIT_MS)
        aiokafka_compat.set_fetch_wait(self._client, wait_ms)
