"""A consumer receives exactly the bytes that were sent, on every driver and in every mode."""

from __future__ import annotations

import asyncio
import sys
from itertools import product

import pytest
from psycopg import DataError
from sqlalchemy import text

from syncpoint import TransactionAborted
from syncpoint.kafka import Relay
from syncpoint.participants.kafka.producer.producer import TRANSACTION_HEADER
from syncpoint.participants.postgres.connection import asyncpg_binding
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka import record_senders
from tests.integration.kafka.caller_connections import CALLERS, open_caller, resolve
from tests.integration.kafka.record_senders import (
    DJANGO_VARIANTS,
    KINDS,
    Sender,
    generate_records,
    open_sender,
    replace_loaders,
    send_records,
)
from tests.support.marks import long, long_except
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER, create_outbox_table, rows
from tests.support.participants.postgres.string_settings import SETTINGS, database_defaults
from tests.support.round_trips import RoundTripCounter
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query

SETUPS = {**SETTINGS, "codecs": ()}
DIRECT_MODES = ("prepared", "last_resource")
SAMPLE = {
    ("asyncpg-async-engine", "outbox", "codecs"),
    ("psycopg-async", "outbox", "old_syntax"),
    ("psycopg-sync-raw_cursor", "outbox", "codecs"),
    ("psycopg2-sync-engine", "outbox", "sjis"),
    ("psycopg-async", "prepared", "default"),
    ("psycopg2-sync", "last_resource", "default"),
    ("client_side_binding", "outbox", "old_syntax"),
    ("client_side_binding", "connection", "old_syntax"),
    ("asyncpg-async-session", "connection", "codecs"),
    ("psycopg-sync-raw_cursor", "connection", "codecs"),
    ("psycopg2-sync", "connection", "codecs"),
}


def for_each_case(kinds, modes=("outbox",), direct_modes=DIRECT_MODES):
    cases = [*product(kinds, modes, SETUPS), *product(kinds, direct_modes, ["default"])]
    marked = [case if case in SAMPLE else long(*case) for case in cases]
    return pytest.mark.parametrize(("kind", "mode", "setup"), marked)


@pytest.fixture
def setup():
    return "default"


@pytest.fixture
def url(database, setup):
    """A database with an outbox table, whose new sessions have the settings of `setup`."""
    with database_defaults(create_outbox_table(database), SETUPS[setup]):
        yield database


@pytest.fixture
def topic(broker):
    return new_topic(broker, retention_ms=-1)  # the records have old timestamps


async def consume(url, servers, topic, setup="default"):
    """Publish the outbox, and return the topic's records in the form of `generate_records`."""
    database = PostgreSQL("ledger", url, configure=replace_loaders if setup == "codecs" else None)
    publisher = Sender(database, servers, "outbox")
    async with publisher.coordinator:
        await Relay(publisher.coordinator, publisher.events).once()
    received = []
    for record in await read_committed(servers, topic):
        headers = [header for header in record.headers if header[0] != TRANSACTION_HEADER]
        received.append((record.key, record.value, record.timestamp, headers))
    return received


@for_each_case(KINDS)
async def test_consumer_receives_the_bytes_that_were_sent(broker, topic, url, kind, mode, setup):
    servers = broker.bootstrap_servers
    records = generate_records(f"{kind} {mode} {setup}")
    async with open_sender(kind, url, servers, mode, has_codecs=setup == "codecs") as sender:
        await sender.run(lambda events: send_records(events, topic, records))
    assert await consume(url, servers, topic, setup) == records * 2


@for_each_case(CALLERS, ["connection"], direct_modes=())
async def test_consumer_receives_the_bytes_sent_on_connection(
    broker, topic, url, kind, mode, setup
):
    records = generate_records(f"{kind} {mode} {setup}")
    async with open_caller(kind, url, has_codecs=setup == "codecs") as caller, caller.transaction():
        for call in send_records(caller.events, topic, records, connection=caller.connection):
            await resolve(call)
    assert await consume(url, broker.bootstrap_servers, topic, setup) == records * 2


