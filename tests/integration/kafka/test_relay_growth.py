"""The recurring statements on the outbox read no more than their work needs, in any table state."""

from __future__ import annotations

from collections import Counter
from math import inf

import msgspec
import psycopg
import pytest

from syncpoint.coordinator.stores.postgresql.planner import PLANNER_SETTINGS
from syncpoint.kafka import Relay
from syncpoint.participants.kafka.outbox import outbox
from syncpoint.participants.kafka.outbox.outbox import fetch_rows
from syncpoint.participants.kafka.producer.records import Batch
from syncpoint.participants.kafka.relay import commits, intents, outbox_floor, probe, rounds, waits
from tests.support.marks import long
from tests.support.participants.kafka.outbox import (
    QUICK,
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
)
from tests.support.participants.kafka.sending import open_cluster
from tests.support.servers import kafka_secured
from tests.support.servers.kafka import new_topic, read_written
from tests.support.servers.kafka_secured import DESCRIBE, WRITE, allow, secured_broker
from tests.support.servers.postgres import query
from tests.support.table_states import STATES, reads_sql, table_state
from tests.support.waiting import PATIENCE

READS = reads_sql(TABLE)
SMALL, LARGE = 3000, 9000
ROUNDS_TO_CACHE_PLANS = 12


def insert(database, topic, count):
    columns = f"{TABLE} (participant, topic, value)"
    values = f"'events', '{topic}', repeat('x', 100)::bytea"
    query(database, f"INSERT INTO {columns} SELECT {values} FROM generate_series(1, {count})")


def count_reads(database, statement):
    with psycopg.connect(database) as connection:
        connection.execute(statement)
        return connection.execute(READS).fetchone()[0]


@pytest.fixture
def reads(monkeypatch):
    """The most rows and index entries that one execution of each statement has read."""
    most = Counter()

    async def fetch_and_count(connection, statement, parameters):
        ((before, _),) = await fetch_rows(connection, READS, {})
        result = await fetch_rows(connection, statement, parameters)
        ((after, _),) = await fetch_rows(connection, READS, {})
        most[statement] = max(most[statement], after - before)
        return result

    for module in (outbox, commits, intents, outbox_floor, probe, rounds, waits):
        monkeypatch.setattr(module, "fetch_rows", fetch_and_count)
    return most


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("server", ["database", long("stock_database")])
async def test_round_reads_no_more_in_a_larger_backlog(
    request, server, state, broker, topic, reads, monkeypatch
):
    monkeypatch.setattr(outbox_floor, "FULL_SEARCH_SECONDS", inf)
    database = create_outbox_table(request.getfixturevalue(server))
    shop = Shop(database, broker.bootstrap_servers)
    relay = shop.relay(round_interval=0)
    relay._is_polling = True  # each `once` is one poll of `run`

    async def measure(count):
        reads.clear()
        insert(database, topic, count)
        for moment in ("probe of a backlog", "probe after a backlog"):
            statement = relay._probe._build_query(*relay._probe._location, 500)
            reads[moment] = count_reads(database, statement)
            await relay.once()
        assert not rows(database)
        return reads.copy()

    insert(database, topic, 3)
    with table_state(database, state, TABLE):
        async with shop.coordinator:
            for _ in range(ROUNDS_TO_CACHE_PLANS):
                insert(database, topic, 1)
                assert await relay.once()
            small, large = await measure(SMALL), await measure(LARGE)
    assert large[outbox.PEEK] >= 500
    slack = outbox_floor.MIN_STEP
    assert not {each: count for each, count in large.items() if count > small[each] + slack}


@pytest.mark.parametrize("state", STATES)
async def test_status_reads_a_backlog_once_and_monitoring_only_its_start(database, state):
    table = Shop(create_outbox_table(database)).events._outbox
    insert(database, "orders", 3)
    with table_state(database, state, TABLE):
        for count in (SMALL, LARGE):
            insert(database, f"orders-{count}", count)
            backlog = await table.backlog()
            first_rows, _ = await waits.inspect_rows(table, [each.first_id for each in backlog])
            assert len(first_rows) == len(backlog)
            assert count_reads(database, outbox.COUNT.format("'events'")) == len(rows(database))
            ids = [row.id for row in first_rows]
            inspection = outbox.bind_values(waits._INSPECT_ROWS, "events", ids)
            assert count_reads(database, inspection) < 10
            assert count_reads(database, outbox.COUNT_FIRST.format("'events'", 100)) == 100
            assert count_reads(database, waits._FIRST_ROW.format("'events'")) == 1


def test_search_does_not_compare_each_row_with_each_waiting_topic(database):
    def count_rows(node):
        handled = sum(value for key, value in node.items() if key.startswith("Rows Removed"))
        own = (node["Actual Rows"] + handled) * node["Actual Loops"]
        return own + sum(map(count_rows, node.get("Plans", ())))

    def measure(count):
        create_outbox_table(database)
        values = f"'events', 'tenant-' || n % {count} FROM generate_series(1, 20000) AS n"
        query(database, f"INSERT INTO {TABLE} (participant, topic) SELECT {values}")
        query(database, f"ANALYZE {TABLE}")
        held = {"topics": [f"tenant-{number}" for number in range(count)], "ids": [2] * count}
        parameters = {"participant": "events", "floor": 0, "rows": 500, "bytes": 10**6, **held}
        with psycopg.connect(database) as connection:
            connection.execute(f"SELECT {PLANNER_SETTINGS}")
            assert [row[0] for row in connection.execute(outbox.PEEK, parameters)] == [1]
            explain = f"EXPLAIN (ANALYZE, FORMAT JSON) {outbox.PEEK}"
            return count_rows(connection.execute(explain, parameters).fetchone()[0][0]["Plan"])

    assert measure(500) < 2 * measure(1)


@pytest.mark.parametrize(
    ("relay_options", "options", "topic_limit", "sizes", "batch_limit"),
    [
        ({}, {}, 10**6, [500, 1000, 1500], 262_144),
        ({}, {}, 60_000, [500, 1000, 1500], 30_000),
        ({}, {"max_batch_size": 16_384}, 10**6, [500, 1000, 1500], 16_384),
        ({}, {"max_request_size": 50_000}, 10**6, [500, 1000, 1500], 50_000),
        ({"rows_max": 500}, {}, 10**6, [500] * 6, 16_384),
    ],
    ids=["defaults", "narrow topic", "max_batch_size", "max_request_size", "rows_max"],
)
async def test_full_rounds_grow_within_the_limits_that_are_set(
    database, broker, monkeypatch, relay_options, options, topic_limit, sizes, batch_limit
):
    def note_size(batch, *arguments, build=Batch._build):
        batch_sizes.append(batch.size())
        return build(batch, *arguments)

    batch_sizes, round_sizes = [], []
    monkeypatch.setattr(Batch, "_build", note_size)
    topic = new_topic(broker, max_message_bytes=topic_limit)
    settings = msgspec.structs.replace(QUICK, timeout=PATIENCE)
    shop = Shop(
        create_outbox_table(database), broker.bootstrap_servers, settings=settings, **options
    )
    query(
        database,
        f"INSERT INTO {TABLE} (participant, topic, key, value) SELECT 'events', '{topic}', "
        "'key', lpad(n::text, 200)::bytea FROM generate_series(0, 2999) AS n",
    )
    async with shop.coordinator:
        await Relay(
            shop.coordinator, shop.events, progress=round_sizes.append, **relay_options
        ).once()
    assert round_sizes == sizes
    assert batch_limit * 0.9 < max(batch_sizes) <= batch_limit
    await check_exactly_once(shop.servers, topic, [("key", number) for number in range(3000)])
    assert len(await read_written(shop.servers, topic)) == 3000  # no round was aborted


@pytest.mark.long
async def test_batches_do_not_grow_if_the_acls_hide_the_topics_limit(database, tmp_path):
    with secured_broker(tmp_path) as secured:
        topic = new_topic(secured.brokers, max_message_bytes=20_000)
        async with open_cluster(secured.plain) as admin:
            await allow(admin, kafka_secured.TRANSACTIONAL_ID, "sp:", WRITE)
            await allow(admin, kafka_secured.TOPIC, "__transaction_state", DESCRIBE)
            await allow(admin, kafka_secured.TOPIC, topic, WRITE)
        new_topic(secured.brokers)  # waits for the broker, which applies metadata in order
        shop = Shop(
            create_outbox_table(database),
            secured.sasl,
            settings=msgspec.structs.replace(QUICK, timeout=PATIENCE),
            security_protocol="SASL_PLAINTEXT",
            sasl_plain_username="app",
            sasl_plain_password=kafka_secured.PASSWORD,
        )
        insert(database, topic, 3000)
        sizes = []
        async with shop.coordinator:
            await Relay(shop.coordinator, shop.events, progress=sizes.append).once()
            assert (
                await rounds.fetch_batch_limit(await shop.events._connect_cluster(), [topic]) == 0
            )
        assert sizes == [500, 1000, 1500]
