"""Cache of cluster metadata: the brokers, and the topics in use with their leaders.

There is no background refresh. Callers refresh when a response shows the cache to be stale, and
metadata older than `MAX_METADATA_AGE` is fetched again on use.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from syncpoint.coordinator.errors import ConfigurationError, TransactionError

from ..config import Address, KafkaConnectionConfig
from . import requests
from .pool import BrokerConnectionPool, KafkaUnavailable, RequestRetryBudget
from .requests import KafkaErrorCode, KafkaRequest, format_error_code
from .responses import required_acl

MAX_METADATA_AGE = 300.0
TOPIC_CREATION_TIMEOUT = 1.0
"""Seconds to keep looking up a missing topic, which brokers may create on first use."""


class RequestRefused(TransactionError):
    """A broker returned an error code that retrying alone will not change."""

    def __init__(self, code: int, operation: str, fix: str = "") -> None:
        acl = required_acl(code)
        fix = f"the principal needs {acl}" if acl else fix
        super().__init__(
            f"{operation}: {format_error_code(code)}" + (f". Fix: {fix}" if fix else "")
        )
        self.code = code
        self.name = format_error_code(code).partition(" ")[0]


class TopicMetadata(NamedTuple):
    """A topic's error code and partitions. `leaders` omits partitions that have no leader."""

    error: int
    partitions: Sequence[int]
    leaders: Mapping[int, int]


_MISSING = TopicMetadata(KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION, (), {})


class MetadataCache:
    """Cached brokers, topics and partition leaders of one cluster.

    Methods that contact a broker raise `KafkaUnavailable`, or `ConfigurationError` if the cluster
    id has changed.
    """

    def __init__(
        self, name: str, config: KafkaConnectionConfig, connections: BrokerConnectionPool
    ) -> None:
        self._name = name
        self._config = config
        self._connections = connections
        self._topics: dict[str, TopicMetadata] = {}
        self._used_topics: set[str] = set()
        self._fetched_at = float("-inf")
        self._fetch_lock = asyncio.Lock()
        self._fetch_count = 0
        self._failure: TransactionError | None = None
        self.identity = ""
        self.brokers: dict[int, Address] = {}

    async def refresh(self) -> None:
        """Fetch the metadata again.

        Concurrent calls share the result or error of one fetch that started after all of them.
        """
        needed = self._fetch_count + (2 if self._fetch_lock.locked() else 1)
        async with self._fetch_lock:
            if self._fetch_count < needed:
                await self._fetch()
            elif self._failure is not None:
                raise self._failure

    async def get_partitions(self, topic: str) -> Sequence[int]:
        """Return a topic's partitions, cached if possible. Raises `RequestRefused` if missing."""
        cached = self.cached_partitions(topic)
        if cached is not None:
            return cached
        retry = RequestRetryBudget(TOPIC_CREATION_TIMEOUT)
        while True:
            self._used_topics.add(topic)
            await self.refresh()
            known = self._topics.get(topic, _MISSING)
            if known.partitions and not known.error:
                return known.partitions
            may_appear = known.error in (
                KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
                KafkaErrorCode.LEADER_NOT_AVAILABLE,
                KafkaErrorCode.NONE,
            )
            if not may_appear or not await retry.back_off():
                self._used_topics.discard(topic)
                raise self._topic_error(topic, known.error)

    def cached_partitions(self, topic: str) -> Sequence[int] | None:
        """Return a topic's cached partitions, or None if a fetch is needed."""
        known = self._topics.get(topic, _MISSING)
        is_stale = asyncio.get_running_loop().time() - self._fetched_at > MAX_METADATA_AGE
        return None if known.error or is_stale else known.partitions

    def leader(self, topic: str, partition: int) -> int | None:
        node = self._topics.get(topic, _MISSING).leaders.get(partition)
        return node if node in self.brokers else None

    async def topic(self, name: str) -> TopicMetadata:
        """Fetch a topic's metadata without creating it. Raises `RequestRefused` if missing."""
        response = await self.request_any_broker(requests.metadata([name], create=False))
        metadata = _parse_topics(response)[name]
        if metadata.error:
            raise self._topic_error(name, metadata.error)
        return metadata

    async def _fetch(self) -> None:
        try:
            response = await self.request_any_broker(
                requests.metadata(sorted(self._used_topics), create=True)
            )
            self._update(response)
            self._failure = None
        except TransactionError as error:
            self._failure = error
            raise
        finally:
            self._fetch_count += 1

    def _update(self, response: Any) -> None:
        if not response.brokers:
            raise KafkaUnavailable(f"{self._name}: {self._config} knows of no broker yet")
        identity = f"kafka:{response.cluster_id}"
        if self.identity and identity != self.identity:
            raise ConfigurationError(
                f"participant {self._name!r}: {self._config} is another cluster ({identity}) "
                f"than at first ({self.identity}): correct bootstrap_servers"
            )
        self.identity = identity
        self.brokers = {node: (host, port) for node, host, port, *_ in response.brokers}
        self._topics = _parse_topics(response)
        self._fetched_at = asyncio.get_running_loop().time()

    async def request_any_broker(self, request: KafkaRequest, seconds: float | None = None) -> Any:
        """Try the known brokers, then the bootstrap servers, and return the first response.

        The timeout, `request_timeout` by default, is divided evenly among the addresses.
        """
        known = list(self.brokers.values())
        random.shuffle(known)
        config_error: ConfigurationError | None = None
        unavailable: KafkaUnavailable | None = None
        addresses = list(dict.fromkeys((*known, *self._config.servers)))
        limit = self._config.request_timeout if seconds is None else seconds
        for address in addresses:
            try:
                return await self._connections.request(address, request, limit / len(addresses))
            except KafkaUnavailable as error:
                unavailable = error
            except ConfigurationError as error:
                config_error = error
        raise config_error or unavailable or AssertionError("bootstrap_servers is never empty")

    def _topic_error(self, topic: str, code: int) -> RequestRefused:
        fix = "create it first" if code == KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION else ""
        return RequestRefused(code, f"{self._name}: topic {topic!r}", fix)


def _parse_topics(response: Any) -> dict[str, TopicMetadata]:
    return {
        name: TopicMetadata(
            error,
            sorted(number for _, number, *_ in partitions),
            {number: leader for _, number, leader, *_ in partitions if leader >= 0},
        )
        for error, name, _, partitions in response.topics
    }


# Aliases for the names of earlier releases.
Topic = TopicMetadata
