"""Handlers run concurrently across partitions, and synchronous ones leave nothing behind."""

from __future__ import annotations

import threading

import pytest

from syncpoint.adapter import require_transaction
from syncpoint.participants.kafka.consumer.threads import THREAD_NAME
from tests.support.deadlines import expire
from tests.support.held_resources import until_nothing_held
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import PATIENCE, until, until_blocking

TABLE_LOCKS = "SELECT pid FROM pg_locks WHERE relation = 'handled'::regclass"


def list_threads():
    return [thread for thread in threading.enumerate() if thread.name == THREAD_NAME]


@pytest.mark.parametrize("mode", ["outbox", long("prepared"), long("last_resource")])
@pytest.mark.parametrize("blocking", [False, True])
async def test_concurrency_keeps_its_limit_and_the_order(broker, database, mode, blocking):
    orders = ConsumedTopic(broker, database, 4)
    running = []
    overlaps = []
    proceed = threading.Event()

    def enter(record):
        running.append(record.partition)
        overlaps.append(list(running))

    async def handle(record):
        enter(record)
        await until(proceed.is_set)
        await service.handle(record)
        running.remove(record.partition)

    def handle_blocking(record):
        enter(record)
        assert proceed.wait(PATIENCE)
        service.handle_blocking(record)
        running.remove(record.partition)

    handler = handle_blocking if blocking else handle
    await orders.produce(range(24))
    async with (
        ConsumingService(orders, mode=mode) as service,
        service.running(handler, blocking=blocking, concurrency=3) as consumer,
    ):
        await until(lambda: len(running) >= 3)
        slots = consumer._current_run.topic_slots[orders.topic]
        await until(lambda: slots._waiters or len(running) > 3)
        proceed.set()
        await orders.expect(range(24))
    assert max(map(len, overlaps)) == 3
    assert all(len(set(partitions)) == len(partitions) for partitions in overlaps)
    await until(lambda: not list_threads())


@pytest.mark.parametrize("mode", ["outbox", long("prepared")])
@pytest.mark.parametrize("place", ["handler", long("callback"), long("statement")])
async def test_cancellation_rolls_back_a_running_thread(broker, database, mode, place):
    orders = ConsumedTopic(broker, database)
    paused = threading.Event()
    proceed = threading.Event()

    def pause():
        paused.set()
        if place == "statement":
            service.database.blocking.connection().execute("SELECT pg_sleep(600)")
        proceed.wait()

    def handle(record):
        service.handle_blocking(record)
        if place == "callback":
            require_transaction("handle()", blocking=True).before_commit(pause)
        else:
            pause()
            service.handle_blocking(record)

    await orders.produce([0])
    async with ConsumingService(orders, mode=mode) as service:
        try:
            async with service.running(handle, blocking=True, timeout=2 * PATIENCE):
                await until(paused.is_set)
                assert orders.query(TABLE_LOCKS)
            await until(lambda: not orders.query(TABLE_LOCKS))
        finally:
            proceed.set()
        await until(lambda: not list_threads())
        await until_nothing_held(service.coordinator)
        assert not orders.read_handled()
        async with service.running():
            await orders.expect([0])


async def test_deadline_of_a_thread_uses_no_attempt(orders, service):
    late = {0}

    def handle(record):
        service.handle_blocking(record)
        if record.offset in late:
            late.clear()
            transaction = require_transaction("handle()", blocking=True)
            expire(transaction)
            until_blocking(lambda: transaction.is_over)

    await orders.produce(range(2))
    async with service.running(handle, blocking=True, attempts=1):
        await orders.expect(range(2))
