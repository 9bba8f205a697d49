"""A relay with `direct_rounds` publishes as an ordinary one does, and leaves unusual rows to it."""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import cycle
from math import inf

import psycopg
import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import ConfigurationError, Coordinator
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.participants.kafka.outbox.outbox import LOCK
from syncpoint.participants.kafka.relay import direct, direct_claims, outbox_floor, probe, rounds
from syncpoint.participants.kafka.relay.waits import TopicWaits
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long
from tests.support.participants.kafka.direct import (
    INTENT,
    DirectRelay,
    HeldStep,
    find_publisher,
    insert_rows,
    running_direct_relay,
)
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    running_relay,
    slow_second_phase,
    until_published,
)
from tests.support.participants.kafka.sending import ids_in_states, wait_for_markers
from tests.support.participants.postgres.pooler import pooled
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import query
from tests.support.table_states import STATES, table_state
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.kafka4


@pytest.fixture(autouse=True)
def no_periodic_rounds(monkeypatch):
    monkeypatch.setattr(probe, "LIFETIME_SECONDS", inf)
    monkeypatch.setattr(outbox_floor, "FULL_SEARCH_SECONDS", inf)
    # So that a slow machine does not turn a direct round into an ordinary one.
    monkeypatch.setattr(direct, "TRANSACTION_TIMEOUT_MS", 60_009)
    monkeypatch.setattr(direct, "WRITE_SECONDS", 60)
    monkeypatch.setattr(direct, "CLEANUP_TIMEOUT", PATIENCE)


@pytest.fixture
def start(stock_database, broker):
    create_outbox_table(stock_database)

    @asynccontextmanager
    async def start(database=stock_database, log="memory:", **options):
        shop = Shop(database, broker.bootstrap_servers, log=log, direct_rounds=True)
        async with shop.coordinator, running_direct_relay(shop, **options) as relay:
            yield shop, relay

    return start


def numbered(first, last):
    return [("key", number) for number in range(first, last + 1)]


async def test_direct_rounds_reuse_two_ids_and_need_no_global_transaction(start, topic, broker):
    async with start() as (shop, relay):
        rounds_before = relay.ordinary_rounds
        for record in numbered(1, 6):
            await shop.send(topic, [record])
            await until_published(shop.database)
        assert (relay.direct_rows, relay.ordinary_rounds) == (6, rounds_before)
        assert [each.epoch for each in relay._direct._state.producers] == [3, 3]
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 6))


@pytest.mark.parametrize("access", ["url", "options", "pooler", "asyncpg", long("psycopg")])
async def test_direct_round_keeps_every_column(stock_database, broker, topic, access):
    source = create_outbox_table(stock_database)
    async with AsyncExitStack() as stack:
        if access == "options":
            source += "?client_encoding=LATIN1&options=-cbytea_output%3Descape"
        elif access == "pooler":
            source = await stack.enter_async_context(pooled(source, "transaction"))
        elif access != "url":
            source = create_async_engine(make_url(source).set(drivername=f"postgresql+{access}"))
            stack.push_async_callback(source.dispose)
        ledger = PostgreSQL("ledger", source)
        name = "évén'ts\\%s{0}"
        events = Kafka(name, broker.bootstrap_servers, outbox=ledger, direct_rounds=True)
        async with Coordinator("memory:", cluster="shop", participants=[ledger, events]) as shop:
            relay = DirectRelay(shop, events)
            async with running_relay(relay):
                await until(lambda: relay.ordinary_rounds)
                query(
                    stock_database,
                    f"INSERT INTO {TABLE} (participant, topic, partition, key, value, header_keys, "
                    f"header_values, timestamp_ms) VALUES ($${name}$$, '{topic}', 0, '', "
                    r"""'\x00ff5c22', '{"ключ,\"", b, b}', '{"\\x5c", NULL, ""}', 1700000000000),"""
                    f"($${name}$$, '{topic}', 0, NULL, NULL, NULL, NULL, NULL)",
                )
                await until_published(stock_database)
    first, second = await read_committed(broker.bootstrap_servers, topic)
    assert (first.key, first.value, first.timestamp) == (b"", b'\x00\xff\\"', 1700000000000)
    assert first.headers == (('ключ,"', b"\\"), ("b", None), ("b", b""))
    assert (second.key, second.value, second.headers) == (None, None, ())
    assert relay.direct_rows == 2


@pytest.mark.parametrize("cause", ["rows", "bytes"])
async def test_backlog_is_left_to_ordinary_rounds(start, topic, broker, monkeypatch, cause):
    if cause == "bytes":
        monkeypatch.setattr(direct_claims, "MAX_BYTES", 4)
    async with start(rows_max=3 if cause == "rows" else 500) as (shop, relay):
        await shop.send(topic, numbered(1, 3))
        await until_published(shop.database)
        assert relay.direct_rows == 0
        await until(lambda: relay.is_between_rounds)  # a full round is followed by another
        await shop.send(topic, numbered(4, 4))
        await until_published(shop.database)
        assert relay.direct_rows == 1
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 4))


@pytest.mark.parametrize(
    "columns",
    ["'no such topic!', NULL, NULL", "'{topic}', 999, NULL", "'{topic}', NULL, '{{{{a}},{{b}}}}'"],
    ids=["topic", "partition", "headers"],
)
async def test_bad_row_blocks_only_its_topic(start, topic, broker, columns):
    other = broker.create_topic(f"other-{secrets.token_hex(4)}", 1)
    async with start() as (shop, relay):
        query(
            shop.database,
            f"INSERT INTO {TABLE} (participant, topic, partition, header_values, key, value) VALUES"
            f"('events', '{topic}', NULL, NULL, 'key', '1'),"
            f"('events', {columns.format(topic=other)}, 'key', '0'),"
            f"('events', '{topic}', NULL, NULL, 'key', '2')",
        )
        await until(lambda: len(rows(shop.database)) == 1 and relay.held)
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 2))


async def test_row_waits_for_an_earlier_prepared_writer(start, database, topic, broker):
    async with start(create_outbox_table(database)) as (shop, relay):
        insert_rows(database, topic, [1], ordered=True, end="PREPARE TRANSACTION 'slow'")
        await shop.send(topic, numbered(2, 2))
        await until(lambda: relay.held or relay.direct_rows)
        query(database, "COMMIT PREPARED 'slow'")
        await until_published(database)
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 2))


async def test_row_waits_for_its_commit_in_a_second_database(
    start, database, second_database, topic, broker, tmp_path
):
    log = f"sqlite:///{tmp_path}/log.db"
    servers = broker.bootstrap_servers
    async with start(create_outbox_table(database), log) as (_, relay):
        async with slow_second_phase(database, second_database, servers, log, topic):
            await until(lambda: relay.held or relay.direct_rows)
            assert not await read_committed(servers, topic)
        await until_published(database)
    await check_exactly_once(servers, topic, numbered(1, 1))


async def test_rows_that_must_wait_do_not_lengthen_the_pause(start, topic, monkeypatch, caplog):
    async def must_wait(waits, rows):
        return False

    def list_pauses():
        events = [each for each in caplog.records if "replace direct ones" in each.getMessage()]
        return [each.seconds for each in events]

    caplog.set_level(logging.DEBUG, "syncpoint.relay")
    monkeypatch.setattr(direct, "INITIAL_PAUSE", 0.01)
    monkeypatch.setattr(TopicWaits, "are_visible", must_wait)
    async with start() as (shop, _):
        while len(list_pauses()) < 3:
            await shop.send(topic, numbered(1, 1))
            await until_published(shop.database)
    assert set(list_pauses()) == {0.01}


async def test_rounds_whose_rows_must_wait_take_no_new_ids(start, topic, broker, monkeypatch):
    async def are_visible(waits, rows):
        return next(answers)

    answers = cycle([False, False, True])  # each id waits when new, and after a commit or a wait
    monkeypatch.setattr(direct, "INITIAL_PAUSE", 0)
    monkeypatch.setattr(TopicWaits, "are_visible", are_visible)
    async with start() as (shop, relay):
        for record in numbered(1, 9):
            await shop.send(topic, [record])
            await until_published(shop.database)
            await until(lambda: relay.is_between_rounds)
            await wait_for_markers(shop.servers)
        assert relay.direct_rows == 3
        infix = relay._direct._requests._id_infix
    assert sum(infix in name for name in await ids_in_states(shop.servers)) == 2
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 9))


async def test_relay_without_insert_says_why_and_publishes(database, broker, topic, caplog):
    role = f"relay_{secrets.token_hex(4)}"
    create_outbox_table(database)
    query(database, f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    query(database, f"GRANT SELECT, DELETE ON {TABLE} TO {role}")
    url = make_url(database).set(username=role, password="secret").render_as_string(False)
    shop = Shop(url, broker.bootstrap_servers, direct_rounds=True)
    async with shop.coordinator, running_direct_relay(shop):
        insert_rows(database, topic, [1])
        await until_published(database)
    (warning,) = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert "permission denied for table syncpoint_outbox" in warning.getMessage()
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 1))


