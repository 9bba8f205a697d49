"""A relay is killed at every effect boundary of its transaction, and another one takes over.

At every point, consumers get each row exactly once and in order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncpoint.participants.kafka.embedded import Brokers
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    running_relay,
    until_published,
)
from tests.support.participants.kafka.relay_process import ROWS_MAX, RelayCrashPlan, RelayForkServer
from tests.support.servers.postgres import gids, query

POINTS = [
    ("sent", 1),
    ("sent", ROWS_MAX),
    ("prepare:before", 1),
    ("prepare:before", 2),
    ("prepare:after", 1),
    ("prepare:after", 2),
    ("decide:before", 1),
    ("decide:after", 1),
    ("ask:before", 1),
    ("ask:after", 1),
    ("record-answer:before", 1),
    ("record-answer:after", 1),
    ("commit:before", 1),
    ("commit:after", 1),
]


@pytest.fixture(scope="module")
def relays() -> Iterator[RelayForkServer]:
    with RelayForkServer() as relays:
        yield relays


SERVICE_POINTS = [("decide:before", False), ("decide:after", True), ("commit:after", True)]


class RelayCrashScenario:
    """A shop, a relay to kill and its successor, all sharing one log."""

    def __init__(
        self, database: str, broker: Brokers, topic: str, relays: RelayForkServer, log: str
    ) -> None:
        self.shop = Shop(create_outbox_table(database), broker.bootstrap_servers, log=log)
        self.topic = topic
        self._relays = relays
        self._log = log

    async def kill_and_go_on(self, point: str, occurrence: int, kind: str = "relay") -> None:
        """Send, have a relay killed, send more, and have another relay publish all."""
        sent = [(f"key-{number % 2}", number) for number in range(12)]
        shop = self.shop
        async with shop.coordinator:
            await shop.send(self.topic, sent[: ROWS_MAX + 2])
        self._relays.kill(
            RelayCrashPlan(
                database=shop.database, servers=shop.servers, log=self._log,
                point=point, occurrence=occurrence, kind=kind,
            )
        )  # fmt: skip
        async with shop.coordinator:
            await shop.send(self.topic, sent[ROWS_MAX + 2 :])
            async with running_relay(shop.relay(ROWS_MAX)):
                await until_published(shop.database)
        await check_exactly_once(shop.servers, self.topic, sent)
        assert rows(shop.database) == []


@pytest.fixture
def scenario(
    database: str, broker: Brokers, topic: str, relays: RelayForkServer, tmp_path: Path
) -> RelayCrashScenario:
    return RelayCrashScenario(database, broker, topic, relays, f"sqlite:///{tmp_path}/log.db")


@pytest.mark.parametrize(("point", "occurrence"), POINTS)
async def test_relay_crash_publishes_every_row_once(
    scenario: RelayCrashScenario, point: str, occurrence: int
) -> None:
    await scenario.kill_and_go_on(point, occurrence)


async def test_planted_bug_relay_deletes_before_sending(scenario: RelayCrashScenario) -> None:
    with pytest.raises(AssertionError, match="lost: key-0"):
        await scenario.kill_and_go_on("sent", 1, "deletes first")


async def test_planted_bug_relay_deletes_after_sending(scenario: RelayCrashScenario) -> None:
    with pytest.raises(AssertionError, match="doubled: key-0"):
        await scenario.kill_and_go_on("record-answer:after", 1, "deletes after")


@pytest.mark.parametrize(("point", "is_sent"), SERVICE_POINTS)
async def test_outbox_record_follows_outcome_of_crashed_service(
    point: str,
    is_sent: bool,
    database: str,
    second_database: str,
    broker: Brokers,
    topic: str,
    relays: RelayForkServer,
    tmp_path: Path,
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    shop = Shop(
        create_outbox_table(database), broker.bootstrap_servers, log=log, other=second_database
    )
    relays.kill(
        RelayCrashPlan(
            database=database, servers=shop.servers, log=log, point=point, kind="service",
            other=second_database, topic=topic, value=7,
        )
    )  # fmt: skip
    async with shop.coordinator, running_relay(shop.relay()):
        await until_published(database)
        while gids(second_database):
            await asyncio.sleep(0.02)
    balance = query(second_database, "SELECT balance FROM account WHERE id = 'alice'")
    assert balance == [(99 if is_sent else 100,)]
    await check_exactly_once(shop.servers, topic, [("key", 7)] if is_sent else [])
