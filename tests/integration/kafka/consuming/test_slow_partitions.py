"""A slow, failing or hung handler leaves other partitions and groups running (I15)."""

from __future__ import annotations

import asyncio
import threading

import pytest

from syncpoint.adapter import require_transaction
from syncpoint.kafka import Consumer
from syncpoint.participants.kafka.consumer import partition_tasks, scheduling
from tests.support.deadlines import expire
from tests.support.marks import long
from tests.support.participants.kafka.billing import running
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import until


class HangingHandler:
    """Hangs past its deadline at the first attempt of the number 0, until the block ends."""

    def __init__(self, service):
        self.service = service
        self.attempts = 0
        self._proceed = threading.Event()

    def __call__(self, record):
        self.service.handle_blocking(record)
        if record.value == b"0":
            self.attempts += 1
            if self.attempts == 1:
                expire(require_transaction("handle()", blocking=True))
                self._proceed.wait()

    def __enter__(self):
        return self

    def __exit__(self, *details):
        self._proceed.set()


@pytest.mark.parametrize("mode", ["outbox", long("prepared"), long("last_resource")])
async def test_hung_handler_holds_only_its_partition_after_rebalance(
    broker, database, mode, caplog, monkeypatch
):
    monkeypatch.setattr(partition_tasks, "CHECK_INTERVAL", 0.05)
    orders = ConsumedTopic(broker, database, 2)
    service = ConsumingService(orders, mode=mode)
    handler = HangingHandler(service)
    async with service, service.running(handler, blocking=True, concurrency=2) as consumer:
        problems = service.coordinator._require_engine().duties.standing_problems
        with handler:
            await orders.produce([0, 2])
            await until(lambda: problems)
            async with service.running(lambda _: asyncio.Event().wait()):
                await until(lambda: len(consumer._assignments) == 1)
            await until(lambda: len(consumer._assignments) == 2)
            await orders.produce([1, 3])
            await orders.expect([1, 3])
            assert handler.attempts == 1
            assert f"{orders.topic}/0 has a hung handler at offset 0" in str(problems)
        await orders.expect(range(4))
        await until(lambda: not problems)
    assert caplog.text.count(f"It blocks {orders.topic}/0 at offset 0") == 1


async def test_hung_handler_leaves_another_group_running(orders):
    service = ConsumingService(orders)
    handler = HangingHandler(service)
    other = Consumer(service.coordinator, service.events, orders.topic, f"other-{orders.group}")
    await orders.produce(range(3))
    async with service:
        with handler:
            async with service.running(handler, blocking=True):
                await until(lambda: handler.attempts)
                async with running(other, service.handle):
                    await orders.expect(range(3))


@pytest.mark.parametrize("mode", ["outbox", long("prepared")])
@pytest.mark.parametrize("place", [long("handler"), "commit"])
async def test_timed_out_record_holds_no_slot_while_it_yields(
    broker, database, mode, place, monkeypatch
):
    orders = ConsumedTopic(broker, database, 2)
    yields = []
    has_caught_up = asyncio.Event()

    async def yield_until_caught_up(slots, failed_seconds):
        if failed_seconds:
            yields.append(failed_seconds)
            await has_caught_up.wait()

    async def time_out():
        await asyncio.sleep(0.2)  # timing: only a lower bound for the attempt
        expire(require_transaction("time_out()"))
        await asyncio.Event().wait()

    async def handle(record):
        await service.handle(record)
        if record.partition == 0 and not yields:
            if place == "handler":
                await time_out()
            require_transaction("handle()").before_commit(time_out)

    monkeypatch.setattr(scheduling.HandlerSlots, "yield_to_backlog", yield_until_caught_up)
    async with ConsumingService(orders, mode=mode) as service, service.running(handle):
        await orders.produce([0])
        assert (await until(lambda: yields))[0] >= 0.2
        await orders.produce([1, 3])
        await orders.expect([1, 3])
        has_caught_up.set()
        await orders.expect([0, 1, 3])


async def test_slow_partition_takes_turns_with_another(broker, stock_database):
    orders = ConsumedTopic(broker, stock_database, 2)

    async def handle(record):
        if record.value == b"0":
            await orders.produce([1])
            await until(lambda: consumer._current_run.topic_slots[orders.topic]._waiters)
            await asyncio.sleep(scheduling.TURN_SECONDS)  # timing: must only exceed the turn
        await service.handle(record)

    await orders.produce([0, 2, 4])
    async with ConsumingService(orders) as service, service.running(handle) as consumer:
        await orders.expect([0, 1, 2, 4])
    assert orders.read_handled() == [0, 1, 2, 4]
