"""Mode `outbox` without the relay: sent records become rows of the transaction's database.

No broker runs, since sending needs none.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.participant import Level
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.outbox import MAX_ROWS_PER_INSERT, Outbox
from syncpoint.participants.memory import Memory
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.kafka.outbox import (
    TABLE,
    UNREACHABLE_BROKER,
    Shop,
    create_outbox_table,
    rows,
)
from tests.support.servers.postgres import query


@pytest.fixture
async def shop(database: str) -> AsyncIterator[Shop]:
    shop = Shop(create_outbox_table(database))
    async with shop.coordinator:
        yield shop


def columns(database: str, *names: str) -> list[tuple[object, ...]]:
    return query(database, f"SELECT {', '.join(names)} FROM {TABLE} ORDER BY id")


async def test_outbox_row_exists_only_if_transaction_commits(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        connection = await shop.ledger.connection()
        await connection.execute("INSERT INTO entry (note) VALUES ('with it')")
        future = await shop.events.send("transfers", b"30", key=b"alice")
        assert future.done() and future.result() is None
    with pytest.raises(ZeroDivisionError):
        async with shop.coordinator.transaction():
            await shop.events.send("transfers", b"31", key=b"alice")
            _ = 1 // 0
    assert columns(shop.database, "participant", "topic", "key", "value") == [
        ("events", "transfers", b"alice", b"30")
    ]
    assert query(shop.database, "SELECT note FROM entry") == [("with it",)]


async def test_outbox_row_stores_exactly_the_given_fields(shop: Shop) -> None:
    headers = [("a", b"1"), ("b", None), ("a", b"\0")]
    async with shop.coordinator.transaction():
        await shop.events.send("t", b"v", b"k", 3, 1_700_000_000_000, headers)
        await shop.events.send("t", key=b"gone")
    assert columns(
        shop.database,
        "partition", "key", "value", "timestamp_ms", "header_keys", "header_values",
    ) == [
        (3, b"k", b"v", 1_700_000_000_000, ["a", "b", "a"], [b"1", None, b"\0"]),
        (None, b"gone", None, None, None, None),
    ]  # fmt: skip


async def test_outbox_batch_keeps_order(shop: Shop) -> None:
    count = MAX_ROWS_PER_INSERT + 1
    async with shop.coordinator.transaction():
        batch = shop.events.create_batch()
        for number in range(count):
            assert batch.append(value=b"%d" % number) is not None
        assert (await shop.events.send_batch(batch, "t", partition=1)).done()
        empty = await shop.events.send_batch(shop.events.create_batch(), "t", partition=1)
        assert empty.done()
    assert columns(shop.database, "partition", "value") == [(1, b"%d" % n) for n in range(count)]


async def test_outbox_blocking_api_writes_same_rows(shop: Shop) -> None:
    def work() -> None:
        blocking = shop.events.blocking
        with shop.coordinator.blocking.transaction():
            assert blocking.send("t", b"1", headers=[("h", b"2")]).result() is None
            batch = blocking.create_batch()
            batch.append(value=b"3")
            assert blocking.send_batch(batch, "t", partition=0).result() is None
        expected = "send_offsets is not possible in mode outbox"
        with (
            pytest.raises(TransactionAborted, match=expected),
            shop.coordinator.blocking.transaction(),
            pytest.raises(TransactionError, match=expected),
        ):
            blocking.send_offsets({}, "group")

    await asyncio.to_thread(work)
    assert columns(shop.database, "value", "header_keys") == [(b"1", ["h"]), (b"3", None)]


async def test_outbox_rows_roll_back_with_savepoint(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        connection = await shop.ledger.connection()
        await shop.events.send("t", b"stays")
        with pytest.raises(ZeroDivisionError):
            async with connection.transaction():
                await shop.events.send("t", b"goes")
                _ = 1 // 0
    assert columns(shop.database, "value") == [(b"stays",)]


INVALID_SENDS: dict[str, Callable[[Any], Any]] = {
    "topic must be a str, not None": lambda events: events.send(None, b"1"),
    "topic is 'a b'": lambda events: events.send("a b", b"1"),
    "value must be bytes, a str or None, not a dict": lambda events: events.send("t", {}),
    "json cannot be encoded": lambda events: events.send("t", json=object()),
    "key must be bytes, a str or None, not an? int": lambda events: events.send("t", b"1", 5),
    "max_request_size allows": lambda events: events.send("t", bytes(2_000_000)),
    "partition is -1": lambda events: events.send("t", b"1", partition=-1),
    "partition must be an int, not None": lambda events: events.send_batch(
        events.create_batch(), "t", partition=None
    ),
    "batch is not from create_batch": lambda events: events.send_batch(
        b"1", "t", partition=0
    ),
    "send_offsets is not possible in mode outbox": lambda events: events.send_offsets({}, "group"),
}  # fmt: skip


@pytest.mark.parametrize("said", INVALID_SENDS)
async def test_outbox_swallowed_send_error_aborts_transaction(shop: Shop, said: str) -> None:
    with pytest.raises(TransactionAborted, match=said):
        async with shop.coordinator.transaction():
            await shop.events.send("t", b"a good one")
            with pytest.raises(TransactionError, match=said):
                await INVALID_SENDS[said](shop.events)
    assert rows(shop.database) == []


async def test_outbox_driver_error_aborts_transaction(shop: Shop) -> None:
    with pytest.raises(TransactionAborted, match="NUL"):
        async with shop.coordinator.transaction():
            await shop.events.send("t", b"a good one")
            with pytest.raises(psycopg.DataError):
                await shop.events.send("t", b"1", headers=[("a\0", b"1")])
    assert rows(shop.database) == []


async def test_outbox_missing_table_names_command_and_aborts(shop: Shop) -> None:
    query(shop.database, f"DROP TABLE {TABLE}")
    with pytest.raises(TransactionAborted):
        async with shop.coordinator.transaction():
            with pytest.raises(ConfigurationError, match="`syncpoint outbox create events`"):
                await shop.events.send("t", b"1")
    assert query(shop.database, f"SELECT to_regclass('{TABLE}')") == [(None,)]


async def test_outbox_send_outside_transaction_is_rejected(shop: Shop) -> None:
    with pytest.raises(TransactionError, match=r"events\.send\(\) was called outside a transac"):
        await shop.events.send("t", b"1")


async def test_outbox_works_with_custom_row_factory(database: str) -> None:
    async def configure(connection: psycopg.AsyncConnection[Any]) -> None:
        connection.row_factory = dict_row

    ledger = PostgreSQL("ledger", create_outbox_table(database), configure=configure)
    events = Kafka("events", UNREACHABLE_BROKER, mode="outbox", outbox=ledger)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    async with coordinator, coordinator.transaction():
        await events.send("t", b"1")
    assert events._outbox is not None
    ((topic, count, _, age),) = [
        (backlog.topic, backlog.rows, backlog.first_id, backlog.oldest_seconds)
        for backlog in await events._outbox.backlog()
    ]
    assert (topic, count) == ("t", 1) and 0 <= age < 30


def test_outbox_database_is_resolved_by_name_from_config(database: str, tmp_path: Path) -> None:
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "memory:"\n[participants.events]\nkind = "kafka"\n'
        f'bootstrap_servers = "{UNREACHABLE_BROKER}"\nmode = "outbox"\noutbox = "ledger"\n'
        f'[participants.ledger]\nkind = "postgresql"\nurl = "{database}"\n'
    )
    coordinator = Coordinator.from_config(path)
    events, ledger = coordinator.participants
    assert isinstance(events, Kafka) and events._outbox is not None
    assert events._outbox.database is ledger


def create_coordinator(*participants: Any) -> None:
    Coordinator("memory:", cluster="shop", participants=participants)


def test_outbox_rejects_invalid_database() -> None:
    ledger = PostgreSQL("ledger", f"postgresql://nobody@{CLOSED_ADDRESS}/none")
    for outbox, others, expected in (
        ("ledger", [], "'ledger' is not a participant of this coordinator, which has no others"),
        ("ledgr", [ledger], "'ledgr' is not a participant of this coordinator, which has ledger"),
        (ledger, [], "'ledger' is not a participant"),
        (ledger, [PostgreSQL("ledger", "dbname=other")], "'ledger' is not a participant"),
        ("stock", [Memory("stock")], "'stock' is a Memory, which cannot hold rows"),
    ):
        events = Kafka("events", UNREACHABLE_BROKER, mode="outbox", outbox=outbox)
        with pytest.raises(ConfigurationError, match=expected):
            create_coordinator(events, *others)
    for outbox, expected in (
        (None, "name a PostgreSQL participant"),
        (5, "outbox is 5: give a Post"),
    ):
        with pytest.raises(ConfigurationError, match=expected):
            Kafka("events", UNREACHABLE_BROKER, mode="outbox", outbox=outbox)
    with pytest.raises(ConfigurationError, match="has no effect in mode prepared"):
        Kafka("events", UNREACHABLE_BROKER, mode="prepared", outbox=ledger)


def test_outbox_rejects_second_participant_for_same_cluster() -> None:
    ledger = PostgreSQL("ledger", f"postgresql://nobody@{CLOSED_ADDRESS}/none")
    events = Kafka("events", "a:9092,b:9092", mode="outbox", outbox=ledger)
    with pytest.raises(ConfigurationError, match="are one Kafka cluster"):
        create_coordinator(ledger, events, Kafka("audit", "b:9092", mode="prepared"))
    create_coordinator(ledger, events, Kafka("audit", "c:9092", mode="prepared"))


async def test_outbox_without_coordinator_is_reported() -> None:
    events = Kafka("events", UNREACHABLE_BROKER, mode="outbox", outbox="ledger")
    assert events._outbox is not None
    with pytest.raises(ConfigurationError, match="once both are in Coordinator"):
        await events._outbox.backlog()


async def test_outbox_check_reports_missing_table_and_old_rows(database: str) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    ledger = PostgreSQL("ledger", database)
    events = Kafka("events", "a:1", mode="outbox", outbox=ledger)._outbox
    audit = Kafka("audit", "b:1", mode="outbox", outbox=ledger)._outbox
    assert events is not None and audit is not None

    async def check_outbox(outbox: Outbox) -> tuple[Level, str, str]:
        (finding,) = await outbox.check()
        return finding.level, finding.message, finding.fix

    level, message, fix = await check_outbox(events)
    assert level is Level.MUST_CHANGE and "there is no table" in message
    assert "`syncpoint outbox create events`" in fix and "Fix" not in message
    create_outbox_table(database)
    insert = f"INSERT INTO {TABLE} (participant, topic, created_at) VALUES"
    query(
        database, f"{insert} ('events', 't', now() - interval '2 minutes'), ('audit', 't', now())"
    )
    late, healthy = await asyncio.gather(check_outbox(events), check_outbox(audit))
    assert late[0] is Level.NOTE and re.search(
        r"has 1 unpublished record; the oldest has waited 1\d\d s$", late[1]
    )
    assert healthy[0] is Level.OK
    wrong = PostgreSQL("ledger", f"postgresql://nobody@{CLOSED_ADDRESS}/none")
    unreachable = Kafka("events", "a:1", mode="outbox", outbox=wrong)._outbox
    assert unreachable is not None and (await check_outbox(unreachable))[0] is Level.MUST_CHANGE
