"""Faults while sending: lost responses, killed brokers, deleted topics and dead processes.

In every case, consumers and databases get all of a transaction or none of it, and nothing twice.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiokafka import TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.kafka import KafkaUnavailable
from syncpoint.participants.kafka.client import aiokafka_compat, requests
from syncpoint.participants.kafka.client.pool import BrokerConnection
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.marks import long
from tests.support.participants.kafka.sending import (
    KafkaHarness,
    SendingService,
    values,
    wait_for_markers,
)
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until

ROOT = Path(__file__).parents[3]
RESTART_TIMEOUT = 90.0


@pytest.fixture
async def store(broker: Brokers, topic: str) -> AsyncIterator[SendingService]:
    store = SendingService(broker.bootstrap_servers, topic)
    async with store.coordinator:
        yield store


class MessageDropper:
    """Drops the first request with the given name, or its response if `answer` is true."""

    def __init__(self, store: SendingService, name: str, *, answer: bool) -> None:
        opened = store.events._manager
        assert opened is not None
        self._send_request = opened.cluster.request
        self._name = name
        self._drops_response = answer
        self.count = 0
        opened.cluster.request = self  # type: ignore[method-assign, assignment]
        opened.cluster.connection_to = lambda _: None  # type: ignore[method-assign]

    async def __call__(self, node: int, request: requests.KafkaRequest, *rest: Any) -> Any:
        if request.name != self._name:
            return await self._send_request(node, request, *rest)
        self.count += 1
        if self.count > 1:
            return await self._send_request(node, request, *rest)
        if self._drops_response:
            await self._send_request(node, request, *rest)
        raise KafkaUnavailable(f"{self._name} was lost", sent=self._drops_response)


@pytest.mark.parametrize("answer", [True, False], ids=["answer", "request"])
@pytest.mark.parametrize(
    "name",
    [long("AddPartitionsToTxn"), "Produce", long("AddOffsetsToTxn"), "TxnOffsetCommit", "EndTxn"],
)
@pytest.mark.kafka4  # test_late_requests.py covers single-use ids
async def test_lost_message_is_retried_without_duplicates(
    store: SendingService, name: str, answer: bool
) -> None:
    dropper = MessageDropper(store, name, answer=answer)
    async with store.coordinator.transaction(timeout=PATIENCE):
        sent = await store.events.send(store.topic, b"one")
        await sent
        later = await store.events.send(store.topic, b"two")
        where = TopicPartition(store.topic, 0)
        await store.events.send_offsets({where: 1}, f"group {store.topic}")
    assert dropper.count >= 2
    assert [record.value for record in await read_committed(store.servers, store.topic)] == [
        b"one",
        b"two",
    ]
    assert sent.result().offset in (0, -1) and later.result().offset == 1


@pytest.mark.parametrize("is_silent", [False, True], ids=["lost", "silent"])
async def test_commit_is_retried_on_another_connection(
    broker: Brokers, topic: str, is_silent: bool
) -> None:
    """The first attempt takes the fast path, over an existing connection."""
    store = SendingService(broker.bootstrap_servers, topic)
    used: list[BrokerConnection] = []
    async with store.coordinator:
        opened = store.events._manager
        assert opened is not None
        connection_to = opened.cluster.connection_to

        def failing(transactional_id: str) -> BrokerConnection | None:
            connection = connection_to(transactional_id)
            if connection is not None:
                transport = connection._transport
                fail = transport.pause_reading if is_silent else transport.abort
                asyncio.get_running_loop().call_soon(fail)  # when the request has left
                used.append(connection)
            return connection

        opened.cluster.connection_to = failing  # type: ignore[method-assign]
        async with store.coordinator.transaction(timeout=PATIENCE):
            await (await store.events.send(store.topic, b"one"))
            # Only now, because a commit is retried however often it times out.
            impatient = msgspec.structs.replace(opened.cluster._config, request_timeout=1)
            opened.cluster._config = opened.cluster._connections._config = impatient
        assert [connection.is_connected for connection in used] == [False]
    assert values(await read_committed(store.servers, store.topic)) == {"one"}


async def test_init_producer_id_is_not_retried_after_lost_response(store: SendingService) -> None:
    """The first request might come late, and would abort what the second one began."""
    store.events._manager.id_pool._notes = None  # without a pool, the branch has only one id
    dropper = MessageDropper(store, "InitProducerId", answer=True)
    with pytest.raises(TransactionAborted, match="InitProducerId was lost") as raised:
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.events.send(store.topic, b"one")
    assert raised.value.retryable and dropper.count == 1
    assert await read_committed(store.servers, store.topic) == []


@pytest.mark.parametrize(
    "name",
    [
        "InitProducerId",
        "AddPartitionsToTxn",
        *map(long, ("FindCoordinator", "Produce", "AddOffsetsToTxn", "TxnOffsetCommit")),
    ],
)
@pytest.mark.kafka4  # test_late_requests.py covers single-use ids
async def test_unanswered_request_is_given_up_before_the_deadline(
    broker: Brokers, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = SendingService(broker.bootstrap_servers, topic)
    send = BrokerConnection.send
    contents: list[bytes] = []

    def silence_first(
        connection: BrokerConnection, request: requests.KafkaRequest, deadline: float
    ) -> Any:
        if request.name == name:
            if not contents:
                connection._transport.pause_reading()
            contents.append(request.content)
        return send(connection, request, deadline)

    async with store.coordinator:
        cluster = await store.events._connect_cluster()
        await cluster.get_partitions(topic)
        impatient = msgspec.structs.replace(cluster._config, request_timeout=2)
        cluster._config = cluster._connections._config = impatient
        monkeypatch.setattr(BrokerConnection, "send", silence_first)
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.events.send(topic, b"one")
            await store.events.send_offsets({TopicPartition(topic, 0): 1}, f"group {topic}")
    assert len(contents) >= 2
    if name == "InitProducerId":
        assert contents[0] not in contents[1:], "the id must not be used again"
    assert values(await read_committed(store.servers, topic)) == {"one"}


@pytest.mark.parametrize(
    "error",
    [socket.gaierror(socket.EAI_NONAME, "unknown name"), RuntimeError("no OAuth token")],
    ids=["name", "token"],
)
async def test_failure_to_reconnect_is_retried(
    store: SendingService, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = aiokafka_compat.connect
    errors = [error] * 5
    sent = ["before"]

    async def fail_at_first(*arguments: Any) -> Any:
        if errors:
            raise errors.pop()
        return await connect(*arguments)

    async with store.coordinator.transaction(timeout=PATIENCE):
        await (await store.events.send(store.topic, b"before"))
        monkeypatch.setattr(aiokafka_compat, "connect", fail_at_first)
        while errors:  # a connection that a sweep was just opening survives the first time
            await KafkaHarness(store.servers, store.topic).disconnect(store.events)
            sent.append(f"after {len(sent)}")
            await (await store.events.send(store.topic, sent[-1].encode()))
    assert values(await read_committed(store.servers, store.topic)) == set(sent)


async def test_init_producer_id_is_retried_if_never_sent(store: SendingService) -> None:
    dropper = MessageDropper(store, "InitProducerId", answer=False)
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.events.send(store.topic, b"one")
    assert dropper.count == 2
    assert values(await read_committed(store.servers, store.topic)) == {"one"}


@pytest.mark.long
async def test_broker_killed_during_send(store: SendingService, broker: Brokers) -> None:
    """A transaction with enough time waits for the restart; others fail near their deadline."""
    async with store.coordinator.transaction(timeout=RESTART_TIMEOUT):
        await (await store.events.send(store.topic, b"before"))
        await asyncio.to_thread(broker.kill)
        waiting = await store.events.send(store.topic, b"while")
        with pytest.raises(TransactionAborted, match=r"deadline was near|cannot reach") as raised:
            async with store.coordinator.transaction(
                timeout=PATIENCE, propagation="requires_new"
            ) as inner:
                inner.waits_end = inner.loop.time() + 1  # no broker responds until it has failed
                await store.events.send(store.topic, b"never", partition=0)
        assert raised.value.retryable
        await asyncio.to_thread(broker.start)
        await waiting
        await store.events.send(store.topic, b"after")
    records = await read_committed(store.servers, store.topic)
    assert [record.value for record in records] == [b"before", b"while", b"after"]


async def _delete(servers: str, topic: str) -> None:
    """Delete a topic, and wait until it is gone."""
    administrator = AIOKafkaAdminClient(bootstrap_servers=servers)
    await administrator.start()
    try:
        await administrator.delete_topics([topic])

        async def is_gone() -> bool:
            return topic not in await administrator.list_topics()

        await until(is_gone)
    finally:
        await administrator.close()


async def test_deleted_topic_votes_no(store: SendingService, broker: Brokers) -> None:
    other = new_topic(broker)
    with pytest.raises(TransactionAborted, match=f"topic '{store.topic}'") as raised:
        async with store.coordinator.transaction(timeout=PATIENCE):
            await (await store.events.send(other, b"kept"))
            await (await store.events.send(store.topic, b"one"))
            await _delete(store.servers, store.topic)
            with suppress(TransactionError):  # it depends on what was requested meanwhile
                await store.events.send(store.topic, b"two")
    assert not raised.value.retryable
    assert await read_committed(store.servers, other) == []


async def test_recreated_topic_votes_no(store: SendingService) -> None:
    """What was written to the old one is lost: the rest must not be committed without it."""
    with pytest.raises(TransactionAborted, match="was recreated") as raised:
        async with store.coordinator.transaction(timeout=PATIENCE):
            await (await store.events.send(store.topic, b"one"))
            await _delete(store.servers, store.topic)
            administrator = AIOKafkaAdminClient(bootstrap_servers=store.servers)
            await administrator.start()
            await administrator.create_topics([NewTopic(store.topic, 1, 1)])
            await administrator.close()
            await store.events.send(store.topic, b"two")
    assert raised.value.retryable
    assert await read_committed(store.servers, store.topic) == []


SELL = """
import asyncio, os, signal, sys
from syncpoint.coordinator.runtime import failpoint
from tests.support.participants.kafka.sending import SendingService

