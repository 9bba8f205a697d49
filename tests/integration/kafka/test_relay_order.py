"""A relay holds back rows behind a prepared writer, or their own prepared branch."""

from __future__ import annotations

import asyncio
from math import inf

import psycopg
import pytest

from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.participants.kafka.relay import outbox_floor, rounds
from syncpoint.participants.kafka.relay import waits as relay_waits
from syncpoint.participants.postgres.sql.statements import CHECK_BUILT_IN_CONSTRAINTS
from syncpoint.testing import crash_at
from tests.support.marks import long
from tests.support.participants.kafka.direct import insert_rows
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    running_relay,
    slow_second_phase,
    until_published,
)
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import DEFERRED_VIOLATION, gids, new_log, query
from tests.support.waiting import PATIENCE, until


@pytest.fixture(autouse=True)
def no_patience(monkeypatch):
    monkeypatch.setattr(rounds, "SINGLE_PASS_WAIT_SECONDS", 0)


@pytest.fixture
async def shop(database, broker):
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers)
    async with shop.coordinator:
        yield shop


@pytest.fixture
def write(database, topic):
    """A function that inserts ordered rows with the values `first` to `last`."""

    def write(first, last=None, *, prepare=""):
        end = f"PREPARE TRANSACTION '{prepare}'" if prepare else "COMMIT"
        query(
            database,
            f"BEGIN; INSERT INTO {TABLE} (participant, topic, key, value, ordered) "
            f"SELECT 'events', '{topic}', 'key', n::text::bytea, true "
            f"FROM generate_series({first}, {last or first}) AS n; {end}",
        )

    return write


async def check_values(shop, topic, values):
    await check_exactly_once(shop.servers, topic, [("key", value) for value in values])


@pytest.mark.parametrize(("end", "values"), [("COMMIT", [1, 2, 3]), ("ROLLBACK", [1, 3])])
async def test_only_later_rows_wait_for_prepared_writer(shop, write, topic, end, values):
    write(1)
    write(2, prepare="slow")
    write(3)
    worker = shop.relay()
    assert await worker.once() == 1
    (reason,) = worker.held.values()
    assert "'slow'" in reason and "ledger" in reason
    assert await shop.relay().once() == 0

    query(shop.database, f"{end} PREPARED 'slow'")
    assert await worker.once() == len(values) - 1
    assert not worker.held
    await check_values(shop, topic, values)


@pytest.mark.parametrize("step", ["-1 day", "1 day"])
async def test_clock_step_neither_releases_nor_holds_rows(shop, write, step):
    stepped_clock = f"clock_timestamp() + '{step}'"
    query(shop.database, f"ALTER TABLE {TABLE} ALTER created_at SET DEFAULT {stepped_clock}")
    write(1)
    write(2, prepare="slow")
    write(3)
    assert await shop.relay().once() == 1


@pytest.mark.parametrize("work", ["UPDATE account SET balance = 1", f"DELETE FROM {TABLE}"])
async def test_prepared_transaction_without_records_holds_nothing(shop, write, work):
    query(shop.database, f"BEGIN; {work}; PREPARE TRANSACTION 'unrelated'")
    write(1)
    assert await shop.relay().once() == 1


async def test_writer_that_commits_after_the_read_is_not_overtaken(shop, write, topic, monkeypatch):
    write(1, prepare="slow")
    write(2)
    worker = shop.relay()
    peek = worker._peek

    async def peek_then_commit(*arguments):
        rows = await peek(*arguments)
        if "slow" in gids(shop.database):
            query(shop.database, "COMMIT PREPARED 'slow'")
            write(3, prepare="next")
            write(4)
        return rows

    monkeypatch.setattr(worker, "_peek", peek_then_commit)
    assert await worker.once() == 2
    await check_values(shop, topic, [1, 2])


async def test_floor_skips_no_waiting_row(shop, write, topic, monkeypatch):
    monkeypatch.setattr(outbox_floor, "FULL_SEARCH_SECONDS", inf)
    monkeypatch.setattr(outbox_floor, "MIN_STEP", 5)
    worker = shop.relay(rows_max=10, round_interval=0)
    worker._is_polling = True  # each `once` is one poll of `run`
    write(1, 50)
    assert await worker.once() == 50
    assert worker._floor._floor > 0
    write(51, prepare="slow")
    write(52, 100)
    assert [await worker.once() for _ in range(3)] == [0, 0, 0]
    query(shop.database, "COMMIT PREPARED 'slow'")
    assert await worker.once() == 50
    await check_values(shop, topic, range(1, 101))


