"""The outbox works with the encoding SQL_ASCII, and without optional privileges."""

from __future__ import annotations

import secrets

import pytest

from syncpoint.testing import sent_records
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
)
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import query


def create_database(url, encoding):
    name = f"outbox_{secrets.token_hex(4)}"
    query(url, f"CREATE DATABASE {name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0")
    return create_outbox_table(f"{url.rpartition('/')[0]}/{name}")


@pytest.fixture(params=["SQL_ASCII", long("UTF8")])
def ascii_url(database, request):
    return f"{create_database(database, request.param)}?client_encoding=SQL_ASCII"


async def test_records_are_listed_and_published_with_sql_ascii(ascii_url, broker, topic):
    headers = [("größe", b"\xff")]
    shop = Shop(ascii_url, broker.bootstrap_servers)
    async with shop.coordinator:
        async with shop.coordinator.transaction():
            await shop.events.send(topic, b"\xfe", headers=headers)
        (sent,) = await sent_records(shop.coordinator, topic)
        assert await shop.relay().once() == 1
    (published,) = await read_committed(broker.bootstrap_servers, topic)
    for record in (sent, published):
        assert (record.value, list(record.headers)) == (b"\xfe", headers)


async def test_consumer_resumes_with_sql_ascii(ascii_url, database, broker):
    orders = ConsumedTopic(broker, ascii_url, create_tables=False)
    orders.log = f"{database}?schema=log_{orders.topic}"
    await ConsumingService(orders).events._outbox.create()
    for number in range(2):
        await orders.produce([number])
        async with ConsumingService(orders) as service, service.running():
            await orders.expect(range(number + 1))


async def test_relay_does_not_need_the_start_time_of_the_server(database, broker, topic):
    url = create_database(database, "UTF8")
    role = f"relay_{secrets.token_hex(4)}"
    query(
        url,
        f"CREATE ROLE {role} LOGIN PASSWORD 'relay'; GRANT ALL ON {TABLE} TO {role}; "
        f"ALTER TABLE {TABLE} ALTER id RESTART 5000; "  # lower ids need no floor
        "REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time FROM PUBLIC",
    )
    shop = Shop(f"{url}?user={role}&password=relay", broker.bootstrap_servers)
    sent = [("key", number) for number in range(3)]
    async with shop.coordinator:
        relay = shop.relay(round_interval=0)
        for record in sent:
            await shop.send(topic, [record])
            assert await relay.once() == 1
    await check_exactly_once(broker.bootstrap_servers, topic, sent)