log, servers, topic, database, mode, point = sys.argv[1:]

def die(reached):
    if reached == point:
        os.kill(os.getpid(), signal.SIGKILL)

async def main():
    store = SendingService(servers, topic, (database,), log, mode=mode)
    await store.coordinator.open(sweep=False)
    failpoint.install(die)
    async with store.coordinator.transaction(timeout=60):
        await store.sell("one")
        if point == "body":
            while await store.events.send(topic, b"more"):
                await (await store.events.send(topic, b"most"))
                die("body")
    raise AssertionError("it survived")

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("mode", "point", "notes"),
    [
        ("prepared", "decide:after", {"one"}),
        long("last_resource", "body", set()),
    ],
)
async def test_sweep_completes_branches_of_killed_process(
    broker: Brokers,
    topic: str,
    database: str,
    tmp_path: Path,
    mode: str,
    point: str,
    notes: set[str],
) -> None:
    """`tests/faults/crash` kills at every boundary, and recovers with the command instead."""
    log = f"sqlite:///{tmp_path / 'log.db'}"
    arguments = (log, broker.bootstrap_servers, topic, database, mode, point)
    assert await asyncio.to_thread(_run, *arguments) == -signal.SIGKILL
    store = SendingService(broker.bootstrap_servers, topic, (database,), log, mode=mode)
    async with store.coordinator:
        await until(lambda: not gids(database))
        await read_committed(store.servers, topic)  # returns once no transaction is open
    await wait_for_markers(store.servers)
    assert await store.sold() == [notes, notes]
    assert query(database, "SELECT count(*) FROM entry") == [(len(notes),)]


def _run(*arguments: str) -> int:
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-W", "ignore", "-c", SELL, *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode
