"""A commit wakes the relay, whose polls find the rows whenever that fails."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import pytest
from werkzeug.local import LocalProxy

from syncpoint import TransactionError
from syncpoint.coordinator.engine import wakeups
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.postgresql import notifications
from syncpoint.coordinator.stores.postgresql.client import PostgresStore
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.participants.kafka.outbox.relay_signal import COMMITTED, UNCOMMITTED
from syncpoint.participants.kafka.relay import polling, standby
from tests.integration.kafka.caller_connections import DRIVERS, SESSIONS, open_caller
from tests.support.listeners import send_every_wakeup, watch_listeners
from tests.support.participants.kafka.direct import insert_rows
from tests.support.participants.kafka.outbox import Shop, create_outbox_table, rows, running_relay
from tests.support.participants.postgres.pooler import pooled
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_database, query, set_synchronous_standby
from tests.support.servers.replicas import STANDBY, Standby
from tests.support.waiting import until


@pytest.fixture
def log(postgres_server):
    return new_database(postgres_server)


@pytest.fixture
def count_listeners(monkeypatch):
    return watch_listeners(monkeypatch)


@pytest.fixture
def listening(monkeypatch):
    """One entry for each attempt to listen: True while it lasts."""
    attempts = []
    listen = PostgresStore.listen

    async def record(store, channels, deliver):
        number = len(attempts)
        attempts.append(True)
        try:
            await listen(store, channels, deliver)
        finally:
            attempts[number] = False

    monkeypatch.setattr(PostgresStore, "listen", record)
    monkeypatch.setattr(wakeups, "INITIAL_LISTEN_BACKOFF", 0.05)
    return attempts


@pytest.fixture
def start(database, broker, topic):
    create_outbox_table(database)

    @asynccontextmanager
    async def start(log):
        """Yield a sender, and another process whose relay has published a row."""
        sender, publisher = (Shop(database, broker.bootstrap_servers, log=log) for _ in range(2))
        async with sender.coordinator, publisher.coordinator:
            insert_rows(database, topic, [0])  # a late wake-up would make it ignore the next one
            async with running_relay(publisher.relay(round_interval=0)):
                await until(lambda: not rows(database))
                yield sender, publisher

    return start


@pytest.fixture
def without_polls(monkeypatch):
    for name in ("MIN_POLL_INTERVAL", "ACTIVE_POLL_INTERVAL", "MAX_POLL_INTERVAL"):
        monkeypatch.setattr(polling, name, 3600)
    monkeypatch.setattr(standby, "POLL_INTERVAL", 3600)
    send_every_wakeup(monkeypatch)


async def until_published(shop, topic):
    await shop.send(topic, [("key", 1)])
    await until(lambda: not rows(shop.database))


async def try_send(shop, topic):
    with suppress(TransactionError):
        await shop.send(topic, [("key", 1)])
        return True
    return False


async def until_woken(sender, publisher):
    """Wait until a wake-up passes between two processes."""
    received = []
    publisher.coordinator._require_engine().wakeups.subscribe("test", received.append)
    await until(lambda: sender.coordinator._require_engine().wakeups.announce("test") or received)


@pytest.mark.usefixtures("without_polls")
async def test_commit_wakes_the_relay_of_its_process(start, topic):
    async with start("memory:") as (_, publisher):
        await until_published(publisher, topic)


@pytest.mark.usefixtures("without_polls")
@pytest.mark.parametrize("has_standby", [False, True])
async def test_commit_wakes_the_relay_of_another_process(
    start, log, topic, has_standby, count_listeners
):
    async with start(log) as (sender, _), AsyncExitStack() as stack:
        published = []
        if has_standby:
            relay = sender.relay(progress=published.append)
            relay._standby.note_other_active(asyncio.get_running_loop().time())
            engine = sender.coordinator._require_engine()
            transactions = engine.work_count
            await stack.enter_async_context(running_relay(relay))
            await until(lambda: engine.work_count > transactions and not engine.drivers)
        await until(count_listeners)
        await until_published(sender, topic)
        assert (published, count_listeners()) == ([], 1)
    assert count_listeners() == 0


async def test_one_of_four_sending_workers_publishes_and_listens(
    database, broker, topic, log, count_listeners, monkeypatch
):
    monkeypatch.setattr(standby, "ROUND_SECONDS", 10)  # a standby takes over after a slow round
    create_outbox_table(database)
    shops = [Shop(database, broker.bootstrap_servers, log=log) for _ in range(4)]
    publishers = []
    async with AsyncExitStack() as stack:
        for shop in shops:
            await stack.enter_async_context(shop.coordinator)
            relay = shop.relay(progress=lambda _, shop=shop: publishers.append(shop))
            await stack.enter_async_context(running_relay(relay))

        async def send_from_each():
            for shop in shops:
                await shop.send(topic, [("key", 1)])
            return len(publishers) >= 15 and len(set(publishers[-15:])) == count_listeners() == 1

        await until(send_from_each)


async def test_rows_arrive_behind_a_pooler_where_nothing_listens(
    start, log, topic, listening, count_listeners
):
    async with pooled(log, "transaction") as url, start(url) as (sender, _):
        await until(lambda: listening[:1] == [False])
        await until_published(sender, topic)
        assert count_listeners() == 0


@pytest.mark.parametrize("limited", ["ROLE", "DATABASE"])
async def test_listener_leaves_scarce_connections_to_others(
    start, log, topic, limited, listening, monkeypatch, caplog
):
    monkeypatch.setattr(notifications, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(wakeups, "QUIET_SECONDS", 0)
    role, name = f"limited_{secrets.token_hex(4)}", log.rpartition("/")[2]
    query(log, f"CREATE ROLE {role} LOGIN PASSWORD 'x'; GRANT CREATE ON DATABASE {name} TO {role}")
    limit = f"ALTER {limited} {role if limited == 'ROLE' else name} CONNECTION LIMIT"
    async with start(f"postgresql://{role}:x@{log.partition('@')[2]}") as (sender, publisher):
        await until_woken(sender, publisher)
        caplog.clear()
        query(log, f"{limit} {notifications.SPARE_CONNECTIONS}")
        await until(lambda: not any(listening))
        await until_published(sender, topic)
        query(log, f"{limit} -1")
        await until_woken(sender, publisher)
        assert [record for record in caplog.records if record.levelname != "DEBUG"] == []


async def test_rows_arrive_while_the_server_refuses_the_listener(start, log, topic, monkeypatch):
    monkeypatch.setattr(wakeups, "QUIET_SECONDS", 0)
    monkeypatch.setattr(wakeups, "INITIAL_LISTEN_BACKOFF", 0.05)
    role, name = f"refused_{secrets.token_hex(4)}", log.rpartition("/")[2]
    query(log, f"CREATE ROLE {role} LOGIN PASSWORD 'x'; GRANT CREATE ON DATABASE {name} TO {role}")
    open_session = StoreSession.open
    refusals = []

    async def record(url, seconds, purpose=""):
        try:
            return await open_session(url, seconds, purpose)
        except LogUnavailable as error:
            if purpose == "wake-ups":
                refusals.append(str(error))
            raise

    monkeypatch.setattr(StoreSession, "open", record)
    async with start(f"postgresql://{role}:x@{log.partition('@')[2]}") as (sender, publisher):
        # A subscription would cancel a listener that is still using the log's connection.
        await until_woken(sender, publisher)
        query(log, f"ALTER ROLE {role} NOLOGIN")  # its open connections remain
        publisher.coordinator._require_engine().wakeups.subscribe("needs a new connection", print)
        await until(lambda: len(refusals) >= 2)
        assert "not permitted to log in" in refusals[0]
        await until(lambda: try_send(sender, topic))  # it may need a second connection to the log
        await until(lambda: not rows(sender.database))
        query(log, f"ALTER ROLE {role} LOGIN")
        await until_woken(sender, publisher)


async def test_server_disconnects_a_listener_that_is_silent(start, log, listening, monkeypatch):
    limit = notifications._LIMIT_SILENCE.replace(f"{notifications.SILENCE_SECONDS}s", "200ms")
    monkeypatch.setattr(notifications, "_LIMIT_SILENCE", limit)
    monkeypatch.setattr(notifications, "CHECK_INTERVAL", 3600)
    async with start(log):
        await until(lambda: listening[:1] == [False] and len(listening) > 1)


async def test_rows_and_wakeups_arrive_after_a_failover_of_the_log(start, topic, monkeypatch):
    monkeypatch.setattr(wakeups, "QUIET_SECONDS", 0)
    monkeypatch.setattr(wakeups, "SEND_FAILURE_PAUSE", 0.05)
    with PrivateServer() as primary, closing(Standby(primary)) as replica:
        await asyncio.to_thread(replica.start)
        set_synchronous_standby(primary.url(), STANDBY)
        log = f"{replica.url_of_either('postgres')}&failover=lossless"
        async with start(log) as (sender, publisher):
            await until_woken(sender, publisher)
            await asyncio.to_thread(replica.replace_origin)
            await until(lambda: try_send(sender, topic))
            await until(lambda: not rows(sender.database))
            await until_woken(sender, publisher)


@pytest.mark.parametrize("kind", [*DRIVERS, *SESSIONS, "psycopg-sync-core", "psycopg-sync-flask"])
async def test_send_on_connection_wakes_the_relay_of_its_process(database, kind):
    create_outbox_table(database)
    async with open_caller(kind, database) as caller:
        seen = []
        caller.kafka._outbox.signal.relays = (lambda why: seen.append((why, len(rows(database)))),)
        for _ in range(2):
            async with caller.transaction(), caller.transaction(is_nested=True):
                await caller.send("")
    if kind in DRIVERS or kind.endswith("core"):
        assert seen == [(UNCOMMITTED, 0), (UNCOMMITTED, 1)]
    else:
        assert seen == [(COMMITTED, 1), (COMMITTED, 2)]


async def test_send_on_proxy_of_session_wakes_the_relay(database):
    create_outbox_table(database)
    async with open_caller("psycopg-sync-session", database) as caller:
        seen = []
        caller.kafka._outbox.signal.relays = (seen.append,)
        async with caller.transaction():
            caller.events.send("orders", "", connection=LocalProxy(lambda: caller.connection))
    assert (seen, len(rows(database))) == ([COMMITTED], 1)


async def test_relay_listens_again_after_its_coordinator_is_reopened(
    start, log, topic, count_listeners
):
    async with start(log) as (sender, publisher):
        await until(count_listeners)
        await publisher.coordinator.close()
        assert count_listeners() == 0
        await publisher.coordinator.open()
        await until_published(sender, topic)
        await until(count_listeners)
