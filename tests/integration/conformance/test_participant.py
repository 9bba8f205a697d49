"""Run the participant conformance checks against every adapter."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from syncpoint.coordinator.model import Outcome
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.testing import conformance
from syncpoint.testing.conformance import Harness
from tests.support.marks import long
from tests.support.participants.conformance_cases import conformance_cases
from tests.support.participants.kafka.sending import KafkaHarness
from tests.support.participants.memory_harness import MemoryHarness
from tests.support.participants.postgres.engines import DRIVERS, OTHER_DRIVERS, DriverApplication
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import DEFERRED_VIOLATION, PostgresHarness, clean_database
from tests.support.servers.postgres_tls import SecuredServer
from tests.support.servers.replicas import NO_FSYNC
from tests.support.uvloop_reruns import long_on_uvloop, on_uvloop

pytestmark = long_on_uvloop

ADAPTERS = ["memory", pytest.param("postgres", marks=on_uvloop), "postgres 15 over TLS", "kafka"]
ROUTES = [
    *(f"{driver}-direct" for driver in OTHER_DRIVERS),
    *(long(f"{driver}-{mode}") for driver in DRIVERS for mode in ("session", "transaction")),
]


class DriverHarness(PostgresHarness):
    """A database that is reached at `route`, through the sessions of an engine on any driver."""

    def __init__(self, url: str, route: str, driver: str) -> None:
        super().__init__(url)
        self._route = route
        self._application = DriverApplication(driver, behind_pooler=route != url)
        self._transactions = set()

    def participant(self) -> Participant:
        return self._application.participant("accounts", self._route, pool_size=4)

    async def write(self, participant: Participant) -> None:
        await self._execute(participant, "INSERT INTO entry (note) VALUES (NULL)")

    async def read(self, participant: Participant) -> None:
        await self._execute(participant, "SELECT count(*) FROM entry")

    async def fail(self, participant: Participant) -> None:
        await self._execute(participant, DEFERRED_VIOLATION)

    async def connections_in_use(self, participant: Participant) -> int:
        """Leave out idle connections: an engine or a pooler keeps them after `close`."""
        return max(self._application.checked_out, self.count_sessions("idle in transaction%"))

    async def _execute(self, participant: Participant, statement: str) -> None:
        if (transaction := active_transaction()) is not None:
            self._transactions.add(transaction)
            transaction.blocking = self._application.is_blocking
        if self._application.is_blocking:
            await asyncio.to_thread(self._application.execute_blocking, participant, statement)
        else:
            await self._application.execute(participant, statement)

    async def close(self) -> None:
        """Return the sessions to their engine, which a trial transaction leaves to its harness."""
        for transaction in self._transactions:
            if transaction.blocking:
                await asyncio.to_thread(transaction.hooks.run_after_end_blocking, Outcome.ABORTED)
            else:
                await transaction.hooks.run_after_end(Outcome.ABORTED)
        await self._application.close()


@pytest.fixture(scope="module")
def secured_server() -> Iterator[EmbeddedServer]:
    with SecuredServer(NO_FSYNC, major=15) as server:
        yield server


@pytest.fixture
def harness(request: pytest.FixtureRequest) -> Harness:
    match request.param:
        case "memory":
            return MemoryHarness()
        case "postgres":
            return PostgresHarness(request.getfixturevalue("database"))
        case "kafka":
            broker: Brokers = request.getfixturevalue("broker")
            kafka = KafkaHarness(broker.bootstrap_servers, request.getfixturevalue("topic"))
            new_brokers = request.getfixturevalue("new_brokers")
            kafka.start_other_cluster = lambda: new_brokers().bootstrap_servers
            return kafka
    return PostgresHarness(clean_database(request.getfixturevalue("secured_server")))


@pytest.mark.parametrize(
    ("harness", "check"), conformance_cases(ADAPTERS, "memory", "postgres"), indirect=["harness"]
)
async def test_conformance(check: conformance.Check, harness: Harness) -> None:
    await check(harness)


@pytest.fixture
async def driver_harness(request: pytest.FixtureRequest, database: str) -> AsyncIterator[Harness]:
    driver, mode = request.param.rsplit("-", 1)
    pooler = Pgbouncer([database], {"pool_mode": mode})
    try:
        route = database if mode == "direct" else pooler.start().urls[0]
        harness = DriverHarness(database, route, driver)
        yield harness
        await harness.close()
    finally:
        pooler.close()


@pytest.mark.parametrize(
    ("driver_harness", "check"), conformance_cases(ROUTES), indirect=["driver_harness"]
)
async def test_driver_conformance(check: conformance.Check, driver_harness: Harness) -> None:
    await check(driver_harness)
