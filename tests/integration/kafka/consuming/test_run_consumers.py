"""`run_consumers` starts, isolates, pauses and drains the declared consumers."""

from __future__ import annotations

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from fastapi import FastAPI

from syncpoint import ConfigurationError, Settings
from syncpoint.coordinator.members.base import DrainOrder
from syncpoint.kafka import run_consumers
from syncpoint.postgres import PostgreSQL
from tests.support.participants.kafka.consuming import (
    CONSUMER_OPTIONS,
    ConsumedTopic,
    ConsumingService,
)
from tests.support.waiting import PATIENCE, until

DRAINING = "waits for its running handlers"


@pytest.fixture(autouse=True)
def capture_info(caplog):
    caplog.set_level(logging.INFO, "syncpoint.consumer")


def declare(service, handler, group=None):
    orders = service.orders
    service.events.consumer(orders.topic, group or orders.group, **CONSUMER_OPTIONS)(handler)


class HeldHandler:
    """Writes its row, and then waits to be released."""

    def __init__(self, service):
        self.service = service
        self.has_written = False
        self.released = asyncio.Event()
        declare(service, self)

    async def __call__(self, record):
        await self.service.handle(record)
        self.has_written = True
        await self.released.wait()


def connect_client(orders, group):
    return AIOKafkaConsumer(
        bootstrap_servers=orders.servers, group_id=group, enable_auto_commit=False
    )


async def test_lifespan_opens_coordinator_and_runs_consumer_and_relay(orders):
    service = ConsumingService(orders)
    declare(service, service.handle_blocking)

    @asynccontextmanager
    async def lifespan(app):
        async with run_consumers(service.coordinator, relay=True):
            yield

    app = FastAPI(lifespan=lifespan)
    for count in (1, 2):
        async with app.router.lifespan_context(app):
            async with service.coordinator.transaction():
                await service.events.send(orders.topic, b"7")
            await orders.expect([7] * count)
        assert service.coordinator.is_closed
        assert not service.coordinator._extensions


@pytest.mark.parametrize("stop", ["cancel", "close", "cancel and close"])
async def test_stop_commits_running_handler_and_starts_no_other(orders, caplog, stop):
    await orders.produce([1, 2])
    service = ConsumingService(orders, settings=Settings(drain_timeout=PATIENCE))
    handler = HeldHandler(service)
    async with service, asyncio.TaskGroup() as tasks:
        running = tasks.create_task(run_consumers(service.coordinator))
        await until(lambda: handler.has_written)
        if "cancel" in stop:
            running.cancel()
        if "close" in stop:
            tasks.create_task(service.coordinator.close())
        await until(lambda: DRAINING in caplog.text)
        handler.released.set()
    assert running.cancelled() == ("cancel" in stop)
    assert orders.read_handled() == [1]
    assert "has stopped" not in caplog.text
    async with connect_client(orders, orders.group) as client:
        assert await client.committed(TopicPartition(orders.topic, 0)) == 1


@pytest.mark.parametrize("cancels_again", [False, True])
async def test_timeout_or_second_cancellation_rolls_handler_back(orders, caplog, cancels_again):
    await orders.produce([1])
    # timing: the handler is not released, so any timeout expires
    settings = Settings(drain_timeout=10 * PATIENCE if cancels_again else 0.1)
    async with ConsumingService(orders, settings=settings) as service:
        handler = HeldHandler(service)

        async def run():
            await run_consumers(service.coordinator)

        running = asyncio.create_task(run())
        await until(lambda: handler.has_written)
        running.cancel()
        await until(lambda: DRAINING in caplog.text)
        if cancels_again:
            running.cancel()
        await until(running.cancelled, timeout=PATIENCE / 2)  # before the handler's own deadline
        assert orders.read_handled() == []
        handler.released.set()
        async with run_consumers(service.coordinator):
            await orders.expect([1])


async def test_stopped_consumers_are_logged_and_others_continue(orders, service, caplog):
    async def misconfigured(record):
        raise ConfigurationError("a table is missing")

    async def cancelled(record):
        raise asyncio.CancelledError

    handlers = {"lost": service.handle, "misconfigured": misconfigured, "cancelled": cancelled}
    for name, handler in handlers.items():
        declare(service, handler, f"{orders.group}-{name}")
    declare(service, service.handle)
    async with connect_client(orders, f"{orders.group}-lost") as client:
        partition = TopicPartition(orders.topic, 0)
        client.assign([partition])
        await client.commit({partition: 1000})
    await orders.produce([1])
    async with run_consumers(service.coordinator):
        await until(lambda: all(f"-{name} has stopped" in caplog.text for name in handlers))
        await orders.produce([2])
        await orders.expect([1, 2])
    assert caplog.text.count("has stopped") == len(handlers)


async def test_failing_record_holds_only_its_partition_by_default(broker, stock_database, caplog):
    orders = ConsumedTopic(broker, stock_database, 2)
    service = ConsumingService(orders)
    failing = {b"0"}

    async def handle(record):
        if record.value in failing:
            raise LookupError
        await service.handle(record)

    declare(service, handle)
    await orders.produce([0, 2])
    async with run_consumers(service.coordinator):
        await until(lambda: "LookupError" in caplog.text)
        await orders.produce([1])
        await orders.expect([1])
        failing.clear()
        await orders.expect([0, 1, 2])


async def test_failure_to_open_is_logged_even_if_task_is_not_awaited(orders, caplog):
    service = ConsumingService(orders, PostgreSQL("shop", f"{orders.url}_missing"))
    declare(service, service.handle)
    running = asyncio.create_task(run_consumers(service.coordinator))
    await until(running.done)
    assert "the consumers cannot start" in caplog.text
    assert isinstance(running.exception(), ConfigurationError)


async def test_drained_process_leaves_group_until_resumed(orders, service, caplog):
    declare(service, service.handle)
    drain_state = service.coordinator._require_engine().cluster.drain_state
    async with run_consumers(service.coordinator):
        await orders.produce([1])
        await orders.expect([1])
        drain_state.current_order = DrainOrder(1, drains=True)
        await until(lambda: DRAINING in caplog.text)
        await orders.produce([2])
        async with ConsumingService(orders) as other, other.running():
            await orders.expect([1, 2])
        drain_state.current_order = DrainOrder(2, drains=False)
        await orders.produce([3])
        await orders.expect([1, 2, 3])
    assert "has drained this process" not in caplog.text
