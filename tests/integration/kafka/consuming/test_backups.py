"""Consumers of a database that was restored or cloned with `syncpoint backup`."""

from __future__ import annotations

from copy import copy

import pytest

from syncpoint.participants.kafka.consumer import member
from syncpoint.postgres import PostgreSQL
from tests.integration.backup.deployment import Deployment, restore_dumps
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.servers.postgres import new_database
from tests.support.waiting import until

pytestmark = pytest.mark.long


class ConsumingDeployment(Deployment, kw_only=True):
    """One database, with the log and the outbox."""

    servers: str

    def write_config(self):
        path = self.directory / "syncpoint.toml"
        path.write_text(
            f'cluster = "shop"\nlog = "{self.log}"\n'
            f'[participants.accounts]\nkind = "postgresql"\nurl = "{self.log}"\n'
            f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{self.servers}"\n'
            'mode = "outbox"\noutbox = "accounts"\n'
        )
        return path


def create_service(orders):
    return ConsumingService(orders, PostgreSQL("accounts", orders.url), log=orders.url)


@pytest.fixture
def orders(broker, stock_server):
    return ConsumedTopic(broker, new_database(stock_server.start()), partitions=2)


@pytest.fixture
async def restored(orders, stock_server, tmp_path):
    """A copy with the numbers below 4, of a service that went on to handle those below 8."""
    restored = copy(orders)
    restored.url = new_database(stock_server)
    source, target = (
        ConsumingDeployment(tmp_path, "colocated", {"accounts": each.url}, servers=orders.servers)
        for each in (orders, restored)
    )
    async with create_service(orders) as service, service.running():
        await orders.produce(range(4))
        await orders.expect(range(4))
        manifest = await source.back_up("dump", stock_server)
        await orders.produce(range(4, 8))
        await orders.expect(range(8))
    restore_dumps(stock_server, manifest, target)
    await target.run("log", "restored", "--manifest", manifest)
    assert restored.read_positions() == {0: 2, 1: 2}
    return restored


async def test_restored_database_and_its_original_each_get_every_record(orders, restored, caplog):
    await orders.produce(range(8, 12))
    async with create_service(restored) as service, service.running():
        await restored.expect(range(12))
    assert "the database has lost its work up to offset 4" in caplog.text
    async with create_service(orders) as service, service.running():
        await orders.expect(range(12))


async def test_clone_takes_no_partition_from_a_running_original(
    orders, restored, caplog, monkeypatch
):
    # The clone tries one time, because aiokafka leaks a socket if it is cancelled while connecting.
    monkeypatch.setattr(member, "backoff_delay", lambda failures: 3600)
    read_claims = "SELECT claim FROM syncpoint_position ORDER BY partition"
    async with create_service(orders) as original, original.running():
        await orders.produce([8, 9])
        await orders.expect(range(10))
        claims = orders.query(read_claims)
        async with create_service(restored) as clone, clone.running():
            await until(
                lambda: "until they have left" in caplog.text or restored.read_handled()[4:]
            )
            assert len(restored.read_handled()) == 4
            await orders.produce([10, 11])
            await orders.expect(range(12))
        assert orders.query(read_claims) == claims, "the group was rebalanced"
