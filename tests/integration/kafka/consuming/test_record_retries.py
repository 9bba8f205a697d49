"""The delays between a record's attempts, and the errors of its data and its deserializers."""

from __future__ import annotations

import asyncio
import math
import subprocess
import sys
from contextlib import suppress
from datetime import datetime

import msgspec
import pytest

from syncpoint import (
    AlreadyDecided,
    ConfigurationError,
    Coordinator,
    Sagas,
    TransactionAborted,
)
from syncpoint.adapter import require_transaction
from syncpoint.participants.kafka.consumer import partitions, position_rows
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import PATIENCE, until

HOUR = 3600
DEAD_LETTERS = "SELECT error_type FROM syncpoint_dead_letter"
GRPC_CALLS = """
import asyncio, sys, grpc
from syncpoint.participants.kafka.consumer.failures import is_outage

async def main():
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    options = [("grpc.enable_http_proxy", 0)]
    for address, timeout in (sys.argv[1], 60), (f"127.0.0.1:{port}", -1), (f"127.0.0.1:{port}", 60):
        blocking = grpc.insecure_channel(address, options).unary_unary("/shop/Book")
        call = grpc.aio.insecure_channel(address, options).unary_unary("/shop/Book")
        for response in asyncio.to_thread(blocking, b"", timeout), call(b"", timeout=timeout):
            try:
                await response
            except grpc.RpcError as error:
                print(error.code().name, is_outage(error))
    await server.stop(None)

asyncio.run(main())
"""


@pytest.fixture
def delays(monkeypatch):
    """The delays of `backoff` before their jitter. They take no time."""
    recorded = []
    monkeypatch.setattr(partitions, "jitter", lambda delay: recorded.append(delay) or 0.01)
    return recorded


@pytest.mark.parametrize(("backoff", "expected"), [(10, [10, 20, 30]), (HOUR, [HOUR] * 3)])
async def test_backoff_doubles_and_ignores_outages(orders, service, delays, backoff, expected):
    outages = [ConnectionError(), TransactionAborted("billing is down", retryable=True)]

    async def handle(record):
        raise outages.pop() if outages else msgspec.ValidationError("not of the record's value")

    await orders.produce([0])
    async with service.running(handle, attempts=4, backoff=backoff, value_type=int):
        await until(lambda: orders.query(DEAD_LETTERS))
    assert delays == expected


async def test_backoff_outlasts_rebalance_and_holds_only_its_partition(
    broker, stock_database, monkeypatch
):
    monkeypatch.setattr(position_rows, "NOTE_TIMEOUT", PATIENCE)  # the note has only one attempt
    orders = ConsumedTopic(broker, stock_database, 2)
    failed = []

    async def handle(record):
        if record.partition == 0:
            failed.append(record)
            raise LookupError
        await service.handle(record)

    await orders.produce([0])
    service = ConsumingService(orders)
    async with service, service.running(handle, attempts=2, backoff=HOUR) as consumer:
        await until(lambda: orders.query("SELECT 1 FROM syncpoint_position WHERE failure > ''"))
        async with service.running(lambda _: asyncio.Event().wait()):
            await until(lambda: len(consumer._assignments) == 1)
        await until(lambda: [each.needs_claim for each in consumer._assignments] == [False] * 2)
        for number in range(1, 12, 2):
            await orders.produce([number])
            await orders.expect(range(1, number + 1, 2))
    assert len(failed) == 1


@pytest.mark.parametrize("options", [{}, long({"backoff": HOUR, "records_per_transaction": 2})])
async def test_rejected_values_use_attempts_without_delay(orders, service, monkeypatch, options):
    monkeypatch.setattr(partitions, "exponential_delay", lambda *_: HOUR)
    await orders.produce(range(3))
    async with service.running(value_type=str, attempts=5, **options):
        await until(lambda: len(orders.query(DEAD_LETTERS)) == 3)


async def raise_again(record, error):
    raise error


@pytest.mark.parametrize(
    "options", [{"attempts": math.inf}, {"attempts": 2, "on_failure": raise_again}]
)
async def test_rejected_value_that_stays_is_retried_with_delay(orders, service, delays, options):
    await orders.produce([0])
    async with service.running(value_type=str, backoff=HOUR, **options):
        await until(lambda: len(delays) >= 2)


