"""`sent_records` returns what a test has sent and not rolled back, without a broker."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import ConfigurationError, testing
from syncpoint.testing import SentRecord, rolled_back, sent_records, sent_records_blocking
from tests.integration.kafka.record_senders import KINDS, open_sender
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER, create_outbox_table
from tests.support.servers.postgres import query

LARGE = "é" * 100_000
EXPECTED = [
    SentRecord("orders", b'{"id":1}', b"k", [("é", b"b"), ("c", None)], 2, 3),
    SentRecord("notes", LARGE.encode(), None, [], None, None),
]


def send_expected(events):
    headers = {"é": "b", "c": None}
    yield events.send("orders", None, "k", 2, 3, headers, json={"id": 1})
    yield events.send("notes", LARGE)


@pytest.mark.parametrize("kind", KINDS)
async def test_records_are_read_on_every_driver(stock_database, kind):
    async with open_sender(kind, create_outbox_table(stock_database), UNREACHABLE_BROKER) as sender:
        coordinator = sender.coordinator

        def check_blocking():
            with testing.rolled_back_blocking(coordinator):
                assert sent_records_blocking(coordinator) == []
                if sender.connection is not None:
                    sender.database.blocking.enlist(sender.connection)
                list(send_expected(sender.events.blocking))
                assert sent_records_blocking(coordinator) == EXPECTED

        await sender.run(send_expected)
        if sender.is_async:
            async with rolled_back(coordinator):
                assert await sent_records(coordinator) == []
                await sender.run(send_expected)
                assert await sent_records(coordinator) == EXPECTED
        else:
            await asyncio.to_thread(check_blocking)
        assert await sent_records(coordinator) == EXPECTED
        assert await asyncio.to_thread(sent_records_blocking, coordinator, "notes") == EXPECTED[1:]


async def test_rolled_back_sends_and_other_transactions_are_absent(stock_database):
    url = create_outbox_table(stock_database)
    async with (
        open_sender("psycopg-async", url, UNREACHABLE_BROKER) as sender,
        rolled_back(sender.coordinator),
    ):
        connection = await sender.database.connection()
        for is_discarded in (False, True):
            async with connection.transaction(force_rollback=is_discarded):
                await sender.events.send("orders", json=is_discarded)
        query(url, "INSERT INTO syncpoint_outbox (participant, topic) VALUES ('events', 'orders')")
        assert [record.json() for record in await sent_records(sender.coordinator)] == [False]
        with pytest.raises(LookupError):
            async with sender.coordinator.transaction():
                await sender.events.send("orders", "failed")
                raise LookupError
        assert await sent_records(sender.coordinator) == []


async def test_coordinator_without_outbox_is_rejected():
    with pytest.raises(ConfigurationError, match="outbox="):
        await sent_records(testing.coordinator())
