"""A bad record uses up its attempts, an outage does not, and no report has the record's data."""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections import Counter
from contextlib import contextmanager, suppress

import httpx
import psycopg
import pytest

from syncpoint import ConfigurationError, TransactionAborted
from syncpoint.adapter import require_transaction
from syncpoint.participants.kafka.consumer import partitions, position_rows
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.deadlines import expire
from tests.support.held_resources import until_nothing_held
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

PERSONAL = "ada-lovelace"
CREATE_CUSTOMER = """
CREATE TABLE customer (name text UNIQUE INITIALLY DEFERRED, is_banned bool);
CREATE OR REPLACE FUNCTION reject_customer() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN RAISE 'banned: %', NEW.name; END$$;
CREATE CONSTRAINT TRIGGER reject AFTER INSERT ON customer INITIALLY DEFERRED
   FOR EACH ROW WHEN (NEW.is_banned) EXECUTE FUNCTION reject_customer()"""
FAILURES = {
    "raised": "ValueError",
    "joined": "LookupError",
    "aborted": "TransactionAborted",
    "deferred": "TransactionAborted (SQLSTATE 23505)",
    "trigger": "TransactionAborted (SQLSTATE P0001)",
    "swallowed": "TransactionAborted (SQLSTATE 25P02)",
    "oversized": "ProgramLimitExceeded (SQLSTATE 54000)",
    "nul": "DataError",
    "deserializer": "KeyError",
}
"""The kinds of bad records, with the failure that operators see."""


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch, caplog):
    monkeypatch.setattr(partitions, "INITIAL_RECORD_BACKOFF", 0.01)
    caplog.set_level(logging.DEBUG, "syncpoint")


class FailingHandler:
    """Handles each record, and then fails on those whose offsets have a kind of `FAILURES`."""

    def __init__(self, service, kinds):
        self.service = service
        self.kinds = kinds
        self.calls = Counter()
        service.orders.query(CREATE_CUSTOMER)

    def deserialize(self, value):
        self.calls[int(value)] += 1
        if self.kinds.get(int(value)) == "deserializer":
            raise KeyError(PERSONAL)
        return value

    async def handle(self, record):
        await self.service.handle(record)
        execute = (await self.service.database.connection()).execute
        match self.kinds.get(record.offset):
            case "raised":
                raise ValueError(f"{PERSONAL}\0\ud800é")
            case "joined":
                with suppress(LookupError):
                    async with self.service.coordinator.transaction():
                        raise LookupError(PERSONAL)
            case "aborted":
                require_transaction("handle()").abort(PERSONAL)
            case "deferred":
                await execute("INSERT INTO customer VALUES (%s), (%s)", [PERSONAL] * 2)
            case "trigger":
                await execute("INSERT INTO customer VALUES (%s, true)", [PERSONAL])
            case "swallowed":
                with suppress(psycopg.DataError):
                    await execute("SELECT %s::int", [PERSONAL])
            case "oversized":
                await execute("INSERT INTO customer VALUES (%s)", [secrets.token_hex(9000)])
            case "nul":
                await execute("INSERT INTO customer VALUES (%s)", [f"{PERSONAL}\0"])


def read_dead_letters(orders):
    rows = orders.query("SELECT value FROM syncpoint_dead_letter ORDER BY record_offset")
    return [int(value) for (value,) in rows]


def read_failures(orders):
    return orders.query("SELECT failed_offset, failure FROM syncpoint_position WHERE failure > ''")


def list_errors(caplog):
    own = (each for each in caplog.records if each.name == "syncpoint.consumer")
    return [each.getMessage() for each in own if each.levelno >= logging.ERROR]


@pytest.mark.parametrize("batch_size", [long(1), 2])
async def test_bad_records_become_dead_letters(orders, service, caplog, batch_size):
    kinds = {2 * index + 1: kind for index, kind in enumerate(FAILURES)}
    numbers = range(max(kinds) + 2)
    handler = FailingHandler(service, kinds)
    await orders.produce(numbers, headers=[("a\0", b"\0")])
    async with service.running(
        handler.handle,
        attempts=2,
        records_per_transaction=batch_size,
        value_deserializer=handler.deserialize,
    ):
        await orders.expect(numbers[::2])
    assert read_dead_letters(orders) == list(kinds)
    assert {handler.calls[offset] for offset in kinds} == {2 if batch_size == 1 else 3}
    for (offset, kind), message in zip(kinds.items(), list_errors(caplog), strict=True):
        failure, _, locations = message.partition(" at ")
        assert failure.endswith(f"offset {offset} raised {FAILURES[kind]}")
        is_located = kind not in ("aborted", "deferred", "trigger", "swallowed")
        assert locations.partition(":")[0] == (__file__ if is_located else "")
    assert PERSONAL not in caplog.text
    assert not read_failures(orders)
    await until_nothing_held(service.coordinator)


