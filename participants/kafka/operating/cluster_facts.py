"""Read a cluster's brokers, topics, settings and open transactions for `syncpoint check`.

Each broker is queried separately: settings and versions may differ, and a broker knows only the
transactions that it coordinates.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.model import BranchId, LogId, MemberId, TransactionId, Xid
from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.cluster import TopicPartition
from syncpoint.participants.kafka.connections import Connections, KafkaUnavailable
from syncpoint.participants.kafka.features import TRANSACTION_VERSION
from syncpoint.participants.kafka.guide import LIST_TRANSACTIONS_KEY
from syncpoint.participants.kafka.location import Address, Location
from syncpoint.participants.kafka.messages import Code
from syncpoint.participants.kafka.operating import requests
from syncpoint.participants.kafka.operating.lost_markers import LostMarker, lost_markers
from syncpoint.participants.kafka.operating.requests import BROKER, TOPIC

BROKER_SETTINGS = (
    "default.replication.factor",
    "min.insync.replicas",
    "offsets.retention.minutes",
    "transaction.max.timeout.ms",
    "transaction.state.log.min.isr",
    "transaction.state.log.replication.factor",
    "transactional.id.expiration.ms",
    "unclean.leader.election.enable",
)
TOPIC_SETTINGS = (
    "cleanup.policy",
    "min.insync.replicas",
    "retention.bytes",
    "retention.ms",
    "unclean.leader.election.enable",
)
TRANSACTION_LOG = "__transaction_state"

_ANSWER_SECONDS_MAX = 10.0
_AT_ONCE = 200
"""Maximum number of topics or ids in one request."""
_NEVER_BEGUN = (
    MemberId("0" * 16), TransactionId("00000000-0000-7000-8000-000000000000"), BranchId("0" * 16)
)  # fmt: skip


class Broker(msgspec.Struct, frozen=True):
    """One broker. `settings` is None if unauthorized; `error` is set if it is unreachable."""

    number: int
    address: str
    versions: Mapping[int, tuple[int, int]] = {}
    settings: Mapping[str, str] | None = None
    silent: str = ""


class Topic(msgspec.Struct, frozen=True):
    """One topic. `replicas` is the lowest replica count among its partitions."""

    name: str
    is_internal: bool
    replicas: int
    settings: Mapping[str, str] | None


class OpenTransaction(msgspec.Struct, frozen=True):
    """An open transaction and its age in `seconds`, which is None if unauthorized."""

    transactional_id: str
    seconds: float | None


class ClusterFacts(msgspec.Struct, frozen=True):
    """Snapshot of a cluster.

    `transactions` is None if the brokers cannot list them. `missing_acls` are those that recovery
    needs and the principal lacks.
    """

    brokers: Sequence[Broker]
    topics: Sequence[Topic]
    transactions: Sequence[OpenTransaction] | None
    lacking: Sequence[str]
    lost: Sequence[LostMarker] = ()
    transaction_version: int | None = None
    """The `transaction.version` feature level, or None if it was not queried."""

    def values(self, setting: str) -> dict[int, str]:
        """Return a setting's value by broker id, for the brokers that report it."""
        return {
            broker.number: broker.settings[setting]
            for broker in self.brokers
            if broker.settings is not None and setting in broker.settings
        }


async def read_cluster(
    connections: Connections, config: Location, log: LogId | None
) -> ClusterFacts:
    """Query every live broker. Read-only.

    Raises `KafkaUnavailable` or `ConfigurationError` if no bootstrap server responds. A broker that
    is unreachable at its advertised address is reported in the result.
    """
    first, response = await _meet(connections, config)
    addresses = {number: (host, port) for number, host, port, _ in sorted(response.brokers)}
    brokers = await asyncio.gather(
        *(_read_broker(connections, *item) for item in addresses.items())
    )
    alive = [addresses[item.number] for item in brokers if not item.silent]
    reader = _Reader(connections, first)
    topics = await reader.topics(response.topics)
    can_list = all(LIST_TRANSACTIONS_KEY in item.versions for item in brokers if not item.silent)
    if not can_list or not alive:
        return ClusterFacts(brokers, topics, None, ())
    scans = [await reader.transactions(address) for address in alive]
    transactions = [item for scan in scans for item in scan]
    leaders = {
        TopicPartition(name, number): addresses[leader]
        for _, name, _, partitions in response.topics
        for _, number, leader, *_ in partitions
        if addresses.get(leader) in alive
    }
    hanging = await lost_markers(reader.ask, leaders, alive)
    missing_acls = await reader.lacking(log)
    levels = (await reader.ask(first, messages.features())).levels
    version = levels.get(TRANSACTION_VERSION, 0)
    return ClusterFacts(brokers, topics, transactions, missing_acls, hanging, version)


