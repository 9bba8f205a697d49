"""Run the participant conformance checks against every adapter."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.coordinator.participant import Participant
from syncpoint.participants import conformance
from syncpoint.participants.conformance import Harness
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.memory import Memory, MemoryStore
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.participants.kafka.sending import KafkaHarness
from tests.support.servers.postgres import PostgresHarness, new_database
from tests.support.servers.postgres_tls import SecuredServer
from tests.support.servers.replicas import NO_FSYNC


class MemoryHarness:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.writes = 0

    def participant(self) -> Memory:
        return Memory("stock", self.store)

    async def write(self, participant: Participant) -> None:
        assert isinstance(participant, Memory)
        self.writes += 1
        await participant.put(f"key {self.writes}", self.writes)

    async def read(self, participant: Participant) -> None:
        assert isinstance(participant, Memory)
        await participant.get("key 1")

    async def count(self) -> int:
        return len(self.store.committed)


@pytest.fixture(scope="module")
def secured_server() -> Iterator[EmbeddedServer]:
    with SecuredServer(NO_FSYNC, major=15) as server:
        yield server


@pytest.fixture(params=["memory", "postgres", "postgres 15 over TLS", "kafka"])
def harness(request: pytest.FixtureRequest) -> Harness:
    match request.param:
        case "memory":
            return MemoryHarness()
        case "postgres":
            return PostgresHarness(request.getfixturevalue("database"))
        case "kafka":
            broker: Brokers = request.getfixturevalue("broker")
            return KafkaHarness(broker.bootstrap_servers, request.getfixturevalue("topic"))
    return PostgresHarness(new_database(request.getfixturevalue("secured_server")))


@pytest.mark.parametrize("check", conformance.CHECKS, ids=lambda check: check.__name__)
async def test_conformance(check: conformance.Check, harness: Harness) -> None:
    await check(harness)
