"""The reads of a consumer and of its commands do not grow with rows that they do not need.

The server's counters cover every statement that runs, with the plan that its session has cached.
"""

from __future__ import annotations

import pytest

from syncpoint.participants.kafka.consumer.database import ConsumerDatabase
from syncpoint.participants.kafka.consumer.dead_letters import DeadLetters
from syncpoint.participants.kafka.consumer.letter_reader import DeadLetterReader
from syncpoint.participants.kafka.consumer.status import list_dead_letters, read_groups
from syncpoint.participants.kafka.outbox.consumer_tables import REQUEST_TABLE, TABLES
from tests.integration.kafka.consuming.retry_steps import Polls, read_states, request
from tests.support.marks import long_except
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.servers.postgres import new_database, new_server
from tests.support.table_states import STATES, reads_sql, table_state
from tests.support.waiting import until

SMALL, LARGE = 1000, 5000
REPEATS = 15
"""psycopg prepares a statement after five runs, and PostgreSQL keeps its plan after five more."""
OTHER_SESSIONS = """
SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"""


@pytest.fixture(scope="module")
def server():
    with new_server() as server:
        yield server


@pytest.fixture(params=long_except(STATES, "empty statistics"))
def measure_growth(request, broker, server):
    """Return the entries that a workload reads for each further row, by table."""

    async def count_reads(workload, size, tables):
        orders = ConsumedTopic(broker, new_database(server))
        add_positions(orders, 1, "first")
        add_letters(orders, 1)
        with table_state(orders.url, request.param, *tables):
            async with ConsumingService(orders) as service:
                await workload(service, orders, size)
        await until(lambda: not orders.query(OTHER_SESSIONS))
        return [orders.query(reads_sql(table, own_session=False))[0][0] for table in tables]

    async def measure(workload, tables=TABLES):
        small, large = [await count_reads(workload, size, tables) for size in (SMALL, LARGE)]
        assert any(small)
        return [round((b - a) / (LARGE - SMALL), 1) for a, b in zip(small, large, strict=True)]

    return measure


def add_positions(orders, count, participant="events"):
    orders.query(
        f"INSERT INTO syncpoint_position SELECT '{participant}', 'other', 'other', n, 0, 0, '' "
        f"FROM generate_series(1, {count}) AS n"
    )


def add_failure_messages(orders, count):
    orders.query(
        "INSERT INTO syncpoint_position SELECT '', 'events/' || n, 'other', 0, 0, 0, '' "
        f"FROM generate_series(1, {count}) AS n"
    )


def add_letters(orders, count):
    orders.query(
        "INSERT INTO syncpoint_dead_letter "
        "(participant, group_id, topic, partition, record_offset, error_type, error) "
        f"SELECT 'events', '{orders.group}', 'orders', 0, n, 'ValueError', repeat('x', 200) "
        f"FROM generate_series(1, {count}) AS n"
    )


async def test_status_reads_each_counted_row_once(measure_growth):
    async def workload(service, orders, size):
        for _ in range(REPEATS):
            await read_groups(service.events)
        add_positions(orders, size, "another participant")
        add_letters(orders, size)
        (group,) = await read_groups(service.events)
        assert group.dead_letters == size + 1

    positions, letters = await measure_growth(workload)
    assert positions <= 1 and letters <= 1


async def test_page_of_dead_letters_reads_no_others(measure_growth):
    async def workload(service, orders, size):
        for _ in range(REPEATS):
            await list_dead_letters(service.events, orders.group)
        add_letters(orders, size)
        page = await list_dead_letters(service.events, orders.group, after=10)
        assert [letter.id for letter in page] == list(range(11, 61))

    assert await measure_growth(workload) == [0, 0]


async def test_dashboard_reads_only_the_shown_dead_letters(measure_growth):
    async def workload(service, orders, size):
        add_letters(orders, size)
        reader = DeadLetterReader(service.events, orders.group)
        ids = list(range(5, 50))
        assert len(await reader.list_page(10, 50)) == len(await reader.list_versions(10, 50)) == 50
        assert len(await reader.list_by_ids(ids)) == len(await reader.read_errors(ids)) == 45
        assert await reader.read(5)

    assert await measure_growth(workload) == [0, 0]


@pytest.mark.parametrize("action", ["read", "select", "discard"])
async def test_commands_read_only_the_named_dead_letters(measure_growth, action):
    async def workload(service, orders, size):
        database = ConsumerDatabase(service.coordinator, service.events._outbox)
        letters = DeadLetters(database, service.events, orders.group)
        ids = 5 if action == "read" else list(range(5, 50))
        for _ in range(REPEATS):
            await getattr(letters, action)(ids)
        add_letters(orders, size)
        assert await getattr(letters, action)(ids)

    assert await measure_growth(workload) == [0, 0]


async def test_consumer_reads_only_its_own_rows(measure_growth):
    async def workload(service, orders, size):
        async def handle(record):
            if int(record.value) < 0:
                raise ValueError("negative")
            await service.handle(record)

        for turn in (1, 2):
            await orders.produce([-1, *range(2 * REPEATS)])
            async with service.running(handle, attempts=2):
                await orders.expect([*range(2 * REPEATS)] * turn)
            if turn == 1:
                add_positions(orders, size)
                add_failure_messages(orders, size)
                add_letters(orders, size)

    assert await measure_growth(workload) == [0, 0]


@pytest.mark.long
async def test_polls_and_retries_do_not_each_read_other_requests(measure_growth, monkeypatch):
    polls = Polls(monkeypatch)

    async def workload(service, orders, size):
        async def retry(ids):
            await request(service, *ids)
            await until(lambda: len(orders.read_handled()) == ids[-1])
            await polls.wait()

        add_letters(orders, 4 * REPEATS)
        orders.query(f"UPDATE syncpoint_dead_letter SET topic = '{orders.topic}', value = '1'")
        async with service.running():
            await retry(range(1, 2 * REPEATS))
            add_letters(orders, size)
            orders.query(
                f"INSERT INTO {REQUEST_TABLE} SELECT 'events', '{orders.group}', 100 + n, '', 0, "
                f"'handled' FROM generate_series(1, {size}) AS n;"
                f"DELETE FROM {REQUEST_TABLE} WHERE letter_id > 100 AND letter_id % 2 = 0"
            )
            await retry(range(2 * REPEATS, 4 * REPEATS))
            await polls.wait(2 * REPEATS)
            assert await read_states(service, 1) == {1: "handled"}

    letters, requests = await measure_growth(workload, ("syncpoint_dead_letter", REQUEST_TABLE))
    assert letters == 0 and requests < 10  # the DELETE above, and the searches of one new request


async def test_fetches_do_not_visit_the_deleted_keys_of_the_log(broker, server):
    orders = ConsumedTopic(broker, new_database(server))
    log = f"log_{orders.topic}.log"
    service = ConsumingService(orders)
    with table_state(orders.url, "old snapshot", log):
        await service.coordinator.open(sweep=False)
        try:
            keys = f"SELECT 'log/left/' || int8send(n), '', 0, 0 FROM generate_series(1, {LARGE}) n"
            orders.query(f"INSERT INTO {log} {keys}; DELETE FROM {log} WHERE created = 0")
            async with service.running():
                for number in range(REPEATS):
                    await orders.produce([number])
                    await orders.expect(range(number + 1))
        finally:
            await service.coordinator.close()
    await until(lambda: not orders.query(OTHER_SESSIONS))
    ((entries, _),) = orders.query(reads_sql(log, own_session=False))
    assert LARGE <= entries < 4 * LARGE  # the DELETE above is one pass
