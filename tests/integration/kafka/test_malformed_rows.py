"""An outbox row that plain SQL has written blocks at most its own topic, whatever it contains."""

from __future__ import annotations

import asyncio
import secrets

import pytest

from syncpoint.participants.kafka.relay import rounds
from tests.support.marks import long_except
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
)
from tests.support.servers.kafka import new_topic
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE

SENT = [("key", 1), ("key", 2), ("key", 3)]
MALFORMED = {
    "no values": ("header_keys = '{a}'", "header_values has length 0"),
    "no keys": ("header_values = '{secret}'", "header_keys has length 0"),
    "null key": ("header_keys = '{NULL}', header_values = '{secret}'", "contains NULL"),
    "nested values": ("header_keys = '{a}', header_values = '{{secret}}'", "several dimensions"),
    "negative partition": ("partition = -1", "counted from 0"),
    "missing partition": ("partition = 2147483647", "no partition"),
    "large header": ("header_keys = ARRAY[repeat('a', 2000000)], header_values = '{a}'", "bytes"),
}


@pytest.fixture(autouse=True)
def immediate_retries(monkeypatch):
    monkeypatch.setattr(rounds, "INITIAL_ROW_BACKOFF", 0.0)


@pytest.fixture
async def shop(broker, url):
    shop = Shop(create_outbox_table(url), broker.bootstrap_servers)
    async with shop.coordinator:
        yield shop


@pytest.fixture
def url(request):
    return request.getfixturevalue(getattr(request, "param", "database"))


def update_row(shop, row, change):
    query(shop.database, f"UPDATE {TABLE} SET {change} WHERE id = {row}")


@pytest.mark.parametrize(
    "url", long_except(["database", "stock_database"], "database"), indirect=True
)
@pytest.mark.parametrize("kind", long_except(MALFORMED, "no values", "null key", "nested values"))
async def test_malformed_row_blocks_its_topic_until_corrected(shop, broker, topic, kind, caplog):
    change, reason = MALFORMED[kind]
    healthy = new_topic(broker)
    await shop.send(topic, SENT)
    await shop.send(healthy, SENT)
    _, second, third, *_ = rows(shop.database)
    update_row(shop, second, change)
    relay = shop.relay()
    assert await relay.once() == 4
    assert await relay.once() == 0
    assert rows(shop.database) == [second, third]
    assert reason in relay.held[second]
    assert f"row {second} of {TABLE} cannot be published" in caplog.text
    assert reason in caplog.text
    assert "secret" not in caplog.text
    update_row(shop, second, "header_keys = NULL, header_values = NULL, partition = NULL")
    assert await relay.once() == 2
    assert not relay.held
    for each in (topic, healthy):
        await check_exactly_once(shop.servers, each, SENT)


async def test_invalid_topic_names_block_no_other_topic(shop, topic):
    names = "ARRAY['', '..', 'a b', 'ü', repeat('a', 40000)]"
    query(
        shop.database, f"INSERT INTO {TABLE} (participant, topic) SELECT 'events', unnest({names})"
    )
    await shop.send(topic, SENT)
    relay = shop.relay()
    assert await relay.once() == 3
    assert [reason.startswith("topic is") for reason in relay.held.values()] == [True] * 5
    await check_exactly_once(shop.servers, topic, SENT)


async def test_columns_outside_the_record_block_nothing(shop, topic):
    changes = [f"created_at = '{each}'" for each in ("infinity", "-infinity", "294276-12-01")]
    changes += ["prepared_before = '{{1}}'", "prepared_before = '{NULL}'"]
    sent = [("key", number) for number in range(len(changes))]
    for change, record in zip(changes, sent, strict=True):
        await shop.send(topic, [record])
        query(shop.database, f"UPDATE {TABLE} SET {change}")
        assert await shop.relay().once() == 1
    await check_exactly_once(shop.servers, topic, sent)


@pytest.mark.long
@pytest.mark.parametrize(
    "change",
    [
        f"timestamp_ms = {-(2**63)}",
        "timestamp_ms = -1",
        f"timestamp_ms = {2**63 - 1}",
        "value = repeat('2', 110000000)::bytea",  # more than socket.request.max.bytes
    ],
)
async def test_row_that_the_brokers_judge_blocks_no_other_topic(shop, broker, topic, change):
    await shop.send(new_topic(broker), SENT)
    await shop.send(topic, SENT)
    _, second, third, *_ = rows(shop.database)
    update_row(shop, second, change)
    relay = shop.relay()
    await relay.once()
    assert (rows(shop.database), list(relay.held)) in [([], []), ([second, third], [second])]
    await check_exactly_once(shop.servers, topic, SENT)


@pytest.mark.parametrize(
    ("server", "client", "change"),
    [
        ("UTF8", "LATIN1", "topic = chr(8364)"),
        ("SQL_ASCII", "SQL_ASCII", "topic = chr(255)"),
        ("SQL_ASCII", "UTF8", "header_keys = ARRAY[chr(255)], header_values = '{a}'"),
    ],
)
async def test_undecodable_text_blocks_no_other_topic(
    postgres_server, broker, topic, server, client, change
):
    name = f"t{secrets.token_hex(6)}"
    options = f"ENCODING '{server}' LOCALE 'C' TEMPLATE template0"
    query(postgres_server.url(), f"CREATE DATABASE {name} {options}")
    url = create_outbox_table(f"{postgres_server.url(name)}?client_encoding={client}")
    shop = Shop(url, broker.bootstrap_servers)
    async with shop.coordinator, asyncio.timeout(PATIENCE):
        await shop.send("legacy", SENT[:1])
        query(url, f"UPDATE {TABLE} SET {change}")
        await shop.send(topic, SENT)
        relay = shop.relay()
        assert await relay.once() == 3
    first = rows(url)[0]
    assert list(relay.held) == [first]
    assert [each.first_id for each in await shop.events._outbox.backlog()] == [first]