@pytest.mark.parametrize("step", ["claim", "write", "commit"])
@pytest.mark.parametrize("first_to_stop", ["relay", "coordinator", "run_consumers"])
async def test_clean_stop_leaves_no_intent(
    stock_database, broker, topic, monkeypatch, step, first_to_stop
):
    held = HeldStep(monkeypatch, step)
    shop = Shop(create_outbox_table(stock_database), broker.bootstrap_servers, direct_rounds=True)
    insert_rows(stock_database, topic, [1])
    async with shop.coordinator:
        is_service = first_to_stop == "run_consumers"
        job = run_consumers(shop.coordinator, relay=True) if is_service else shop.relay().run()
        task = asyncio.create_task(job)
        await until_published(stock_database)  # the first round is an ordinary one
        await shop.send(topic, numbered(2, 2))
        await held.reached.wait()
        stopping = task
        if first_to_stop == "coordinator":
            stopping = asyncio.create_task(shop.coordinator.close())
        else:
            task.cancel()
        await until(lambda: find_publisher(shop.coordinator)._cleanup is not None)
        held.release()
        await asyncio.wait([stopping])
        assert rows(stock_database) == []
        task.cancel()
        await asyncio.wait([task])
    assert not shop.coordinator._extensions
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 2))


async def test_second_relay_leaves_a_running_round_alone(start, topic, broker, monkeypatch):
    monkeypatch.setattr(direct, "LEASE_SECONDS", inf)
    held = HeldStep(monkeypatch, "commit")
    async with start() as (shop, relay):
        await shop.send(topic, numbered(1, 1))
        await held.reached.wait()
        async with start() as (_, second):
            await until(lambda: second._standby.is_standing_by(0))
            assert query(shop.database, INTENT)
        held.release()
        await until_published(shop.database)
        assert (relay.direct_rows, second.direct_rows) == (1, 0)
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 1))


async def test_round_does_not_begin_while_once_resolves_an_intent(
    start, topic, broker, monkeypatch
):
    held = HeldStep(monkeypatch, "delete_intent")
    async with start() as (shop, relay):
        probing, needs_round = asyncio.Event(), relay._needs_round

        async def probe_slowly():
            probing.set()
            await held.reached.wait()
            return await needs_round()

        monkeypatch.setattr(relay, "_needs_round", probe_slowly)
        await probing.wait()
        cluster = await shop.events._connect_cluster()
        dead = await cluster.init_producer_id(topic, 60_009)
        insert_rows(shop.database, topic, [1])
        query(
            shop.database,
            f"INSERT INTO {TABLE} (id, participant, topic, key, value) OVERRIDING SYSTEM VALUE "
            f"VALUES (0, E'events\\tbatch', '{topic}/{dead.producer_id}/{dead.epoch}', "
            f"'{direct.DIRECT_LOG}', '[1]')",
        )
        rounds_before = relay.ordinary_rounds
        once = asyncio.create_task(relay.once())
        await until(lambda: relay.ordinary_rounds > rounds_before)
        assert relay._direct._round is None
        held.release()
        await once
        await until_published(shop.database)
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 1))


async def test_claim_does_not_take_rows_of_a_replaced_table(start, topic, broker, monkeypatch):
    held = HeldStep(monkeypatch, "claim")
    async with start() as (shop, relay):
        await shop.send(topic, numbered(0, 0))
        await held.reached.wait()
        create_outbox_table(shop.database)
        insert_rows(shop.database, topic, [1])
        with psycopg.connect(shop.database) as other_relay:
            other_relay.execute(LOCK, {"participant": "events"})
            rounds_before = relay.ordinary_rounds
            held.release()
            await until(lambda: relay.ordinary_rounds > rounds_before or relay.direct_rows)
            assert relay.direct_rows == 0
        await until_published(shop.database)
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 1))


async def test_each_run_of_a_relay_has_its_own_ids(stock_database, broker, topic):
    shop = Shop(create_outbox_table(stock_database), broker.bootstrap_servers, direct_rounds=True)
    relay = DirectRelay(shop.coordinator, shop.events)  # as if built before a fork
    stems = set()
    async with shop.coordinator:
        for _ in range(2):
            async with running_relay(relay):
                before = relay.direct_rows
                while relay.direct_rows == before:
                    await shop.send(topic, numbered(1, 1))
                    await until_published(stock_database)
                producers = relay._direct._state.producers
                stems |= {each.transactional_id.rpartition("-")[0] for each in producers}
    assert len(stems) == 2


