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
from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.connections import Connections, KafkaUnavailable
from syncpoint.participants.kafka.location import Address, Location
from syncpoint.participants.kafka.messages import Code, Request, code_name
from syncpoint.participants.kafka.patience import Patience
from syncpoint.participants.kafka.replies import right_needed

METADATA_SECONDS_MAX = 300.0
CREATION_SECONDS_MAX = 1.0
"""Seconds to keep looking up a missing topic, which brokers may create on first use."""


class RequestRefused(TransactionError):
    """A broker returned an error code that retrying alone will not change."""

    def __init__(self, code: int, operation: str, fix: str = "") -> None:
        acl = right_needed(code)
        fix = f"the principal needs {acl}" if acl else fix
        super().__init__(f"{operation}: {code_name(code)}" + (f". Fix: {fix}" if fix else ""))
        self.code = code
        self.name = code_name(code).partition(" ")[0]


class Topic(NamedTuple):
    """A topic's error code and partitions. `leaders` omits partitions that have no leader."""

    error: int
    partitions: Sequence[int]
    leaders: Mapping[int, int]


_MISSING = Topic(Code.UNKNOWN_TOPIC_OR_PARTITION, (), {})


class Metadata:
    """Cached brokers, topics and partition leaders of one cluster.

    Methods that contact a broker raise `KafkaUnavailable`, or `ConfigurationError` if the cluster
    id has changed.
    """

    def __init__(self, name: str, config: Location, connections: Connections) -> None:
        self._name = name
        self._location = config
        self._connections = connections
        self._topics: dict[str, Topic] = {}
        self._used: set[str] = set()
        self._fetched = float("-inf")
        self._fetching = asyncio.Lock()
        self._fetches = 0
        self._failure: TransactionError | None = None
        self.identity = ""
        self.brokers: dict[int, Address] = {}

    async def refresh(self) -> None:
        """Fetch the metadata again.

        Concurrent calls share the result or error of one fetch that started after all of them.
        """
        needed = self._fetches + (2 if self._fetching.locked() else 1)
        async with self._fetching:
            if self._fetches < needed:
                await self._fetch()
            elif self._failure is not None:
                raise self._failure

    async def partitions_of(self, topic: str) -> Sequence[int]:
        """Return a topic's partitions, cached if possible. Raises `RequestRefused` if missing."""
        cached = self.partitions_at_hand(topic)
        if cached is not None:
            return cached
        retry = Patience(CREATION_SECONDS_MAX)
        while True:
            self._used.add(topic)
            await self.refresh()
            known = self._topics.get(topic, _MISSING)
            if known.partitions and not known.error:
                return known.partitions
            may_appear = known.error in (
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                Code.LEADER_NOT_AVAILABLE,
                Code.NONE,
            )
            if not may_appear or not await retry.pause():
                self._used.discard(topic)
                raise self._no_topic(topic, known.error)

    def partitions_at_hand(self, topic: str) -> Sequence[int] | None:
        """Return a topic's cached partitions, or None if a fetch is needed."""
        known = self._topics.get(topic, _MISSING)
        is_stale = asyncio.get_running_loop().time() - self._fetched > METADATA_SECONDS_MAX
        return None if known.error or is_stale else known.partitions

    def leader(self, topic: str, partition: int) -> int | None:
        node = self._topics.get(topic, _MISSING).leaders.get(partition)
        return node if node in self.brokers else None

    async def topic(self, name: str) -> Topic:
        """Fetch a topic's metadata without creating it. Raises `RequestRefused` if missing."""
        response = await self.ask_anyone(messages.metadata([name], create=False))
        metadata = _read_topics(response)[name]
        if metadata.error:
            raise self._no_topic(name, metadata.error)
        return metadata

    async def _fetch(self) -> None:
        try:
            response = await self.ask_anyone(messages.metadata(sorted(self._used), create=True))
            self._take(response)
            self._failure = None
        except TransactionError as error:
            self._failure = error
            raise
        finally:
            self._fetches += 1

    def _take(self, response: Any) -> None:
        if not response.brokers:
            raise KafkaUnavailable(f"{self._name}: {self._location} knows of no broker yet")
        identity = f"kafka:{response.cluster_id}"
        if self.identity and identity != self.identity:
            raise ConfigurationError(
                f"participant {self._name!r}: {self._location} is another cluster ({identity}) "
                f"than at first ({self.identity}): correct bootstrap_servers"
            )
        self.identity = identity
        self.brokers = {node: (host, port) for node, host, port, *_ in response.brokers}
        self._topics = _read_topics(response)
        self._fetched = asyncio.get_running_loop().time()

    async def ask_anyone(self, request: Request, seconds: float | None = None) -> Any:
        """Try the known brokers, then the bootstrap servers, and return the first response.

        The timeout, `request_timeout` by default, is divided evenly among the addresses.
        """
        known = list(self.brokers.values())
        random.shuffle(known)
        config_error: ConfigurationError | None = None
        unavailable: KafkaUnavailable | None = None
        addresses = list(dict.fromkeys((*known, *self._location.servers)))
        limit = self._location.request_timeout if seconds is None else seconds
        for address in addresses:
            try:
                return await self._connections.ask(address, request, limit / len(addresses))
            except KafkaUnavailable as error:
                unavailable = error
            except ConfigurationError as error:
                config_error = error
        raise config_error or unavailable or AssertionError("bootstrap_servers is never empty")

    def _no_topic(self, topic: str, code: int) -> RequestRefused:
        fix = "create it first" if code == Code.UNKNOWN_TOPIC_OR_PARTITION else ""
        return RequestRefused(code, f"{self._name}: topic {topic!r}", fix)


def _read_topics(response: Any) -> dict[str, Topic]:
    return {
        name: Topic(
            error,
            sorted(number for _, number, *_ in partitions),
            {number: leader for _, number, leader, *_ in partitions if leader >= 0},
        )
        for error, name, _, partitions in response.topics
    }
