"""Child process of the dashboard demo: places three orders, and runs transfers until it is killed.

It prints the number of commits. It also runs the order that an operator resumes, the relay, and a
consumer of the transfers.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

from aiokafka import ConsumerRecord

from syncpoint._demo.apps import order, transfer
from syncpoint._demo.crashes import generate_transfers
from syncpoint._demo.environment import ACCOUNTS, TOPIC_NAME
from syncpoint.coordinator import Coordinator, TransactionError
from syncpoint.coordinator.errors import SagaCompensated
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.postgres import PostgreSQL

TRANSFER_INTERVAL = 0.25
SLOW_TRANSFER_SECONDS = 9.0
SLOW_ACCOUNTS = range(ACCOUNTS - 2, ACCOUNTS + 1)
"""Each slow transfer locks one of these. No other transfer uses them, so none waits for a lock."""
INITIAL_STOCK = 1
PARKED_ORDER = "order-3"
GROUP = "statements"
CREATE_STATEMENTS = "CREATE TABLE statement (source integer, target integer, amount bigint)"


async def _run_load(config: Path, payments: str) -> None:
    bank, move = transfer.build_service(config)
    shop, place_order = order.build_service(config, payments)
    async with bank, shop, asyncio.TaskGroup() as tasks:
        for account in SLOW_ACCOUNTS:
            tasks.create_task(_run_slow_transfers(bank, move, account))
        tasks.create_task(_place_orders(place_order))
        tasks.create_task(_consume_transfers(bank))
        await _run_transfers(move)


async def _consume_transfers(bank: Coordinator) -> None:
    """Copy the transfers' records to a table. One malformed record becomes a dead letter."""
    participants = {participant.name: participant for participant in bank.participants}
    accounts = participants["accounts"]
    events = participants.get("events")
    if not (isinstance(accounts, PostgreSQL) and isinstance(events, Kafka)):
        return  # the broker could not start

    @events.consumer(TOPIC_NAME, group=GROUP, attempts=2)
    async def add_statement(record: ConsumerRecord) -> None:
        numbers = [int(word) for word in record.value.split()]
        connection = await accounts.connection()
        await connection.execute("INSERT INTO statement VALUES (%s, %s, %s)", numbers)

    async with bank.transaction():
        await events.send(TOPIC_NAME, b"1 2 twenty")
    await run_consumers(bank, relay=True)


async def _run_transfers(move: transfer.Transfer) -> None:
    commits = count(1)
    for source, target, amount in generate_transfers():
        if source not in SLOW_ACCOUNTS and target not in SLOW_ACCOUNTS:
            with suppress(TransactionError):  # the dashboard shows it
                await move(source, target, amount)
                print(next(commits), flush=True)
            await asyncio.sleep(TRANSFER_INTERVAL)


async def _run_slow_transfers(bank: Coordinator, move: transfer.Transfer, account: int) -> None:
    """Keep one transaction open at a time, since the dashboard only counts the short ones."""

    @bank.transactional(timeout=60)
    async def slow_transfer() -> None:
        await move(account, account, 1)
        await asyncio.sleep(SLOW_TRANSFER_SECONDS)

    # They are staggered, so that the others are listed while one begins again.
    await asyncio.sleep(SLOW_ACCOUNTS.index(account) * SLOW_TRANSFER_SECONDS / len(SLOW_ACCOUNTS))
    while True:
        try:
            await slow_transfer()
        except TransactionError:
            await asyncio.sleep(TRANSFER_INTERVAL)


async def _place_orders(place_order: order.PlaceOrder) -> None:
    """Place an order that is declined, one that takes the last item, and one that finds none."""
    with suppress(SagaCompensated):
        await place_order.with_id("order-1")("order-1", order.DECLINED_CARD)
    await place_order.with_id("order-2")("order-2", "valid")
    await place_order.with_id(PARKED_ORDER).start(PARKED_ORDER, "valid")


if __name__ == "__main__":
    asyncio.run(_run_load(Path(sys.argv[1]), sys.argv[2]))
