"""No round acts in Kafka on an intent that is visible, but that the synchronous standby lacks."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from msgspec.structs import replace

from syncpoint import TransactionError
from syncpoint.participants.kafka.relay.direct_protocol import RoundProducer
from syncpoint.participants.kafka.relay.intents import DIRECT_LOG, IntentTable, intent_participant
from tests.support.participants.kafka.direct import INTENT, insert_rows, running_direct_relay
from tests.support.participants.kafka.direct_timing import without_time_limits
from tests.support.participants.kafka.outbox import (
    QUICK,
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    until_published,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.kafka import read_written
from tests.support.servers.postgres import query, set_synchronous_standby
from tests.support.servers.replicas import STANDBY, Standby
from tests.support.waiting import until

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture
def server():
    with PrivateServer(max_prepared_transactions=0) as server:
        create_outbox_table(server.url())
        yield server


@pytest.fixture
def standby(server):
    with closing(Standby(server)) as standby:
        yield standby


@pytest.fixture
def shop(server, broker, tmp_path):
    log = f"sqlite:///{tmp_path}/log.db"
    return Shop(server.url(), broker.bootstrap_servers, log=log, direct_rounds=True)


def cut_off(standby, url):
    """Give the standby all that has committed so far, and make later commits wait for it."""
    standby.take()
    set_synchronous_standby(url, STANDBY)


def write_unconfirmed_intent(url, key, log, *, before=""):
    """Write the intent of all rows, like a predecessor whose wait for the standby was cancelled."""
    query(
        url,
        f"BEGIN; SET LOCAL synchronous_commit = local; {before}; "
        f"INSERT INTO {TABLE} (id, participant, topic, key, value) OVERRIDING SYSTEM VALUE "
        f"SELECT 0, '{intent_participant('events')}', '{key}', '{log}', json_agg(id)::text::bytea "
        f"FROM {TABLE}; COMMIT",
    )


async def fail_over_during_round(shop, standby):
    """Run a new relay until it waits for the standby, and then promote that one."""
    successor = asyncio.create_task(shop.relay().once())
    await until(lambda: query(shop.database, f"SELECT 1 {WAITING}"))
    query(shop.database, f"SELECT pg_cancel_backend(pid) {WAITING}")
    await asyncio.to_thread(standby.promote_in_place)
    with pytest.raises(TransactionError):
        await successor


async def publish_rest(shop):
    async def is_published():
        await asyncio.gather(shop.relay().once(), return_exceptions=True)  # sessions were lost
        return not rows(shop.database)

    await until(is_published)


@pytest.mark.parametrize("standby_is", ["promoted", "back"])
async def test_keyed_round_sends_only_a_confirmed_intent(shop, standby, topic, standby_is):
    url = shop.database
    insert_rows(url, topic, [1])
    async with shop.coordinator:
        await asyncio.to_thread(cut_off, standby, url)
        write_unconfirmed_intent(url, "batch", shop.coordinator._require_engine().identity.id)
        if standby_is == "promoted":
            await fail_over_during_round(shop, standby)
            await publish_rest(shop)
        else:
            successor = asyncio.create_task(shop.relay().once())
            await until(lambda: query(url, f"SELECT 1 {WAITING}"))
            assert await read_written(shop.servers, topic) == []
            await asyncio.to_thread(standby.start)
            assert await successor == 1
    await check_exactly_once(shop.servers, topic, [("key", 1)])


@pytest.mark.kafka4
async def test_direct_round_is_aborted_only_after_its_intent_is_confirmed(shop, standby, topic):
    """The abort would erase the brokers' proof of the id's previous round."""
    url = shop.database
    query(url, f"CREATE TABLE deleted (LIKE {TABLE})")
    query(
        url,
        "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN INSERT INTO deleted SELECT OLD.*; RETURN NULL; END'; "
        f"CREATE TRIGGER keep AFTER DELETE ON {TABLE} FOR EACH ROW EXECUTE FUNCTION keep()",
    )
    async with shop.coordinator:
        with without_time_limits():
            async with running_direct_relay(shop) as owner:
                insert_rows(url, topic, [1])
                await until(lambda: owner.direct_rows)
                await until_published(url)
        # The standby's last write is this committed round's claim.
        query(url, f"INSERT INTO {TABLE} OVERRIDING SYSTEM VALUE TABLE deleted")
        insert_rows(url, topic, [2])
        await asyncio.to_thread(cut_off, standby, url)
        used = RoundProducer.decode(query(url, INTENT)[0][0])
        following = RoundProducer(used.transactional_id, used.producer_id, used.epoch + 1)
        deletion = f"DELETE FROM {TABLE} WHERE id <= 1"
        write_unconfirmed_intent(url, following.encode(), DIRECT_LOG, before=deletion)
        await fail_over_during_round(shop, standby)
        await publish_rest(shop)
    await check_exactly_once(shop.servers, topic, [("key", 1), ("key", 2)])


async def test_retries_leave_one_backend_waiting_for_the_standby(server, tmp_path):
    """Such a backend outlasts its client, so a long outage could use up all connections."""
    url = server.url()
    insert_rows(url, "orders", [1])
    shop = Shop(url, log=f"sqlite:///{tmp_path}/log.db", settings=replace(QUICK, timeout=2))
    intents = IntentTable(shop.coordinator, shop.events._outbox)
    async with shop.coordinator:
        set_synchronous_standby(url, STANDBY)
        write_unconfirmed_intent(url, "batch", "log")

        async def is_waiting():
            with pytest.raises(TransactionError):
                await intents.confirm("batch")
            return query(url, f"SELECT pid {WAITING}")

        await until(is_waiting)
        for _ in range(2):
            assert len(await is_waiting()) == 1
        await until(lambda: not query(url, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        set_synchronous_standby(url, "")
