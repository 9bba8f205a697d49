"""A relay is killed at every effect boundary of its transaction, and another one takes over.

At every point, consumers get each row exactly once and in order.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from syncpoint.participants.kafka.embedded import Brokers
from tests.integration.kafka.relay_crash import RelayCrashScenario
from tests.support.marks import long
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    running_relay,
    until_published,
)
from tests.support.participants.kafka.relay_process import ROWS_MAX, RelayCrashPlan, RelayForkServer
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until

POINTS = [
    ("sent", 1),
    long("sent", ROWS_MAX),
    long("prepare:before", 1),
    long("prepare:before", 2),
    long("prepare:after", 1),
    long("prepare:after", 2),
    ("decide:before", 1),
    long("decide:after", 1),
    long("ask:before", 1),
    ("ask:after", 1),
    long("record-answer:before", 1),
    ("record-answer:after", 1),
    long("commit:before", 1),
    long("commit:after", 1),
]
SERVICE_POINTS = [("decide:before", False), ("decide:after", True), long("commit:after", True)]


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
        await until(lambda: not gids(second_database))
    balance = query(second_database, "SELECT balance FROM account WHERE id = 'alice'")
    assert balance == [(99 if is_sent else 100,)]
    await check_exactly_once(shop.servers, topic, [("key", 7)] if is_sent else [])
