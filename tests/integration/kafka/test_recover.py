"""Recovery lists all open branches of its own log and no others, or raises an error."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from syncpoint.coordinator.model import FINISHED
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaUnavailable, TopicMetadata
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter
from tests.integration.kafka.ids import (
    Place,
    connected,
    ended,
    new_log,
    nothing_added,
)
from tests.support.kafka import read_committed


@pytest.fixture
async def place(broker: Brokers, topic: str) -> AsyncIterator[Place]:
    async with connected(broker) as cluster:
        yield Place(cluster, topic)


async def test_what_is_open_and_no_more(broker: Brokers, place: Place) -> None:
    expected = [await place.written() for _ in range(3)]
    await ended(commit=True)(place)
    await ended(commit=False)(place)
    await nothing_added(place)
    another_log = Place(place.cluster, place.topic)
    await another_log.written()
    for name in (f"sp:{place.log}", f"sp:{place.log}:orders", f"x:{expected[0].xid}", "orders"):
        await _open(place, name)
    async with connected(broker) as cluster:
        recovered = await KafkaBranchCompleter("here", cluster).recover(place.log)
    assert {branch.xid for branch in recovered} == {branch.xid for branch in expected}
    assert {(branch.participant, branch.token) for branch in recovered} == {("here", b"")}
    assert len(recovered) == len(expected)
    assert len(await another_log.finisher.recover(another_log.log)) == 1
    assert await place.finisher.recover(new_log()) == []


async def test_what_is_found_can_be_ended_without_a_token(broker: Brokers, place: Place) -> None:
    """An orphan that never voted, and one whose record has the token, both after a crash."""
    orphan, voted = await place.written(b"orphan"), await place.written(b"voted")
    recovered = await place.finisher.recover(place.log)
    assert {branch.xid for branch in recovered} == {orphan.xid, voted.xid}
    for branch in recovered:
        if branch.xid == orphan.xid:
            assert await place.finisher.rollback(branch) == FINISHED
        else:
            assert await place.finisher.commit(branch, recent=False) == FINISHED
    assert await place.finisher.recover(place.log) == []
    records = await read_committed(broker.bootstrap_servers, place.topic)
    assert [record.value for record in records] == [b"voted"]


async def test_a_partition_without_a_leader_is_an_error(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No broker would list that partition's transactions, and no response would reveal it."""
    real = place.cluster.topic

    async def doctored(name: str) -> TopicMetadata:
        metadata = await real(name)
        return metadata._replace(
            leaders={n: node for n, node in metadata.leaders.items() if n != 2}
        )

    monkeypatch.setattr(place.cluster, "topic", doctored)
    with pytest.raises(KafkaUnavailable, match=r"partitions \[2\] of __transaction_state"):
        await place.finisher.recover(place.log)


async def test_coordinators_that_move_meanwhile_are_an_error(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = place.cluster.topic
    calls = 0

    async def moving(name: str) -> TopicMetadata:
        nonlocal calls
        calls += 1
        metadata = await real(name)
        return metadata._replace(leaders={n: node + calls for n, node in metadata.leaders.items()})

    monkeypatch.setattr(place.cluster, "topic", moving)
    with pytest.raises(KafkaUnavailable, match="coordinators moved"):
        await place.finisher.recover(place.log)


async def _open(factory: Place, name: str) -> None:
    """Open a transaction under an id that only resembles a Syncpoint id."""
    producer = await factory.cluster.init_producer_id(name, 60_000)
    request = requests.add_partitions(
        name, producer.producer_id, producer.epoch, {factory.topic: [0]}
    )
    await factory.cluster.request_coordinator(name, request)
