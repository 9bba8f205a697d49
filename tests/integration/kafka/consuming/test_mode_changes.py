"""A group moves to mode `outbox` from another mode or client, and back."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import InconsistentGroupProtocolError

from syncpoint.kafka import PositionLost
from tests.integration.kafka.consuming.position_steps import consume_until, until_logged
from tests.support.marks import long
from tests.support.participants.kafka.consuming import (
    ConsumedTopic,
    ConsumingService,
)
from tests.support.participants.kafka.group_offsets import (
    stop_uncleanly,
    until_copied,
)
from tests.support.waiting import until

WAITING = "waits until they have left"


@pytest.mark.parametrize("mode", ["last_resource", long("prepared")])
async def test_group_rolls_to_outbox_and_back(broker, database, records, mode):
    orders = ConsumedTopic(broker, database, 2)
    await orders.produce(range(2))
    async with (
        ConsumingService(orders, name="former", mode=mode) as old,
        ConsumingService(orders) as new,
        AsyncExitStack() as old_member,
    ):
        await old_member.enter_async_context(old.running())
        await orders.expect(range(2))
        async with new.running():
            await until_logged(records, WAITING)
            await orders.produce(range(2, 12))
            await until(lambda: 2 in orders.read_handled())
            assert orders.read_positions() == {}
            await old_member.aclose()
            await orders.produce([12, 13])
            await orders.expect(range(14))
            with pytest.raises(InconsistentGroupProtocolError):
                await old.run_until_error()
        await orders.produce([14, 15])
        await consume_until(old, range(16))
        await orders.produce([16, 17])
        await consume_until(new, range(18))  # Kafka's offsets replace the outdated rows


@pytest.mark.long
@pytest.mark.parametrize("reset", [None, "earliest"])
async def test_other_mode_refuses_copy_until_clean_stop(broker, database, reset):
    orders = ConsumedTopic(broker, database)
    async with (
        ConsumingService(orders, name="former", mode="last_resource") as old,
        ConsumingService(orders) as new,
    ):
        await stop_uncleanly(new, 3, reset=reset)
        with pytest.raises(PositionLost, match="not stopped cleanly in mode outbox"):
            await old.run_until_error()
        async with new.running():
            await until_copied(new, 3)
        await orders.produce([3])
        await consume_until(old, range(4))


@pytest.mark.long
async def test_group_moves_from_plain_client_and_back(orders, service, records):
    def create_client():
        return AIOKafkaConsumer(
            orders.topic,
            bootstrap_servers=orders.servers,
            group_id=orders.group,
            auto_offset_reset="earliest",
        )

    await orders.produce(range(3))
    async with create_client() as plain:
        assert (await plain.getone()).value == b"0"
        async with service.running():
            await until_logged(records, WAITING)
            await plain.stop()  # commits its offset
            await orders.expect([1, 2])
    await orders.produce([3])
    async with create_client() as plain:
        assert (await plain.getone()).value == b"3"
