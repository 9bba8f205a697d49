"""Branches that are ended by somebody, somewhere, whatever happened before: what readers see."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec
import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcome, BranchOutcomeKind, Verdict
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaUnavailable
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter, KafkaBranchToken
from tests.integration.kafka.ids import (
    NAME,
    PATIENT_SECONDS,
    Place,
    answered,
    connected,
    pause,
    producer_of,
)
from tests.support.kafka import new_topic, read_committed, stalled
from tests.support.kafka_forms import DELETE_RECORDS, DELETE_TOPICS
from tests.support.kafka_sending import settled

ROUNDS = 30


@pytest.fixture
async def place(broker: Brokers, topic: str) -> AsyncIterator[Place]:
    async with connected(broker) as cluster:
        yield Place(cluster, topic)


async def seen(broker: Brokers, place: Place) -> list[bytes]:
    """What a reader of committed records sees, once nothing is open any more."""
    return [record.value for record in await read_committed(broker.bootstrap_servers, place.topic)]


async def test_readers_see_what_is_committed_and_nothing_else(
    broker: Brokers, place: Place
) -> None:
    kept = await place.written(b"kept", b"kept too")
    dropped = await place.written(b"dropped")
    assert await place.finisher.commit(kept, recent=True) == FINISHED
    assert await place.finisher.rollback(dropped) == FINISHED
    assert await seen(broker, place) == [b"kept", b"kept too"]


async def test_another_process_ends_a_branch(broker: Brokers, place: Place) -> None:
    """All that it has is the branch: its name and its token."""
    kept, dropped = await place.written(b"kept"), await place.written(b"dropped")
    async with connected(broker) as cluster:
        stranger = KafkaBranchCompleter("another", cluster)
        for _ in range(2):
            assert await stranger.commit(kept, recent=False) == FINISHED
            assert await stranger.rollback(dropped) == FINISHED
    assert await seen(broker, place) == [b"kept"]


async def test_many_at_once_end_the_same_branch(broker: Brokers, place: Place) -> None:
    kept, dropped = await place.written(b"kept"), await place.written(b"dropped")
    async with connected(broker) as cluster:
        each = (place.finisher, KafkaBranchCompleter(NAME, cluster)) * 4
        endings = await asyncio.gather(
            *(finisher.commit(kept, recent=False) for finisher in each),
            *(finisher.rollback(dropped) for finisher in each),
        )
    assert set(endings) == {FINISHED}
    assert await seen(broker, place) == [b"kept"]


async def test_a_paused_producer_that_wakes_up_after_the_abort(
    broker: Brokers, place: Place
) -> None:
    branch = await place.written(b"before the pause")
    assert await place.finisher.rollback(branch) == FINISHED
    assert await place.add(branch.xid, producer_of(branch)) == 47
    assert await place.end(branch, commit=True) == 47
    assert await seen(broker, place) == []


async def test_a_broker_that_is_killed_has_forgotten_nothing(broker: Brokers, place: Place) -> None:
    """What was open can be found and ended, by whoever asked meanwhile too; an answer stands."""
    kept, dropped = await place.written(b"kept"), await place.written(b"dropped")
    done, undone = await place.written(b"done"), await place.written(b"undone")
    left = await place.written(b"left")
    leader = place.cluster.leader(place.topic, 0)
    assert leader is not None
    assert await place.finisher.rollback(undone) == FINISHED
    assert await place.finisher.commit(done, recent=True) == FINISHED
    await settled(broker.bootstrap_servers)
    async with connected(broker, request_timeout=1) as cluster:
        await asyncio.to_thread(broker.kill)
        with pytest.raises(KafkaUnavailable, match="Connect") as caught:
            await cluster.request(leader, requests.metadata([], create=False))
        assert not caught.value.sent
        with pytest.raises(KafkaUnavailable):
            await KafkaBranchCompleter(NAME, cluster).recover(place.log)
    committing = asyncio.create_task(place.finisher.commit(kept, recent=True))
    dropping = asyncio.create_task(place.finisher.rollback(dropped))
    await asyncio.to_thread(broker.start)
    assert await committing == FINISHED
    assert await dropping == FINISHED
    assert await place.finisher.commit(done, recent=False) == FINISHED
    assert (await place.finisher.rollback(done)).kind is BranchOutcomeKind.HEURISTIC_COMMIT
    # While the coordinator reads its state it says so, and never tells a part of it.
    found = await answered(lambda: place.finisher.recover(place.log))
    assert [each.xid for each in found] == [left.xid]
    assert await place.finisher.rollback(left) == FINISHED
    assert await seen(broker, place) == [b"kept", b"done"]


async def test_a_lost_answer_is_no_answer(broker: Brokers, place: Place) -> None:
    """The broker stops before it answers and goes on later: it commits all the same."""
    branch = await place.written(b"kept")
    async with connected(broker, request_timeout=1) as cluster:
        finisher = KafkaBranchCompleter(NAME, cluster)
        await answered(lambda: cluster.get_partitions(place.topic))
        await answered(lambda: cluster.describe(str(branch.xid)))  # whom to ask is known
        await pause(broker)
        try:
            with pytest.raises(KafkaUnavailable, match="EndTxn"):
                await finisher.commit(branch, recent=True)
        finally:
            broker.resume()
    assert await place.finisher.commit(branch, recent=True) == FINISHED
    assert await seen(broker, place) == [b"kept"]


# The last resource.


async def test_commit_against_abort_of_the_last_resource(broker: Brokers, place: Place) -> None:
    """Two processes ask for opposite ends at once: the broker puts them in order, both agree."""
    branches = [await place.written(str(number).encode()) for number in range(ROUNDS)]
    verdicts: list[Verdict] = []
    async with connected(broker) as cluster:
        other = KafkaBranchCompleter(NAME, cluster)
        for number, branch in enumerate(branches):
            asked = [
                place.finisher.resolve_last_resource(branch, commit=number % 2 == 0),
                other.resolve_last_resource(branch, commit=number % 2 == 1),
            ]
            first, second = await asyncio.gather(*asked)
            assert first is second
            verdicts.append(first)
    expected = [
        str(number).encode() for number, each in enumerate(verdicts) if each is Verdict.COMMIT
    ]
    assert await seen(broker, place) == expected


async def test_an_abort_that_was_asked_for_stops_the_last_resource(
    broker: Brokers, place: Place
) -> None:
    branch = await place.written(b"dropped")
    assert await place.finisher.resolve_last_resource(branch, commit=False) is Verdict.ABORT
    assert await place.add(branch.xid, producer_of(branch)) == 47
    assert await place.finisher.resolve_last_resource(branch, commit=True) is Verdict.ABORT
    assert await seen(broker, place) == []


# Data that is gone.


async def commit_late(place: Place, branch: Branch) -> BranchOutcome:
    ending = await place.finisher.commit(branch, recent=False)
    again = await place.finisher.commit(branch, recent=False)
    assert again == FINISHED, "it is told once: what ended before may have expired since, rightly"
    return ending


async def test_records_that_were_deleted_while_it_was_open(broker: Brokers, place: Place) -> None:
    """As retention does: it does not wait for open transactions, and the commit says nothing."""
    branch = await place.written(b"eaten", b"eaten too", b"left over")
    await _delete_records(place, before=2)
    ending = await commit_late(place, branch)
    assert ending.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert "offsets 0 to 2 were written, the log starts at 2" in ending.evidence
    assert str(branch.xid) in ending.evidence
    assert await seen(broker, place) == [b"left over"]


async def test_who_commits_at_once_does_not_look(broker: Brokers, place: Place) -> None:
    branch = await place.written(b"eaten")
    await _delete_records(place, before=1)
    assert await place.finisher.commit(branch, recent=True) == FINISHED


async def test_records_that_expire_after_the_commit_are_no_loss(
    broker: Brokers, place: Place
) -> None:
    branch = await place.written(b"read in time")
    assert await place.finisher.commit(branch, recent=True) == FINISHED
    await place.settled(branch)
    await _delete_records(place, before=1)
    assert await place.finisher.commit(branch, recent=False) == FINISHED


async def test_a_topic_that_was_deleted_while_it_was_open(broker: Brokers, place: Place) -> None:
    branch = await place.written(b"gone")
    await _delete_topic(place)
    ending = await commit_late(place, branch)
    assert ending.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert f"{place.topic}/0: the topic or the partition is deleted" in ending.evidence


async def test_a_topic_that_was_deleted_and_made_again(broker: Brokers, place: Place) -> None:
    branch = await place.written(b"gone", b"gone too")
    await _delete_topic(place)
    async with asyncio.timeout(PATIENT_SECONDS):
        while True:
            with suppress(ConfigurationError):  # it exists, as long as it is being deleted
                await asyncio.to_thread(broker.create_topic, place.topic)
                break
    ending = await commit_late(place, branch)
    assert ending.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert "offsets 0 to 1 were written, the log ends at" in ending.evidence


async def test_where_nothing_is_known_of_the_offsets_the_topic_is_looked_for(
    broker: Brokers, place: Place
) -> None:
    branch = await place.written(b"kept")
    token = KafkaBranchToken.decode(branch.token)
    assert token is not None
    written = tuple(msgspec.structs.replace(each, offset=-1) for each in token.written)
    vague = msgspec.structs.replace(token, written=written)
    branch = msgspec.structs.replace(branch, token=vague.encode())
    assert await place.finisher.commit(branch, recent=False) == FINISHED


async def test_nothing_is_left_open(broker: Brokers, place: Place) -> None:
    """Whatever is done to it, a branch that has ended holds up no reader."""
    place.topic = new_topic(broker, 2)
    for partition in (0, 1):
        await place.finisher.commit(await place.written(partition=partition), recent=False)
        await place.finisher.rollback(await place.written(partition=partition))
        await place.finisher.resolve_last_resource(
            await place.written(partition=partition), commit=False
        )
        await place.finisher.resolve_last_resource(
            await place.written(partition=partition), commit=True
        )
    async with asyncio.timeout(PATIENT_SECONDS):
        while await stalled(broker.bootstrap_servers, place.topic):
            await asyncio.sleep(0.01)
    assert await place.finisher.recover(place.log) == []


async def _delete_records(place: Place, *, before: int) -> None:
    wanted = [(place.topic, [(0, before)])]
    await place.cluster.get_partitions(place.topic)
    leader = place.cluster.leader(place.topic, 0)
    assert leader is not None
    request = KafkaRequest("DeleteRecords", DELETE_RECORDS, wanted, 10_000)
    answer = await place.cluster.request(leader, request)
    ((_, ((_, start, code),)),) = answer.topics
    assert (start, code) == (before, 0)


async def _delete_topic(place: Place) -> None:
    request = KafkaRequest("DeleteTopics", DELETE_TOPICS, [place.topic], 10_000)
    (answer,) = await place.cluster.request_all_brokers(lambda: request)
    assert answer.responses == [(place.topic, 0)]
