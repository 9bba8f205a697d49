"""`partitioner`: keys reach the partitions that confluent-kafka or a function chooses."""

from __future__ import annotations

import asyncio
import secrets
import sys
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer

from syncpoint import ConfigurationError, Coordinator, TransactionError
from syncpoint.kafka import Kafka, Relay
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.kafka.outbox import create_outbox_table
from tests.support.participants.kafka.sending import SendingService
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.waiting import PATIENCE

KEYS = [*(b"account-%d" % number for number in range(40)), b"\xff\x00\x80"]


def confluent_partitions(
    servers: str, topic: str, keys: list[bytes | None], options: dict[str, str]
) -> dict[bytes | None, int]:
    found = {}

    def delivered(error: Any, record: Any) -> None:
        assert error is None
        found[keys[int(record.value())]] = record.partition()

    producer = Producer({"bootstrap.servers": servers, **options})
    for index, key in enumerate(keys):
        producer.produce(topic, b"%d" % index, key, on_delivery=delivered)
    assert producer.flush(PATIENCE) == 0
    return found


async def test_named_partitioners_agree_with_confluent_kafka(broker: Brokers) -> None:
    servers, topic = broker.bootstrap_servers, new_topic(broker, 5)
    cases: list[tuple[dict[str, str], dict[str, str], list[bytes | None]]] = [
        ({"partitioner": "consistent_random"}, {}, []),
        ({}, {"partitioner": "murmur2_random"}, [b""]),
        ({"partitioner": "consistent"}, {"partitioner": "consistent"}, [b"", None]),
        ({"partitioner": "murmur2"}, {"partitioner": "murmur2"}, [b"", None]),
    ]
    for ours, theirs, hashed_too in cases:
        keys = [*KEYS, *hashed_too]
        expected = await asyncio.to_thread(confluent_partitions, servers, topic, keys, theirs)
        store = SendingService(servers, topic, (), "memory:", **ours)
        async with store.coordinator, store.coordinator.transaction(timeout=PATIENCE):
            sent = {key: await store.events.send(topic, b"x", key) for key in keys}
        assert {key: future.result().partition for key, future in sent.items()} == expected


def test_synchronous_send_uses_the_function(broker: Brokers) -> None:
    topic = new_topic(broker, 3)
    answers = {None: 2, b"one": 1, b"beyond": 3, b"text": "1"}

    def choose(key: bytes | None, partitions: list[int], available: list[int]) -> Any:
        assert partitions == [0, 1, 2] and set(available) <= {0, 1, 2}
        return answers[key]

    store = SendingService(broker.bootstrap_servers, topic, partitioner=choose)

    @store.coordinator.transactional(timeout=PATIENCE)
    def send(key: bytes | None) -> Any:
        return store.events.blocking.send(topic, b"x", key)

    with store.coordinator.blocking:
        assert [send(key).result(PATIENCE).partition for key in (None, b"one")] == [2, 1]
        for key, problem in {
            b"beyond": "returned 3: it must return an int from 0 to 2",
            b"text": "returned a str",
            b"unknown": "raised KeyError",
        }.items():
            with pytest.raises(TransactionError, match=problem):
                send(key)


async def test_relay_uses_the_function_of_the_configuration_file(
    broker: Brokers, database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key that the function rejects holds back only its own topic."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    module, good, bad = f"keys_{secrets.token_hex(4)}", new_topic(broker, 3), new_topic(broker)
    (tmp_path / f"{module}.py").write_text("def choose(key, *partitions):\n    return int(key)\n")
    (tmp_path / "syncpoint.toml").write_text(f"""
        cluster = "shop"
        log = "memory:"
        [participants.ledger]
        kind = "postgresql"
        url = "{create_outbox_table(database)}"
        [participants.events]
        kind = "kafka"
        bootstrap_servers = "{broker.bootstrap_servers}"
        request_timeout = {PATIENCE}
        mode = "outbox"
        outbox = "ledger"
        partitioner = "{module}:choose"
    """)
    async with Coordinator.from_config(tmp_path / "syncpoint.toml") as coordinator:
        events = coordinator.participant("events", Kafka)
        async with coordinator.transaction(timeout=PATIENCE):
            for topic, key in ((bad, b"text"), (good, b"0"), (good, b"1"), (good, b"2")):
                await events.send(topic, b"x", key)
        relay = Relay(coordinator, events)
        assert await relay.once() == 3
    assert ["partitioner raised ValueError" in reason for reason in relay.held.values()] == [True]
    records = await read_committed(broker.bootstrap_servers, good)
    assert {record.key: record.partition for record in records} == {b"0": 0, b"1": 1, b"2": 2}


@pytest.mark.parametrize("partitioner", ["crc32", None, ["murmur2"]])
def test_unknown_partitioner_is_rejected(partitioner: Any) -> None:
    with pytest.raises(ConfigurationError, match="expected one of murmur2_random, "):
        Kafka("events", CLOSED_ADDRESS, mode="prepared", partitioner=partitioner)
