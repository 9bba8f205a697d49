"""A service that writes to databases and sends records, for tests that verify both."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiokafka.admin import AIOKafkaAdminClient

from syncpoint import Coordinator, Settings, TransactionAborted
from syncpoint.coordinator.model import Branch
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.transaction.transaction import RunningTransaction
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.client.pool import BrokerConnection
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.postgres import PostgreSQL
from tests.support.servers.kafka import new_topic, read_committed, read_visible
from tests.support.servers.kafka_versions import MODE
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until

QUICK = Settings(sweep_interval=0.1, heartbeat_interval=0.1, max_backoff=0.5)
OVERSIZED_BYTES = 2**21
"""More than a broker accepts in one record by default."""
ENTER = "INSERT INTO entry (note) VALUES (%s)"


class SendingService:
    """`events` and, for each url, a database `db0`, `db1`, ..., under one coordinator."""

    def __init__(
        self, servers: str, topic: str, urls: Sequence[str] = (), log: str = "memory:", **how: Any
    ) -> None:
        self.servers = servers
        self.topic = topic
        self.urls = urls
        self.databases = [
            PostgreSQL(f"db{number}", url, pool_size=4) for number, url in enumerate(urls)
        ]
        self.events = Kafka("events", servers, **{"mode": MODE, "request_timeout": PATIENCE, **how})
        self.coordinator = Coordinator(
            log, cluster="store", participants=[*self.databases, self.events], settings=QUICK
        )

    async def sell(self, note: str) -> None:
        """Insert a row into every database and send a record, in the current transaction."""
        for database in self.databases:
            await (await database.connection()).execute(ENTER.encode(), (note,))
        await self.events.send(self.topic, note.encode(), key=note.encode())

    async def sold(self) -> list[set[str]]:
        """Return the committed notes of each database and of the topic."""
        rows = [query(url, "SELECT note FROM entry") for url in self.urls]
        records = await read_committed(self.servers, self.topic)
        return [*({str(row[0]) for row in table} for table in rows), values(records)]

    def nothing_is_prepared(self) -> bool:
        return all(gids(url) == [] for url in self.urls)


async def id_in_use(events: Kafka, branch: Branch) -> str:
    """Wait until a local branch has a transactional id, and return it."""
    assert events._manager is not None
    if not await events._manager.id_pool.is_available():
        return str(branch.xid)
    used = events._manager.id_pool._in_use
    await until(lambda: branch.id in used)
    return used[branch.id].transactional_id


def values(records: Sequence[Any]) -> set[str]:
    """Return the decoded record values, and assert that they are unique."""
    decoded = [record.value.decode() for record in records]
    assert len(decoded) == len(set(decoded)), "duplicate record"
    return set(decoded)


@asynccontextmanager
async def open_cluster(servers: str) -> AsyncIterator[KafkaCluster]:
    """Yield a separate cluster client for the test's own requests."""
    cluster = KafkaCluster("test", KafkaConnectionConfig.from_options("test", servers))
    await cluster.open()
    try:
        yield cluster
    finally:
        await cluster.close()


async def ids_in_states(servers: str, *states: str) -> set[str]:
    """Return the transactional ids in these states, from all brokers."""
    async with open_cluster(servers) as cluster:
        responses = await cluster.request_all_brokers(lambda: requests.list_transactions(states))
    return {name for response in responses for name, *_ in response.transaction_states}


async def wait_for_markers(servers: str) -> None:
    """Wait until the markers of all ended transactions have reached their partitions.

    Call this before killing or stopping a single broker: if it restarts with markers pending it may
    lose them, and committed records stay invisible (KAFKA-20734).
    """

    async def are_written() -> bool:
        return not await ids_in_states(servers, "PrepareCommit", "PrepareAbort")

    await until(are_written)


def time_out_waits_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make waits time out two seconds before the transaction's deadline, instead of 50 ms.

    On a busy machine 50 ms is too short, and the error would name the deadline instead of the wait.
    """
    begin = RunningTransaction.__init__

    def begin_early(self: RunningTransaction, *arguments: Any, **options: Any) -> None:
        begin(self, *arguments, **options)
        self.waits_end = self.deadline - 2

    monkeypatch.setattr(RunningTransaction, "__init__", begin_early)


class RequestRecorder:
    """Records the names of the requests that a participant sends after `watch` is called."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def watch(self, events: Kafka) -> None:
        manager = events._manager
        assert manager is not None
        original = manager.cluster.request

        async def watched(node: int, request: requests.KafkaRequest, *rest: Any) -> Any:
            self.names.append(request.name)
            return await original(node, request, *rest)

        connection_to = manager.cluster.connection_to

        def watched_connection(transactional_id: str) -> Any:
            connection = connection_to(transactional_id)
            return None if connection is None else _RecordingConnection(connection, self.names)

        manager.cluster.request = watched  # type: ignore[method-assign]
        manager.cluster.connection_to = watched_connection  # type: ignore[method-assign]


class _RecordingConnection:
    """Records the requests sent on a connection's fast path."""

    def __init__(self, connection: BrokerConnection, names: list[str]) -> None:
        self._connection = connection
        self._names = names

    def send(self, request: requests.KafkaRequest, until: float) -> asyncio.Future[Any]:
        self._names.append(request.name)
        return self._connection.send(request, until)


class KafkaHarness:
    """A topic adapted to the participant conformance suite."""

    start_other_cluster: Callable[[], str]

    def __init__(self, servers: str, topic: str) -> None:
        self.servers = servers
        self.topic = topic
        self._managers: dict[Participant, Any] = {}
        """Kept to count connections after `close`, when the participant has dropped its manager."""

    def participant(self) -> Kafka:
        return Kafka("events", self.servers, mode="prepared", max_request_size=2 * OVERSIZED_BYTES)

    def other_participant(self) -> Kafka:
        return Kafka("events", self.start_other_cluster(), mode="prepared")

    async def snapshot(self) -> object:
        admin = AIOKafkaAdminClient(bootstrap_servers=self.servers)
        await admin.start()
        try:
            return {topic for topic in await admin.list_topics() if not topic.startswith("__")}
        finally:
            await admin.close()

    async def disconnect(self, participant: Participant) -> None:
        assert isinstance(participant, Kafka)
        pool = participant._manager.cluster._connections
        await asyncio.gather(*(item.abort() for items in pool._open.values() for item in items))

    async def write(self, participant: Participant) -> None:
        assert isinstance(participant, Kafka)
        await participant.send(self.topic, b"written")

    async def read(self, participant: Participant) -> None:
        assert isinstance(participant, Kafka)
        await participant.send_batch(participant.create_batch(), self.topic, partition=0)

    async def count(self) -> int:
        await wait_for_markers(self.servers)
        return len(await read_visible(self.servers, self.topic))

    async def fail(self, participant: Participant) -> None:
        assert isinstance(participant, Kafka)
        await (await participant.send(self.topic, b"written"))
        with pytest.raises(TransactionAborted):
            await (await participant.send(self.topic, b"x" * OVERSIZED_BYTES))

    async def connections_in_use(self, participant: Participant) -> int:
        """Count the producers of branches, which share connections, or after `close` those."""
        assert isinstance(participant, Kafka)
        if (manager := participant._manager) is not None:
            self._managers[participant] = manager
            return len({*manager.open_branches, *manager._prepared_at, *manager.id_pool.held})
        pool = self._managers[participant].cluster._connections
        return sum(map(len, (*pool._open.values(), pool._retired)))


def new_partitioned_topic(brokers: Any, **settings: object) -> str:
    """Create a topic with three partitions."""
    return new_topic(brokers, 3, **settings)
