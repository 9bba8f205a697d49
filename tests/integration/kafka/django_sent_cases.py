"""An application's tests of its records, which `test_sent_records` runs with pytest-django."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.test import TestCase

from syncpoint import Coordinator
from syncpoint.django import participant
from syncpoint.kafka import Kafka
from syncpoint.schema import schema_statements
from syncpoint.testing import clean_log, rolled_back_blocking, sent_records, sent_records_blocking
from tests.support.closed_port import CLOSED_ADDRESS

database = participant(name="shop")
events = Kafka("events", CLOSED_ADDRESS, outbox=database)
coordinator = Coordinator(settings.LOG_URL, cluster="shop", participants=[database, events])

# No test opens these, so they keep the address that the alias had before the test run.
closed_database = participant(name="shop")
closed_events = Kafka("events", CLOSED_ADDRESS, outbox=closed_database)
closed = Coordinator(
    settings.LOG_URL, cluster="shop", participants=[closed_database, closed_events]
)
DEPLOYED_STATEMENTS = schema_statements(closed)


@pytest.fixture(scope="module", autouse=True)
def outbox(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock(), connection.cursor() as cursor:
        for statement in schema_statements(coordinator, participants=["shop"]):
            cursor.execute(statement)


def send(*values, **options):
    for value in values:
        with suppress(LookupError), transaction.atomic():
            events.blocking.send("orders", value, headers={"quote": b"'\0"}, **options)
            if value == "rejected":
                raise LookupError


def read_values(**options):
    records = sent_records_blocking(coordinator, **options)
    assert all(record.headers == [("quote", b"'\0")] for record in records)
    return [record.value.decode() for record in records]


def test_migration_has_its_deployed_statements_and_outbox_reads_the_test_database(db):
    assert schema_statements(closed) == DEPLOYED_STATEMENTS
    query = "SELECT current_database() AS name"
    rows = asyncio.run(closed_events._outbox.fetch_for_monitoring(query))
    assert rows == [{"name": connection.settings_dict["NAME"]}]


class RecordTest(TestCase):
    def test_records_need_no_open_coordinator(self):
        send("a", "rejected", connection=connection)
        assert read_values() == read_values(connection=connection) == ["a"]
        assert coordinator.is_closed

    async def test_async_test_sees_its_records(self):
        await sync_to_async(send)("a", connection=connection)
        assert [record.value for record in await sent_records(coordinator)] == [b"a"]


@pytest.mark.parametrize("options", [{}, {"connection": connection}])
def test_global_transaction_sends_in_the_test_transaction(db, options):
    with clean_log(coordinator):
        with coordinator.blocking.transaction():
            send("a", "rejected", **options)
        with suppress(LookupError), coordinator.blocking.transaction():
            send("aborted", **options)
            raise LookupError
        with rolled_back_blocking(coordinator):
            assert read_values() == []
            send("b", "rejected", "c", **options)
            assert read_values() == ["b", "c"]
        assert read_values() == ["a"]


def test_committed_records_need_no_open_coordinator(transactional_db):
    send("a", "rejected", connection=connection)
    assert read_values() == ["a"]
    assert coordinator.is_closed
