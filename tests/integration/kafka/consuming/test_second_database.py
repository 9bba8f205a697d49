"""A second, prepared database commits with the position, and its rows are awaited (I13)."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import TransactionError
from syncpoint.adapter import require_transaction
from syncpoint.participants.kafka.consumer.waits import PartitionWaits
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at
from tests.support.commit_gate import CommitGate
from tests.support.deadlines import expire
from tests.support.marks import long
from tests.support.participants.kafka.consuming import (
    CREATE_HANDLED,
    INSERT_HANDLED,
    ConsumedTopic,
    ConsumingService,
)
from tests.support.servers.postgres import gids, new_log, query
from tests.support.waiting import PATIENCE, until


class LedgerService(ConsumingService):
    """Also copies each number to a ledger."""

    def __init__(self, orders, url, **options):
        self.ledger = PostgreSQL("ledger", url)
        self.transactions = []
        super().__init__(orders, others=[self.ledger], **options)

    async def handle(self, record):
        await super().handle(record)
        await self.enter(int(record.value))

    async def enter(self, number):
        self.transactions.append(require_transaction("enter()"))
        await (await self.ledger.connection()).execute(INSERT_HANDLED, [number])


@pytest.fixture
def ledger(second_database):
    query(second_database, CREATE_HANDLED)
    return second_database


@pytest.fixture
def waits(monkeypatch):
    """The offset of each wait that a partition has begun."""
    offsets = []
    wait = PartitionWaits.wait

    async def note_wait(self, offset, seconds):
        offsets.append(offset)
        await wait(self, offset, seconds)

    monkeypatch.setattr(PartitionWaits, "wait", note_wait)
    return offsets


def read_ledger(url):
    return [number for (number,) in query(url, "SELECT number FROM handled ORDER BY id")]


@pytest.mark.long
@pytest.mark.parametrize("point", ["prepare:after", "decide:after"])
@pytest.mark.parametrize("home", ["stock_database", "database"])
async def test_crash_leaves_one_effect_in_both_databases(
    request, broker, postgres_server, ledger, no_slow_transactions, home, point
):
    orders = ConsumedTopic(broker, request.getfixturevalue(home))
    log = new_log(postgres_server) if home == "database" else orders.log
    crashing = LedgerService(orders, ledger, log=log)
    await crashing.coordinator.open()
    running = asyncio.create_task(crashing.run_until_error())
    try:
        await orders.produce([0])
        await until(lambda: read_ledger(ledger))
        async with crash_at(crashing.coordinator, point):
            await orders.produce([1, 2])
            await until(running.done)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    assert gids(ledger) or gids(orders.url)
    async with LedgerService(orders, ledger, log=log) as service, service.running():
        await orders.expect(range(3))
        await until(lambda: not gids(ledger))
    assert read_ledger(ledger) == [0, 1, 2]


@pytest.mark.long
async def test_database_that_cannot_prepare_must_hold_log(orders, ledger, postgres_server):
    await orders.produce([0])
    async with LedgerService(orders, ledger, log=new_log(postgres_server)) as service:
        with pytest.raises(TransactionError, match="max_prepared_transactions"):
            await service.run_until_error(attempts=1)
    assert orders.read_handled() == read_ledger(ledger) == []
    assert orders.read_positions() == {0: 0}


async def test_record_waits_for_predecessor_in_same_and_next_owner(orders, ledger, waits):
    await orders.produce([0, 1])
    async with (
        CommitGate(ledger) as gate,
        LedgerService(orders, gate.url(ledger)) as first,
        ConsumingService(orders) as second,
    ):
        async with first.running():
            await until(gate.held.is_set)
            expire(first.transactions[0])
            await until(lambda: len(waits) > 1 or len(first.transactions) > 1)
        waits.clear()
        async with second.running():
            await until(lambda: len(waits) > 1 or 1 in orders.read_handled())
            gate.deliver.set()
            assert orders.read_handled() == [0]
            await orders.expect([0, 1])
            assert read_ledger(ledger) == [0]


@pytest.mark.parametrize("role", ["sender", long("predecessor")])
async def test_record_waits_for_commit_of_another_mode(orders, service, ledger, waits, role):
    async def commit():
        async with other.coordinator.transaction(timeout=PATIENCE):
            await other.enter(0)
            if role == "sender":
                await other.events.send(orders.topic, b"1")
            else:
                await orders.produce([0, 1])
                await other.events.send_offsets({(orders.topic, 0): 1}, orders.group)

    async with (
        CommitGate(ledger) as gate,
        LedgerService(orders, gate.url(ledger), name="direct", mode="last_resource") as other,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(commit())
        await until(gate.held.is_set)
        async with service.running():
            await until(lambda: len(waits) > 1 or orders.read_handled())
            gate.deliver.set()
            assert orders.read_handled() == []
            await orders.expect([1])
            assert read_ledger(ledger) == [0]
