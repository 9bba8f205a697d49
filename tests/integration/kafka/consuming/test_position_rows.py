"""A position's row counts, unless an operator has set Kafka's offset."""

from __future__ import annotations

from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService


async def test_restart_continues_at_row(orders: ConsumedTopic, service: ConsumingService) -> None:
    for first in (0, 3):
        await orders.produce(range(first, first + 3))
        async with service.running():
            await orders.expect(range(first + 3))
    assert orders.read_positions() == {0: 6}
