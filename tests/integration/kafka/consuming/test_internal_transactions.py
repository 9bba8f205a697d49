"""The dashboard's charts leave out Syncpoint's own transactions, and the metrics include them."""

from __future__ import annotations

import msgspec
import pytest

from syncpoint._operations.server.monitor.history import TimeSeries
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters
from syncpoint.kafka import Relay
from syncpoint.participants.kafka.consumer.database import ConsumerDatabase
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import until


async def chart(service):
    """Return the bucket and the totals that a daemon derives from the service's heartbeat."""
    await until(lambda: not service.coordinator._require_engine().drivers)
    counters = service.coordinator.measures.heartbeat_counters()
    encoded = msgspec.json.encode(Heartbeat(1, 1, counters=counters, counts_since_ms=1))
    series = TimeSeries()
    series.add({"member": msgspec.json.decode(encoded, type=Heartbeat)}, 0, 1)
    return series.spans[-1], series.totals


@pytest.mark.parametrize("server", ["stock_database", long("database")])
async def test_charts_count_senders_and_handlers_only(request, broker, server):
    orders = ConsumedTopic(broker, request.getfixturevalue(server))
    async with ConsumingService(orders) as service:
        async with service.coordinator.transaction():
            for number in range(2):
                await service.events.send(orders.topic, b"%d" % number)
        relay = Relay(service.coordinator, service.events)
        assert [await relay.once(), await relay.once()] == [2, 0]
        async with service.running():
            await orders.expect(range(2))
            await until(lambda: not service.coordinator._require_engine().drivers)
        bucket, totals = await chart(service)
    assert (bucket.committed, bucket.aborted, sum(bucket.took)) == (3, 0, 3)
    assert totals["committed"] > 3


async def test_charts_leave_out_a_consumers_first_offsets_in_kafka(broker, database):
    orders = ConsumedTopic(broker, database)
    await orders.produce([0])
    async with ConsumingService(orders, mode="last_resource") as service:
        async with service.running():
            await orders.expect([0])
            await until(lambda: not service.coordinator._require_engine().drivers)
        bucket, totals = await chart(service)
    assert (bucket.committed, totals["committed"]) == (1, 2)


async def test_charts_leave_out_internal_aborts(service):
    with pytest.raises(Exception, match="division by zero"):
        await ConsumerDatabase(service.coordinator, service.events._outbox).query("SELECT 1 / 0")
    bucket, totals = await chart(service)
    assert (bucket.aborted, bucket.failed, sum(bucket.took)) == (0, 0, 0)
    assert totals["aborted"] == 1


def test_heartbeat_has_no_new_field_without_internal_transactions():
    assert b"internal" not in msgspec.json.encode(MemberCounters(committed=1))
