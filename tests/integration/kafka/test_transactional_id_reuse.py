"""Reuse of transactional ids, on a live broker."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.model import LogId, Xid
from syncpoint.coordinator.participant import Level
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaCluster, ProducerIdAndEpoch
from syncpoint.participants.kafka.client.requests import TRANSACTION_VERSION
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.relay import pace, rounds
from syncpoint.participants.kafka.twophase.completion import is_pooled_id
from syncpoint.participants.kafka.twophase.transactional_ids import MAX_EPOCH
from syncpoint.testing import Memory
from tests.integration.kafka.transaction_states import connected, new_log, wait_until_settled
from tests.support.participants.kafka import id_simulation
from tests.support.participants.kafka.admin_messages import UPDATE_FEATURES
from tests.support.participants.kafka.outbox import Shop, check_exactly_once, create_outbox_table
from tests.support.participants.kafka.sending import SendingService, ids_in_states
from tests.support.waiting import until

UPGRADE, SAFE_DOWNGRADE = 1, 2
STATES = ("Empty", "Ongoing", "CompleteCommit", "CompleteAbort")


async def sell(servers: str, topic: str, log: str, notes: range) -> set[str]:
    """Commit some sales and roll back others, two at a time; return the log's transactional ids."""
    store = SendingService(servers, topic, log=log)

    async def one(note: int) -> None:
        try:
            async with store.coordinator.transaction():
                await store.sell(str(note))
                if note % 3 == 0:
                    raise LookupError
        except LookupError:
            pass

    async with store.coordinator:
        for note in notes[::2]:
            await asyncio.gather(one(note), one(note + 1))
        prefix = Xid.prefix(store.coordinator._require_engine().identity.id)
    assert await store.sold() == [{str(number) for number in range(notes.stop) if number % 3}]
    return {name for name in await ids_in_states(servers) if name.startswith(prefix)}


def read_assignments(log: Path) -> dict[str, str]:
    """Return the branch that last used each id."""
    with closing(sqlite3.connect(log)) as database:
        return dict(database.execute("SELECT name, past FROM past WHERE name LIKE 'events/%'"))


