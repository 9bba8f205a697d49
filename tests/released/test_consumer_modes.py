"""Consumer groups of earlier releases continue, and one of 0.9.0 gets a newer member."""

from __future__ import annotations

import signal

import pytest

from tests.integration.kafka.consuming.consumer_commands import add_dead_letters
from tests.integration.kafka.consuming.retry_steps import request, until_obstacle, until_states
from tests.released.processes import Process
from tests.support.participants.kafka.consuming import (
    INSERT_HANDLED,
    ConsumedTopic,
    ConsumingService,
)
from tests.support.waiting import until

pytestmark = pytest.mark.long

MEMBER = f"""
import asyncio, sys
from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL

log, url, servers, topic, group, mode = sys.argv[1:]
database = PostgreSQL("shop", url)
events = Kafka("former", servers, mode=mode, outbox=database if mode == "outbox" else None)
shop = Coordinator(log, cluster="shop", participants=[database, events])

async def handle(record):
    await (await database.connection()).execute({INSERT_HANDLED!r}, [int(record.value)])

async def main():
    async with shop:
        await Consumer(shop, events, topic, group).run(handle)

asyncio.run(main())
"""


@pytest.fixture
def orders(broker, database):
    return ConsumedTopic(broker, database)


@pytest.mark.parametrize("mode", ["prepared", "last_resource"])
async def test_group_of_0_7_0_moves_to_outbox(v0_7_0, orders, mode, tmp_path):
    arguments = orders.log, orders.url, orders.servers, orders.topic, orders.group, mode
    await orders.produce(range(2))
    with Process(v0_7_0, "-c", MEMBER, *arguments, cwd=tmp_path, variables={}) as old:
        await orders.expect(range(2))
        old._process.send_signal(signal.SIGINT)
        await until(lambda: not old.is_running())
    async with ConsumingService(orders) as service, service.running():
        await orders.produce([2, 3])
        await orders.expect(range(4))


async def test_partitions_move_between_releases(v0_9_0, broker, database, tmp_path):
    orders = ConsumedTopic(broker, database, 8)
    arguments = orders.log, orders.url, orders.servers, orders.topic, orders.group, "outbox"
    await orders.produce(range(16))
    with Process(v0_9_0, "-c", MEMBER, *arguments, cwd=tmp_path, variables={}):
        await orders.expect(range(16))
        async with ConsumingService(orders, name="former") as service, service.running() as new:
            await until(lambda: len(new._assignments) == 4)
            await orders.produce(range(16, 80))
            await orders.expect(range(80))
            await orders.produce(range(80, 400))
        await orders.expect(range(400))


async def test_member_of_0_9_0_supersedes_a_dead_letter_and_does_not_retry_it(
    v0_9_0, orders, tmp_path
):
    arguments = orders.log, orders.url, orders.servers, orders.topic, orders.group, "outbox"
    script = MEMBER.replace("topic, group).run", "topic, group, attempts=1).run")
    orders.query("ALTER TABLE handled ADD CONSTRAINT is_positive CHECK (number > 0)")
    await orders.produce([-1], key=b"ada")
    await orders.produce([-2], key=b"bob")
    await orders.produce([-3])
    async with ConsumingService(orders, name="former") as service:
        with Process(v0_9_0, "-c", script, *arguments, cwd=tmp_path, variables={}) as old:
            await until(lambda: orders.read_positions() == {0: 3})
            orders.query("ALTER TABLE handled DROP CONSTRAINT is_positive")
            await request(service)
            await until_states(service, {1: "waiting", 2: "waiting", 3: "handled"})
            await until_obstacle(service, "a release that does not perform these")
            await orders.produce([4], key=b"ada")
            await orders.expect([-3, 4])
            old._process.send_signal(signal.SIGINT)
            await until(lambda: not old.is_running())
        async with service.running():
            await until_states(service, {1: "skipped", 2: "handled"})
    assert orders.read_handled() == [-3, 4, -2]


async def test_dead_letters_in_tables_of_0_8_0_are_retried(v0_8_0, broker, database, tmp_path):
    orders = ConsumedTopic(broker, database, 2, create_tables=False)
    arguments = orders.log, orders.url, orders.servers, orders.topic, orders.group, "outbox"
    create = "from syncpoint.schema import schema_statements\n" + MEMBER.replace(
        "asyncio.run(main())", "print(';'.join(schema_statements(shop)))"
    )
    with Process(v0_8_0, "-c", create, *arguments, cwd=tmp_path, variables={}) as printing:
        orders.query(printing._process.stdout.read())
    add_dead_letters(orders, [1, 2], "former")
    orders.query("UPDATE syncpoint_dead_letter SET partition = id - 1")
    assert await ConsumingService(orders, name="former").events._outbox.create()  # adds the trigger
    async with ConsumingService(orders, name="former") as service:
        await request(service)
        async with service.running():
            await until_states(service, {1: "handled", 2: "handled"})
    assert sorted(orders.read_handled()) == [1, 2]
