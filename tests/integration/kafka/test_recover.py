"""Recovery lists all open branches of its own log and no others, or raises an error."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from syncpoint.coordinator.model import FINISHED
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaUnavailable, TopicMetadata
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter
from tests.integration.kafka.transaction_states import (
    BranchFactory,
    connected,
    ended,
    new_log,
    nothing_added,
)
from tests.support.servers.kafka import read_committed


@pytest.fixture
async def factory(broker: Brokers, topic: str) -> AsyncIterator[BranchFactory]:
    async with connected(broker) as cluster:
        yield BranchFactory(cluster, topic)


async def test_recover_lists_only_open_branches_of_log(
    broker: Brokers, factory: BranchFactory
) -> None:
    expected = [await factory.written() for _ in range(3)]
    await ended(commit=True)(factory)
    await ended(commit=False)(factory)
    await nothing_added(factory)
    another_log = BranchFactory(factory.cluster, factory.topic)
    await another_log.written()
    for name in (f"sp:{factory.log}", f"sp:{factory.log}:orders", f"x:{expected[0].xid}", "orders"):
        await _open(factory, name)
    async with connected(broker) as cluster:
        recovered = await KafkaBranchCompleter("here", cluster).recover(factory.log)
    assert {branch.xid for branch in recovered} == {branch.xid for branch in expected}
    assert {(branch.participant, branch.token) for branch in recovered} == {("here", b"")}
    assert len(recovered) == len(expected)
    assert len(await another_log.finisher.recover(another_log.log)) == 1
    assert await factory.finisher.recover(new_log()) == []


async def test_recovered_branches_complete_without_token(
    broker: Brokers, factory: BranchFactory
) -> None:
    """An orphan that never voted, and one whose record has the token, both after a crash."""
    orphan, voted = await factory.written(b"orphan"), await factory.written(b"voted")
    recovered = await factory.finisher.recover(factory.log)
    assert {branch.xid for branch in recovered} == {orphan.xid, voted.xid}
    for branch in recovered:
        if branch.xid == orphan.xid:
            assert await factory.finisher.rollback(branch) == FINISHED
        else:
            assert await factory.finisher.commit(branch, recent=False) == FINISHED
    assert await factory.finisher.recover(factory.log) == []
    records = await read_committed(broker.bootstrap_servers, factory.topic)
    assert [record.value for record in records] == [b"voted"]


async def test_recover_fails_on_leaderless_state_partition(
    factory: BranchFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No broker would list that partition's transactions, and no response would reveal it."""
    real = factory.cluster.topic

    async def doctored(name: str) -> TopicMetadata:
        metadata = await real(name)
        return metadata._replace(
            leaders={n: node for n, node in metadata.leaders.items() if n != 2}
        )

    monkeypatch.setattr(factory.cluster, "topic", doctored)
    with pytest.raises(KafkaUnavailable, match=r"partitions \[2\] of __transaction_state"):
        await factory.finisher.recover(factory.log)


async def test_recover_fails_if_coordinators_move(
    factory: BranchFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = factory.cluster.topic
    calls = 0

    async def moving(name: str) -> TopicMetadata:
        nonlocal calls
        calls += 1
        metadata = await real(name)
        return metadata._replace(leaders={n: node + calls for n, node in metadata.leaders.items()})

    monkeypatch.setattr(factory.cluster, "topic", moving)
    with pytest.raises(KafkaUnavailable, match="coordinators moved"):
        await factory.finisher.recover(factory.log)


async def _open(factory: BranchFactory, name: str) -> None:
    """Open a transaction under an id that only resembles a Syncpoint id."""
    producer = await factory.cluster.init_producer_id(name, 60_000)
    request = requests.add_partitions(
        name, producer.producer_id, producer.epoch, {factory.topic: [0]}
    )
    await factory.cluster.request_coordinator(name, request)