async def test_invalid_ids_and_keys_become_dead_letters(orders):
    service = ConsumingService(orders)
    coordinator = service.coordinator
    sagas = Sagas(coordinator)

    @sagas.saga
    async def ship() -> None: ...

    async def enter(block):
        async with block:
            pass

    calls = [
        lambda: ship.with_id("").start(),
        lambda: ship.with_id(None).start(),
        lambda: ship.at(datetime.fromisoformat("2030-01-01")).start(),
        lambda: sagas.enqueue(""),
        lambda: sagas.list(prefix=7),
        lambda: sagas.list(since="soon"),
        lambda: sagas.send("", "paid"),
        lambda: sagas.send("order", ""),
        lambda: sagas.send("order", "paid", key=""),
        lambda: enter(coordinator.transaction(key="", propagation="requires_new")),
        lambda: enter(coordinator.transaction(key=7, propagation="requires_new")),
        lambda: enter(coordinator.lock("stock/17 ")),
        lambda: require_transaction("handle()").set_label("order", []),
    ]

    async def handle(record):
        await service.handle(record)
        if record.offset < len(calls):
            await calls[record.offset]()

    await orders.produce(range(len(calls) + 1))
    async with service, service.running(handle, attempts=1):
        await orders.expect([len(calls)])
    assert orders.query(DEAD_LETTERS) == [("ConfigurationError",)] * len(calls)


async def test_key_of_other_service_becomes_dead_letter(orders):
    service = ConsumingService(orders)
    coordinator = service.coordinator
    Sagas(coordinator, service="shipping")

    async def handle(record):
        with suppress(AlreadyDecided):
            async with coordinator.transaction(key="event-1", propagation="requires_new"):
                pass

    await orders.produce([0])
    billing = Coordinator(coordinator.log_url, cluster=coordinator.cluster, service="billing")
    async with service, billing:
        async with billing.transaction(key="event-1"):
            pass
        async with service.running(handle, attempts=1):
            await until(lambda: orders.query(DEAD_LETTERS))
    assert orders.query(DEAD_LETTERS) == [("AnotherRequest",)]


async def invert(data):
    await asyncio.sleep(0)
    return 12 // int(data)


async def test_async_deserializers_are_awaited(orders, service):
    seen = []

    async def note(record, error=None):
        seen.append(type(error) if error else (record.key, record.value))

    await orders.produce(range(3), key=b"4")
    options = {"key_deserializer": invert, "value_deserializer": invert}
    async with service.running(note, on_deserialization_error=note, **options):
        await until(lambda: len(seen) >= 3)
    assert seen == [ZeroDivisionError, (3, 12), (3, 6)]


@pytest.mark.parametrize("records_per_transaction", [1, 3])
async def test_on_deserialization_error_skips_no_record_in_an_outage(
    orders, service, records_per_transaction
):
    seen = []
    outages = [ConnectionRefusedError(), ConnectionResetError()]

    async def decode(data):
        if outages:
            raise ValueError("the schema cannot be fetched") from outages.pop()
        return await invert(data)

    async def note(record, error=None):
        seen.append(type(error) if error else record.value)

    await orders.produce([4, 0, 6])
    options = {"value_deserializer": decode, "records_per_transaction": records_per_transaction}
    async with service.running(note, attempts=1, on_deserialization_error=note, **options):
        await until(lambda: len(seen) >= 3)
    assert seen == [3, ZeroDivisionError, 2]


async def test_task_of_a_synchronous_deserializer_is_left_to_the_handler(orders, service):
    async def handle(record):
        raise LookupError(await record.value)

    await orders.produce([4])
    with pytest.raises(LookupError, match=r"^3"):
        await service.run_until_error(
            handle, value_deserializer=lambda data: asyncio.create_task(invert(data))
        )


async def test_async_deserializer_of_synchronous_handler_skips_no_record(orders, service):
    await orders.produce([1])
    with pytest.raises(ConfigurationError, match="value_deserializer is asynchronous"):
        await service.run_until_error(
            service.handle_blocking,
            blocking=True,
            attempts=1,
            value_deserializer=lambda data: invert(data.strip()),
            on_deserialization_error=lambda record, error: None,
        )
    assert orders.read_positions() == {0: 0}


def test_grpc_errors_are_outages_by_their_code():
    """In a subprocess, because gRPC's threads would disturb the tests that fork."""
    output = subprocess.check_output([sys.executable, "-c", GRPC_CALLS, CLOSED_ADDRESS], text=True)
    expected = ["UNAVAILABLE True", "DEADLINE_EXCEEDED True", "UNIMPLEMENTED False"]
    assert sorted(output.splitlines()) == sorted(expected * 2)