async def test_stop_warns_of_an_intent_that_it_cannot_remove(start, topic, monkeypatch, caplog):
    monkeypatch.setattr(direct, "CLEANUP_TIMEOUT", 0.01)  # timing: the round never continues
    held = HeldStep(monkeypatch, "commit")
    async with start() as (shop, _):
        await shop.send(topic, numbered(1, 1))
        await held.reached.wait()
    assert "may have left a direct round unfinished" in caplog.text
    async with start():
        await until_published(shop.database)


async def test_long_round_interval_delays_neither_deletion_nor_a_full_round(start, topic, broker):
    async with start(rows_max=3, round_interval=3600) as (shop, relay):
        for record in numbered(1, 3):  # the burst after an idle time
            await shop.send(topic, [record])
            await until_published(shop.database)
        await shop.send(topic, numbered(4, 6))
        await until_published(shop.database)
        assert relay.direct_rows == 3
    await check_exactly_once(broker.bootstrap_servers, topic, numbered(1, 6))


@pytest.mark.parametrize("state", STATES)
async def test_claim_reads_no_more_after_many_rows(
    stock_database, broker, topic, monkeypatch, state
):
    blocks = []

    def parse_claim(result):
        blocks.append(direct_claims.parse_claim(result).blocks)
        return direct_claims.parse_claim(result)

    monkeypatch.setattr(direct, "parse_claim", parse_claim)
    monkeypatch.setattr(outbox_floor, "MIN_STEP", 200)
    monkeypatch.setattr(rounds, "MIN_STEP", 200)
    database = create_outbox_table(stock_database)
    shop = Shop(database, broker.bootstrap_servers, direct_rounds=True)
    relay = DirectRelay(shop.coordinator, shop.events, round_interval=0)
    relay._is_polling = True  # the test polls, since `run` would race with the inserts
    async with shop.coordinator:
        await relay.once()
        with table_state(database, state, TABLE):
            for _ in range(30):
                insert_rows(database, topic, range(100))
                assert await relay._poll(is_woken=True) == 100
    assert relay.direct_rows == 2000
    early, late = blocks[: len(blocks) // 3], blocks[-len(blocks) // 3 :]
    assert max(late) < max(early) + 20  # the intents stay, one for each direct round


async def test_direct_rounds_pause_while_a_snapshot_keeps_many_intents(start, topic, monkeypatch):
    monkeypatch.setattr(direct, "MAX_CLAIM_BLOCKS", 100)
    monkeypatch.setattr(direct, "INITIAL_PAUSE", inf)
    monkeypatch.setattr(direct, "MAX_PAUSE", inf)
    async with start() as (shop, relay):
        with table_state(shop.database, "old snapshot", TABLE):
            await shop.send(topic, numbered(1, 1))
            await until_published(shop.database)
            await until(lambda: relay._direct.is_ready)  # the claim's reply may be under way
            with psycopg.connect(shop.database) as connection:
                for _ in range(500):
                    connection.execute(
                        f"INSERT INTO {TABLE} (id, participant, topic, value) OVERRIDING SYSTEM "
                        "VALUE VALUES (0, E'events\\tbatch', repeat('x', 1500), '[]'); "
                        f"DELETE FROM {TABLE} WHERE id = 0"
                    )
                    connection.commit()
            for record in numbered(2, 3):
                await shop.send(topic, [record])
                await until_published(shop.database)
            await until(lambda: relay._direct._paused_until == inf)
            assert relay.direct_rows <= 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"outbox": "ledger", "direct_rounds": "true"}, "expected true or false"),
        ({"mode": "prepared", "direct_rounds": True}, "needs mode='outbox'"),
        ({"outbox": "ledger", "direct_round": True}, "direct_rounds"),
    ],
)
def test_invalid_option_names_the_fix(options, message):
    with pytest.raises(ConfigurationError, match=message):
        Kafka("events", "broker:9092", **options)


async def test_relay_without_the_option_stores_no_direct_intent(database, broker, topic):
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers)
    relay = DirectRelay(shop.coordinator, shop.events)
    async with shop.coordinator, running_relay(relay):
        for record in numbered(1, 2):
            await shop.send(topic, [record])
            await until_published(database)
    assert relay.direct_rows == 0