async def test_running_relay_notices_migration_and_logs_long_wait(
    shop, write, topic, records, monkeypatch
):
    monkeypatch.setattr(relay_waits, "WARN_AFTER_SECONDS", 0)
    create_outbox_table(shop.database, ordered=False)
    insert_rows(shop.database, topic, range(8))
    async with running_relay(shop.relay(rows_max=1)):  # enough rounds to prepare its statements
        await until_published(shop.database)
        await asyncio.to_thread(query, shop.database, ORDERED_DEFINITION.create_sql)
        write(8, prepare="slow")
        write(9)
        await until(lambda: any(record.what == "row-waiting" for record in records.all))
        query(shop.database, "COMMIT PREPARED 'slow'")
        await until_published(shop.database)
    assert "'slow'" in records.one("row-waiting").reason
    await check_values(shop, topic, range(10))


async def test_single_pass_waits_briefly_for_writer(shop, write, monkeypatch):
    monkeypatch.setattr(rounds, "SINGLE_PASS_WAIT_SECONDS", PATIENCE)
    write(1, prepare="slow")
    write(2)
    worker = shop.relay()
    single_pass = asyncio.create_task(worker.once())
    await until(lambda: worker.held)
    query(shop.database, "COMMIT PREPARED 'slow'")
    assert await single_pass == 2


@pytest.mark.long
async def test_rows_still_wait_after_server_restart(database, postgres_server, broker, write):
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers)
    write(1, prepare="slow")
    write(2)
    postgres_server.stop()
    postgres_server.start()
    async with shop.coordinator:
        assert await shop.relay().once() == 0


@pytest.mark.parametrize(("ordered", "values"), [(True, [1, 2]), long(False, [2, 1])])
async def test_crash_between_two_commits_keeps_order_only_with_option(
    database, second_database, broker, topic, ordered, values
):
    create_outbox_table(database, ordered=ordered)
    options = {"log": f"{second_database}?schema=log_{ordered:d}", "other": second_database}
    first, second, third = (
        Shop(database, broker.bootstrap_servers, ordered=ordered, **options) for _ in range(3)
    )

    async def set_balance(shop, balance):
        async with shop.coordinator.transaction(timeout=PATIENCE):
            connection = await shop.accounts.connection()
            await connection.execute("UPDATE account SET balance = %s", [balance])
            await shop.events.send(topic, b"%d" % balance, key=b"key")

    await second.coordinator.open(sweep=False)
    try:
        await first.coordinator.open()
        async with crash_at(first.coordinator, "decide:after"):
            await set_balance(first, 1)
        await set_balance(second, 2)
        await second.relay().once()
    finally:
        await second.coordinator.close()
    async with third.coordinator, running_relay(third.relay()):
        await until_published(database)
    await check_values(third, topic, values)


@pytest.mark.parametrize("has_other_database", [False, long(True)])
async def test_only_its_topic_waits_for_a_commit_in_another_database(
    database, second_database, postgres_server, broker, topic, has_other_database
):
    servers = broker.bootstrap_servers
    log = new_log(postgres_server)
    other = second_database if has_other_database else ""
    shop = Shop(create_outbox_table(database), servers, log=log, other=other)
    worker = shop.relay(rows_max=2)
    broker.create_topic(f"{topic}-unrelated")
    await shop.coordinator.open(sweep=False)
    try:
        await shop.send(topic, [("key", 0)])
        async with slow_second_phase(database, second_database, servers, log, topic) as id:
            await shop.send(topic, [("key", 2), ("key", 3)])
            await shop.send(f"{topic}-unrelated", [("key", 9)])
            assert await worker.once() == 2
            (reason,) = worker.held.values()
            assert f"{id} to commit in accounts" in reason
            await check_values(shop, topic, [0])
        assert await until(worker.once) == 3
    finally:
        await shop.coordinator.close()
    await check_values(shop, topic, range(4))
    assert not any(record.headers for record in await read_committed(servers, topic))


def test_order_trigger_does_not_postpone_the_check_of_constraints(database):
    with psycopg.connect(create_outbox_table(database)) as connection:
        connection.execute(DEFERRED_VIOLATION)
        with pytest.raises(psycopg.errors.UniqueViolation):
            connection.execute(CHECK_BUILT_IN_CONSTRAINTS)


def test_order_trigger_fails_if_row_security_hides_the_row(database):
    with psycopg.connect(create_outbox_table(database, ordered=False)) as connection:
        connection.execute(
            f"CREATE ROLE outbox_owner; ALTER TABLE {TABLE} OWNER TO outbox_owner, "
            "ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
        )
        connection.execute(ORDERED_DEFINITION.create_sql)
        connection.execute(
            f"INSERT INTO {TABLE} (participant, topic, ordered) VALUES ('events', 'a', true)"
        )
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="row security"):
            connection.commit()
