"""What is open under a log's name: all of it, from any process, or an error; never another's."""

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
    wanted = [await place.written() for _ in range(3)]
    await ended(commit=True)(place)
    await ended(commit=False)(place)
    await nothing_added(place)
    another_log = Place(place.cluster, place.topic)
    await another_log.written()
    for name in (f"sp:{place.log}", f"sp:{place.log}:orders", f"x:{wanted[0].xid}", "orders"):
        await _open(place, name)
    async with connected(broker) as cluster:
        found = await KafkaBranchCompleter("here", cluster).recover(place.log)
    assert {branch.xid for branch in found} == {branch.xid for branch in wanted}
    assert {(branch.participant, branch.token) for branch in found} == {("here", b"")}
    assert len(found) == len(wanted)
    assert len(await another_log.finisher.recover(another_log.log)) == 1
    assert await place.finisher.recover(new_log()) == []


async def test_what_is_found_can_be_ended_without_a_token(broker: Brokers, place: Place) -> None:
    """An orphan that never voted, and one whose record has the token, both after a crash."""
    orphan, voted = await place.written(b"orphan"), await place.written(b"voted")
    found = await place.finisher.recover(place.log)
    assert {branch.xid for branch in found} == {orphan.xid, voted.xid}
    for branch in found:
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
    """Nobody would list what that partition keeps, and nothing in the answers would show it."""
    real = place.cluster.topic

    async def doctored(name: str) -> TopicMetadata:
        found = await real(name)
        return found._replace(leaders={n: each for n, each in found.leaders.items() if n != 2})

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
        found = await real(name)
        return found._replace(leaders={n: each + calls for n, each in found.leaders.items()})

    monkeypatch.setattr(place.cluster, "topic", moving)
    with pytest.raises(KafkaUnavailable, match="coordinators moved"):
        await place.finisher.recover(place.log)


async def _open(place: Place, name: str) -> None:
    """A transaction under a name that is not quite one of ours."""
    producer = await place.cluster.init_producer_id(name, 60_000)
    request = requests.add_partitions(
        name, producer.producer_id, producer.epoch, {place.topic: [0]}
    )
    await place.cluster.request_coordinator(name, request)