async def _meet(connections: Connections, config: Location) -> tuple[Address, Any]:
    """Return the first bootstrap server that responds, and its Metadata response."""
    failure: Exception = KafkaUnavailable(f"{config} knows of no broker")
    for address in config.servers:
        try:
            response = await connections.ask(
                address, requests.every_topic(), config.request_timeout
            )
        except (KafkaUnavailable, ConfigurationError) as error:
            failure = error
            continue
        if response.brokers:
            return address, response
    raise failure


async def _read_broker(connections: Connections, number: int, endpoint: Address) -> Broker:
    address = f"{endpoint[0]}:{endpoint[1]}"
    try:
        versions = await connections.versions(endpoint)
        request = requests.describe_settings(BROKER, [str(number)], BROKER_SETTINGS)
        response = await connections.ask(endpoint, request, _ANSWER_SECONDS_MAX)
    except (KafkaUnavailable, ConfigurationError) as error:
        return Broker(number, address, silent=one_line(error))
    return Broker(number, address, versions, _read_settings(response)[str(number)])


def _read_settings(response: Any) -> dict[str, Mapping[str, str] | None]:
    """Return the settings by topic or broker name, with None where unauthorized."""
    return {
        result.resource_name: None
        if result.error_code
        else {config.name: config.value for config in result.configs}
        for result in response.results
    }


def _in_turns(names: Collection[str]) -> Iterator[list[str]]:
    """Split names into lists that fit in one request."""
    rest = iter(names)
    while chunk := list(islice(rest, _AT_ONCE)):
        yield chunk


class _Reader:
    """Sends the check's requests, using the bootstrap broker when any broker will do."""

    def __init__(self, connections: Connections, first: Address) -> None:
        self._connections = connections
        self._first = first

    async def topics(self, metadata: Iterable[Any]) -> list[Topic]:
        """Return the visible topics of a Metadata response, with their settings."""
        visible = {
            name: (is_internal, min(len(partition[3]) for partition in partitions))
            for code, name, is_internal, partitions in metadata
            if not code and partitions
        }
        settings: dict[str, Mapping[str, str] | None] = {}
        for names in _in_turns(visible):
            request = requests.describe_settings(TOPIC, names, TOPIC_SETTINGS)
            settings |= _read_settings(await self.ask(self._first, request))
        return [Topic(name, *facts, settings.get(name)) for name, facts in sorted(visible.items())]

    async def transactions(self, address: Address) -> list[OpenTransaction]:
        """Return the open transactions that the broker at `address` coordinates."""
        listed = await self.ask(address, messages.list_transactions(["Ongoing"]))
        names = [name for name, *_ in listed.transaction_states]
        now_ms, ages = time.time() * 1000, {}
        for chunk in _in_turns(names):
            response = await self.ask(address, messages.describe_transactions(chunk))
            for code, name, _, _, started_ms, *_ in response.transaction_states:
                if not code and started_ms >= 0:
                    ages[name] = max(now_ms - started_ms, 0) / 1000
        return [OpenTransaction(name, ages.get(name)) for name in names]

    async def lacking(self, log: LogId | None) -> list[str]:
        """Probe for missing ACLs. Brokers authorize first, so the resources need not exist."""
        missing = []
        if log is not None:
            request = messages.describe_transactions([str(Xid(log, *_NEVER_BEGUN))])
            ((code, *_),) = (await self.ask(self._first, request)).transaction_states
            if code == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED:
                missing.append(f"DESCRIBE on transactional ids that begin with {Xid.prefix(log)}")
        request = messages.metadata([TRANSACTION_LOG], create=False)
        ((code, *_),) = (await self.ask(self._first, request)).topics
        if code == Code.TOPIC_AUTHORIZATION_FAILED:
            missing.append(f"DESCRIBE on topic {TRANSACTION_LOG}")
        return missing

    async def ask(self, address: Address, request: messages.Request) -> Any:
        return await self._connections.ask(address, request, _ANSWER_SECONDS_MAX)