@for_each_case(DJANGO_VARIANTS, ["outbox", "connection"])
async def test_consumer_receives_the_bytes_that_django_sent(broker, topic, url, kind, mode, setup):
    servers = broker.bootstrap_servers
    seed = f"{kind} {mode} {setup}"
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-m", record_senders.__name__, kind, url, servers, mode, topic, seed
    )
    assert await program.wait() == 0
    assert await consume(url, servers, topic, setup) == generate_records(seed) * 2


async def test_asyncpg_without_its_private_names_sends_exact_bytes(broker, topic, url, monkeypatch):
    monkeypatch.delattr("asyncpg.protocol.protocol.PreparedStatementState")
    monkeypatch.setattr(asyncpg_binding, "IS_SUPPORTED", asyncpg_binding._has_private_names())
    assert not asyncpg_binding.IS_SUPPORTED
    records = generate_records(0)
    async with open_sender("asyncpg-async", url, UNREACHABLE_BROKER, has_codecs=True) as sender:
        await sender.run(lambda events: send_records(events, topic, records))
    assert await consume(url, broker.bootstrap_servers, topic) == records * 2


@pytest.mark.parametrize("kind", [kind for kind in KINDS if "psycopg2" not in kind])
async def test_other_sessions_do_not_see_the_payload(url, kind):
    def send_and_look(events):
        yield events.send("orders", b"secret", b"secret", headers=[("secret", b"secret")])
        ((seen,),) = query(
            url, "SELECT query FROM pg_stat_activity WHERE query ~ '^INSERT.*outbox'"
        )
        assert "secret" not in seen and b"secret".hex() not in seen

    async with open_sender(kind, url, UNREACHABLE_BROKER) as sender:
        await sender.run(send_and_look)
    assert len(rows(url)) == 1


async def test_asyncpg_binds_a_record_that_waits_for_a_statement_of_the_session(url):
    async with (
        open_sender("asyncpg-async-engine", url, UNREACHABLE_BROKER, has_codecs=True) as sender,
        sender.coordinator.transaction(),
    ):
        session = await sender.database.session()
        executor = await sender.database._outbox_drivers.executor()
        insert = "INSERT INTO syncpoint_outbox (participant, topic, value) VALUES ('', '', %s)"
        await asyncio.gather(session.execute(text("SELECT 1")), executor.execute(insert, [b"'"]))
        assert query(url, "SELECT 1 FROM pg_stat_activity WHERE query LIKE 'INSERT%$1::bytea)'")
    assert query(url, "SELECT value FROM syncpoint_outbox") == [(b"'",)]


@pytest.mark.parametrize("cache_size", [0, 100])
async def test_asyncpg_sends_in_one_round_trip_also_after_deallocate_all(url, cache_size):
    with RoundTripCounter() as counter:
        opening = open_sender(
            "asyncpg-async", counter.url(url), UNREACHABLE_BROKER, statement_cache_size=cache_size
        )
        async with opening as sender, sender.coordinator.transaction():

            async def send():
                await sender.events.send("orders", b"1", headers=[("id", b"2")])

            await sender.database.enlist(sender.connection)
            await send()
            await sender.connection.execute("DEALLOCATE ALL")
            assert await counter.count(send, expected=1) == 1


@pytest.mark.parametrize(
    "kind", long_except(("asyncpg-async", "psycopg-async-client_cursor"), "asyncpg-async")
)
async def test_send_needs_no_prepared_statement_behind_pgbouncer(url, kind):
    # Resetting after every transaction has the effect of getting another server connection.
    settings = {"pool_mode": "transaction", "server_reset_query_always": "1"}
    with Pgbouncer([url], settings) as pooler:
        async with open_sender(kind, pooler.urls[0], UNREACHABLE_BROKER) as sender:
            for _ in range(10):
                await sender.run(lambda events: [events.send("orders", b"'")])
    assert query(url, "SELECT value FROM syncpoint_outbox") == [(b"'",)] * 10


async def test_outbox_rejects_a_header_key_with_nul(url):
    async with open_sender("asyncpg-async-engine", url, UNREACHABLE_BROKER) as sender:
        with pytest.raises(TransactionAborted):
            async with sender.coordinator.transaction():
                with pytest.raises(DataError, match=r"NUL character.*rename the header"):
                    await sender.events.send("orders", headers=[("a\0b", b"")])
    assert not rows(url)