async def test_ids_of_exited_process_are_reused(
    broker: Brokers, topic: str, tmp_path: Path
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    servers = broker.bootstrap_servers
    first = await sell(servers, topic, log, range(0, 12))
    assert len(first) <= 6, "two in use, two idle, and the probe"
    before = read_assignments(tmp_path / "log.db")
    await sell(servers, topic, log, range(12, 24))
    after = read_assignments(tmp_path / "log.db")
    assert [name for name, note in before.items() if after[name] != note], "none was taken over"


async def test_id_is_reused_after_other_process_completes_branch(
    broker: Brokers, topic: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer may route the commit request to another process of the service."""
    log = f"sqlite:///{tmp_path}/log.db"
    here, there = (SendingService(broker.bootstrap_servers, topic, log=log) for _ in range(2))
    async with here.coordinator, there.coordinator:
        monkeypatch.setattr(here.events, "commit", there.events.commit)
        monkeypatch.setattr(here.events, "commit_at_once", lambda branch: None)
        for note in range(6):
            async with here.coordinator.transaction():
                await here.sell(str(note))
            await here.coordinator._require_engine().completions.flush()
            for _ in range(2):
                await here.events.recover()
        prefix = Xid.prefix(here.coordinator._require_engine().identity.id)
    used = {
        name for name in await ids_in_states(broker.bootstrap_servers) if name.startswith(prefix)
    }
    assert len(used - {f"{prefix}probe"}) <= 2


async def test_open_id_of_other_participant_on_same_brokers_is_not_quarantined(
    broker: Brokers, topic: str, tmp_path: Path
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    store = SendingService(broker.bootstrap_servers, topic, log=log)
    audit = Kafka("audit", broker.bootstrap_servers, mode="prepared")
    other = Coordinator(log, cluster=store.coordinator.cluster, participants=[audit])
    async with store.coordinator, other:
        async with store.coordinator.transaction() as transaction:
            await store.sell("1")
            (branch,) = await until(audit.recover)
            assert branch.xid.transaction == transaction.id
            await other.recover()
        assert not await other._require_engine().log.incidents()
    assert await store.sold() == [{"1"}]


async def bring_to_state(
    cluster: KafkaCluster, name: str, topic: str, state: str
) -> ProducerIdAndEpoch:
    """Bring an id into `state` after two transactions, and return its producer."""
    producer = await cluster.init_producer_id(name, id_simulation.MAX_TIMEOUT_MS)
    for commit in (True, False, state == "CompleteCommit"):
        if state == "Empty":
            break
        arguments = name, producer.producer_id, producer.epoch
        adding = requests.add_partitions(*arguments, {topic: [0]})
        await wait_until_settled(cluster, name)
        assert requests.error_codes(await cluster.request_coordinator(name, adding)) == [0]
        if state == "Ongoing" and producer.epoch == 2:
            break
        response = await cluster.request_coordinator(
            name, requests.end_transaction_v5(*arguments, commit=commit)
        )
        assert response.error_code == 0
        producer = ProducerIdAndEpoch(response.producer_id, response.producer_epoch)
    await wait_until_settled(cluster, name)
    description = await cluster.describe(name)
    assert description is not None
    assert (description.state, description.producer) == (state, producer)
    return producer


@pytest.mark.parametrize("state", STATES)
async def test_simulated_coordinator_matches_real_broker(
    broker: Brokers, topic: str, state: str
) -> None:
    """A late EndTxn has no effect, whatever state the id is in by then."""
    log = new_log()
    async with connected(broker) as cluster:
        for behind in range(3):
            for commit in (True, False):
                name = f"{Xid.prefix(log)}{state}{behind}{commit}"
                producer = await bring_to_state(cluster, name, topic, state)
                epoch = producer.epoch - behind
                if epoch < 0:
                    continue
                request = requests.end_transaction_v5(
                    name, producer.producer_id, epoch, commit=commit
                )
                response = await cluster.request_coordinator(name, request)

                model = id_simulation.FakeBroker(Random(0), MAX_EPOCH)
                model.ids[name] = id_simulation.TransactionalIdState(producer, state=state)
                code, following = model.end(name, producer.producer_id, epoch, commit)
                assert response.error_code == code, (behind, commit)
                if not code:
                    assert (response.producer_id, response.producer_epoch) == (
                        following.producer_id,
                        following.epoch,
                    )


async def set_transaction_version(cluster: KafkaCluster, level: int, kind: int) -> None:
    """Update the feature as `kafka-features.sh` does, and wait until the brokers know it."""
    updates = [(TRANSACTION_VERSION, level, kind)]
    request = requests.KafkaRequest("UpdateFeatures", UPDATE_FEATURES, 10_000, updates, False)
    (response,) = await cluster.request_all_brokers(lambda: request)
    assert not response.error_code, response

    async def is_known() -> bool:
        return (await cluster.features()).get(TRANSACTION_VERSION, 0) == level

    await until(is_known)


@pytest.fixture
async def downgraded(broker: Brokers) -> AsyncIterator[KafkaCluster]:
    """A client of the shared broker, which has transaction version 1 during the test."""
    async with connected(broker) as cluster:
        await set_transaction_version(cluster, 1, SAFE_DOWNGRADE)
        yield cluster
        await set_transaction_version(cluster, 2, UPGRADE)


async def test_ids_are_not_reused_below_transaction_version_2(
    broker: Brokers, topic: str, downgraded: KafkaCluster, tmp_path: Path
) -> None:
    """EndTxn v5 would make such a broker reject the id permanently; `check` names the fix."""
    servers, log = broker.bootstrap_servers, f"sqlite:///{tmp_path}/log.db"
    before = await sell(servers, topic, log, range(0, 6))
    assert sum(Xid.parse(name) is not None for name in before) >= 4
    assert not any(is_pooled_id(name, get_log_id(before)) for name in before)
    findings = {
        finding.subject: finding
        for finding in await Kafka("events", servers, mode="prepared").check(None, Settings())
    }
    assert findings["transactional ids"].level is Level.NOTE
    assert "upgrade --feature transaction.version=2" in findings["transactional ids"].fix
    await set_transaction_version(downgraded, 2, UPGRADE)
    after = await sell(servers, topic, log, range(6, 18)) - before
    assert 1 <= len(after) <= 5 and all(is_pooled_id(name, get_log_id(after)) for name in after)


async def test_relay_lets_rows_collect_longer_while_ids_are_single_use(
    broker, topic, downgraded, database, monkeypatch
):
    monkeypatch.setattr(pace, "SINGLE_USE_ROUND_INTERVAL", 3600)
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers)
    worker = shop.relay(rows_max=4)
    worker._is_polling = True  # each `once` is one poll of `run`
    sent = [("key", number) for number in range(8)]
    published = []
    async with shop.coordinator:
        for record in sent:
            await shop.send(topic, [record])
            published.append(await worker.once())
        assert published == [1, 1, 1, 0, 0, 0, 4, 0]
        prefix = Xid.prefix(shop.coordinator._require_engine().identity.id)
        ids = [name for name in await ids_in_states(shop.servers) if name.startswith(prefix)]
        assert len(ids) == 5, "four rounds, and the probe of the brokers' settings"
        await set_transaction_version(downgraded, 2, UPGRADE)
        assert await until(worker.once) == 1
    await check_exactly_once(shop.servers, topic, sent)


async def test_retries_of_a_held_row_do_not_use_up_the_relays_pace(broker, topic, database):
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers)
    worker = rounds.Relay(shop.coordinator, shop.events, round_interval=3600)
    worker._is_polling = True
    async with shop.coordinator:
        await shop.send(f"{topic}-missing", [("key", 0)])
        for _ in range(2 * pace.MAX_BURST_ROUNDS):
            assert await worker.once() == 0
            worker._blocked[f"{topic}-missing"].retry_at = 0
        await shop.send(topic, [("key", 1)])
        assert await worker.once() == 1


def get_log_id(names: set[str]) -> LogId:
    """Return the log id that all the transactional ids share."""
    (log,) = {name.split(":")[1] for name in names}
    return LogId(log)


async def test_ids_are_stored_apart_from_another_resource_of_the_same_name(
    broker: Brokers, topic: str, tmp_path: Path
) -> None:
    log = f"sqlite:///{tmp_path}/log.db"
    async with Coordinator(log, cluster="shop", participants=[Memory("events")]) as other:
        await sell(broker.bootstrap_servers, topic, log, range(0, 4))
        keys = await other._require_engine().log.read_metadata()
    assert {key.partition("/")[0] for key in keys if "/" in key} == {"events~2"}
