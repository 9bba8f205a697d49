"""The torture's evidence for a relay's round that has a commit record, but changes no row."""

from __future__ import annotations

from syncpoint.coordinator.log.base import scan_all_records
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.participants.kafka.relay import rounds
from tests.faults.torture.databases import OUTBOX_AUDIT
from tests.faults.torture.evidence import find_relay_xids, select_committed
from tests.support.participants.kafka.outbox import TABLE, Shop, create_outbox_table
from tests.support.servers.postgres import new_database, query

INSERT = f"INSERT INTO {TABLE} (participant, topic, ordered) VALUES ('events', 'orders', true)"


async def read_records(shop):
    log = shop.coordinator._require_engine().log
    return [record async for record in scan_all_records(log, unfinished_only=False)]


async def test_round_behind_prepared_writer_commits_without_rows(postgres_server, monkeypatch):
    database = new_database(postgres_server)  # the shared one would keep the audit function
    monkeypatch.setattr(rounds, "SINGLE_PASS_WAIT_SECONDS", 0)
    shop = Shop(create_outbox_table(database))
    query(database, OUTBOX_AUDIT)
    query(database, f"BEGIN; {INSERT}; PREPARE TRANSACTION 'slow'")
    query(database, INSERT)
    relay = shop.relay()
    peek = relay._peek

    async def peek_with_known_id(*arguments):
        assert active_transaction().id  # it now needs a record, like a round that a heartbeat lists
        return await peek(*arguments)

    monkeypatch.setattr(relay, "_peek", peek_with_known_id)
    async with shop.coordinator:
        assert await relay.once() == 0
        (record,) = await read_records(shop)
    query(database, "ROLLBACK PREPARED 'slow'")

    (xid,) = find_relay_xids(record)
    assert (xid,) not in query(database, "SELECT xmin::text::bigint FROM outbox_change")
    assert query(database, select_committed([xid])) == [(xid,)]


async def test_commit_of_client_still_needs_its_rows(database):
    shop = Shop(create_outbox_table(database))
    async with shop.coordinator:
        async with shop.coordinator.transaction(key="order-1"):
            await shop.events.send("orders", b"1")
        (record,) = await read_records(shop)
    assert record.decision.branches
    assert find_relay_xids(record) == []


def test_planted_rollback_is_no_evidence(database):
    query(database, "BEGIN; PREPARE TRANSACTION 'lost'")
    prepared = "SELECT transaction::text::bigint FROM pg_prepared_xacts WHERE gid = 'lost'"
    ((xid,),) = query(database, prepared)
    query(database, "ROLLBACK PREPARED 'lost'")
    assert query(database, select_committed([xid])) == []