@pytest.mark.parametrize("blocking", [False, True])
async def test_stored_traceback_starts_in_the_handler(orders, service, blocking):
    def reject_blocking(record):
        raise ValueError("no rate")

    async def reject(record):
        raise ValueError("no rate")

    handler = reject_blocking if blocking else reject
    await orders.produce([0])
    async with service.running(handler, attempts=1):
        await until(lambda: read_dead_letters(orders))
    ((traceback,),) = orders.query("SELECT error FROM syncpoint_dead_letter")
    first_frame = traceback.splitlines()[1]
    assert __file__ in first_frame and first_frame.endswith(f"in {handler.__name__}")


@pytest.mark.parametrize(
    "kind", ["joined", *map(long, ["raised", "trigger", "aborted", "swallowed"])]
)
async def test_run_without_attempts_logs_its_stop(orders, service, caplog, monkeypatch, kind):
    monkeypatch.setattr(position_rows, "NOTE_TIMEOUT", PATIENCE)  # the note has only one attempt
    await orders.produce(range(3))
    with pytest.raises((ValueError, TransactionAborted), match=PERSONAL) as raised:
        await service.run_until_error(FailingHandler(service, {1: kind}).handle)
    place = f"offset 1 of topic {orders.topic}, partition 0"
    (message,) = list_errors(caplog)
    assert f"has stopped: {FAILURES[kind]}" in message
    assert place in message and place in raised.value.__notes__[-1]
    assert "Consumer(attempts=...)" in raised.value.__notes__[-1]
    assert PERSONAL not in caplog.text
    assert orders.read_handled() == [0]
    assert read_failures(orders) == [(1, FAILURES[kind])]


async def test_stop_that_attempts_cannot_prevent_does_not_recommend_them(orders, service):
    async def handle(record):
        service.coordinator.participant("unknown")

    await orders.produce([0])
    with pytest.raises(ConfigurationError) as raised:
        await service.run_until_error(handle, attempts=1)
    assert raised.value.__notes__[-1].endswith(f"offset 0 of topic {orders.topic}, partition 0")


async def test_unlimited_attempts_hold_only_the_failing_partition(broker, stock_database):
    orders = ConsumedTopic(broker, stock_database, 2)
    bad = {b"0"}

    async def handle(record):
        await service.handle(record)
        if record.value in bad:
            raise ValueError(PERSONAL)

    async with ConsumingService(orders) as service, service.running(handle, attempts=math.inf):
        await orders.produce([0, 2])
        assert await until(lambda: read_failures(orders)) == [(0, "ValueError")]
        await orders.produce([1, 3])
        await orders.expect([1, 3])
        bad.clear()
        await orders.expect(range(4))
    assert not read_failures(orders) and not read_dead_letters(orders)


async def test_failing_on_failure_rolls_back_and_keeps_the_record(orders, service, caplog):
    errors = [ValueError(), ConnectionError(), KeyError()]
    given = []

    async def handle(record):
        if record.offset == 0:
            raise errors.pop(0)
        await service.handle(record)

    async def on_failure(record, error):
        given.append((record.value, type(error)))
        await service.handle(record)
        if errors:
            raise RuntimeError(PERSONAL)

    await orders.produce(range(2))
    async with service.running(handle, attempts=1, on_failure=on_failure, value_deserializer=int):
        await orders.expect(range(2))
    assert given == [(b"0", ValueError), (b"0", KeyError)], "an outage gives up no record"
    assert f"giving up offset 0 raised RuntimeError at {__file__}" in caplog.text
    assert PERSONAL not in caplog.text
    assert not read_dead_letters(orders)


@pytest.mark.parametrize("mode", ["prepared", long("last_resource")])
async def test_synchronous_on_failure_forwards_in_other_modes(broker, database, mode):
    orders = ConsumedTopic(broker, database, 2)
    output = new_topic(broker)

    def handle(record):
        service.handle_blocking(record)
        if record.value == b"2":
            service.events.blocking.send(output, b"rolled back")
            raise ValueError

    def forward(record, error):
        service.events.blocking.send(output, record.value)

    options = {"blocking": True, "concurrency": 2, "records_per_transaction": 2, "attempts": 2}
    await orders.produce(range(6))
    async with ConsumingService(orders, mode=mode) as service:
        async with service.running(handle, on_failure=forward, **options):
            await orders.expect([0, 1, 3, 4, 5])
        await until_nothing_held(service.coordinator)
    assert [record.value for record in await read_committed(orders.servers, output)] == [b"2"]


async def test_handler_of_the_wrong_kind_stops_despite_attempts(orders, service):
    await orders.produce([0])
    with pytest.raises(ConfigurationError, match="pass blocking=False"):
        await service.run_until_error(service.handle, blocking=True, attempts=1)
    assert orders.read_positions() == {0: 0}


@pytest.mark.parametrize("kind", ["generator", "decorated", "context manager"])
async def test_handler_that_returns_work_that_has_not_run_stops(kind, orders, service):
    async def handle_lazily(record):
        yield await service.handle(record)

    async def handle(record):
        return handle_lazily(record)

    @contextmanager
    def handle_in_block(record):
        yield service.handle_blocking(record)

    handler = {
        "generator": handle,
        "decorated": service.coordinator.transactional(handle),
        "context manager": handle_in_block,
    }[kind]
    await orders.produce([0])
    with pytest.raises(ConfigurationError, match=r"returned .*, whose work has not run"):
        await service.run_until_error(handler, blocking=kind == "context manager", attempts=1)
    assert orders.read_positions() == {0: 0}


async def suffer_outage(service, kind):
    execute = (await service.database.connection()).execute
    match kind:
        case "disconnect":
            await execute("SELECT pg_terminate_backend(pg_backend_pid())")
        case "http":
            async with httpx.AsyncClient(trust_env=False) as client:
                await client.get(f"http://{CLOSED_ADDRESS}/{PERSONAL}")
        case "lock timeout":
            await execute("SET LOCAL lock_timeout = 1; SELECT pg_advisory_xact_lock(1)")
        case "swallowed timeout":
            with suppress(psycopg.errors.LockNotAvailable):
                await suffer_outage(service, "lock timeout")
        case "deadline":
            expire(require_transaction("suffer_outage()"))
            await execute(f"SELECT pg_advisory_xact_lock(1), '{PERSONAL}'")


@pytest.mark.parametrize("handling", [long("raised"), "wrapped", long("joined")])
async def test_outages_use_no_attempt(orders, service, caplog, handling):
    kinds = ["disconnect", "http", "lock timeout", "swallowed timeout", "deadline"]
    outages = dict(enumerate(kinds))
    calls = Counter()

    async def handle(record):
        calls[record.offset] += 1
        await service.handle(record)
        try:
            async with service.coordinator.transaction():
                await suffer_outage(service, outages.pop(record.offset, None))
        except Exception:
            if handling == "wrapped":
                raise RuntimeError(PERSONAL) from None
            if handling == "raised":
                raise

    await orders.produce(range(5))
    async with await psycopg.AsyncConnection.connect(orders.url) as blocker:
        await blocker.execute(f"SELECT pg_advisory_xact_lock(1), '{PERSONAL}'")
        async with service.running(handle, attempts=1):
            await until(lambda: orders.read_positions() == {0: 5})
    assert orders.read_handled() == [0, 1, 2, 3, 4]
    assert set(calls.values()) == {2}
    assert PERSONAL not in caplog.text


@pytest.mark.long
async def test_read_only_database_uses_no_attempt(orders, service, stock_server):
    name = orders.url.rpartition("/")[2]
    refusals = []

    def configure(change):
        query(stock_server.url(), f"ALTER DATABASE {name} {change}")
        sessions = f"pg_stat_activity WHERE datname = '{name}'"
        query(stock_server.url(), f"SELECT pg_terminate_backend(pid, 5000) FROM {sessions}")

    async def handle(record):
        if record.offset == 0 and not is_configured.is_set():
            is_configured.set()
            configure("SET default_transaction_read_only = on")
        try:
            await service.handle(record)
        except psycopg.errors.ReadOnlySqlTransaction as error:
            refusals.append(error)
            raise

    async def on_failure(record, error):
        pytest.fail(f"{error!r} has used an attempt")

    is_configured = asyncio.Event()
    await orders.produce(range(2))
    async with service.running(handle, attempts=1, on_failure=on_failure):
        try:
            await until(lambda: len(refusals) >= 2)
        finally:
            configure("RESET default_transaction_read_only")
        await orders.expect(range(2))
