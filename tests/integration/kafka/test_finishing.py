"""Commit and rollback of Kafka branches from any process, and what consumers then see."""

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


async def seen(broker: Brokers, factory: Place) -> list[bytes]:
    """Return the committed values, once no transaction is open."""
    return [
        record.value for record in await read_committed(broker.bootstrap_servers, factory.topic)
    ]


async def test_readers_see_what_is_committed_and_nothing_else(
    broker: Brokers, place: Place
) -> None:
    kept = await place.written(b"kept", b"kept too")
    dropped = await place.written(b"dropped")
    assert await place.finisher.commit(kept, recent=True) == FINISHED
    assert await place.finisher.rollback(dropped) == FINISHED
    assert await seen(broker, place) == [b"kept", b"kept too"]


async def test_another_process_ends_a_branch(broker: Brokers, place: Place) -> None:
    """The other process has only the branch's name and token."""
    kept, dropped = await place.written(b"kept"), await place.written(b"dropped")
    async with connected(broker) as cluster:
        other_completer = KafkaBranchCompleter("another", cluster)
        for _ in range(2):
            assert await other_completer.commit(kept, recent=False) == FINISHED
            assert await other_completer.rollback(dropped) == FINISHED
    assert await seen(broker, place) == [b"kept"]


async def test_many_at_once_end_the_same_branch(broker: Brokers, place: Place) -> None:
    kept, dropped = await place.written(b"kept"), await place.written(b"dropped")
    async with connected(broker) as cluster:
        completers = (place.finisher, KafkaBranchCompleter(NAME, cluster)) * 4
        outcomes = await asyncio.gather(
            *(finisher.commit(kept, recent=False) for finisher in completers),
            *(finisher.rollback(dropped) for finisher in completers),
        )
    assert set(outcomes) == {FINISHED}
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
    """Open branches can be found and completed, also by pending calls; outcomes are final."""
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
    # A coordinator that is loading its state reports that, and never returns a partial list.
    recovered = await answered(lambda: place.finisher.recover(place.log))
    assert [finding.xid for finding in recovered] == [left.xid]
    assert await place.finisher.rollback(left) == FINISHED
    assert await seen(broker, place) == [b"kept", b"done"]


async def test_a_lost_answer_is_no_answer(broker: Brokers, place: Place) -> None:
    """The broker is paused before it responds, and commits when it resumes."""
    branch = await place.written(b"kept")
    async with connected(broker, request_timeout=1) as cluster:
        finisher = KafkaBranchCompleter(NAME, cluster)
        await answered(lambda: cluster.get_partitions(place.topic))
        await answered(lambda: cluster.describe(str(branch.xid)))  # caches the coordinator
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
    """Two processes request opposite outcomes concurrently; the broker orders them."""
    branches = [await place.written(str(number).encode()) for number in range(ROUNDS)]
    verdicts: list[Verdict] = []
    async with connected(broker) as cluster:
        other = KafkaBranchCompleter(NAME, cluster)
        for number, branch in enumerate(branches):
            calls = [
                place.finisher.resolve_last_resource(branch, commit=number % 2 == 0),
                other.resolve_last_resource(branch, commit=number % 2 == 1),
            ]
            first, second = await asyncio.gather(*calls)
            assert first is second
            verdicts.append(first)
    expected = [
        str(number).encode() for number, verdict in enumerate(verdicts) if verdict is Verdict.COMMIT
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


# Lost data.


async def commit_late(factory: Place, branch: Branch) -> BranchOutcome:
    outcome = await factory.finisher.commit(branch, recent=False)
    again = await factory.finisher.commit(branch, recent=False)
    assert again == FINISHED, (
        "the loss is reported once: committed records may legitimately expire later"
    )
    return outcome


async def test_records_that_were_deleted_while_it_was_open(broker: Brokers, place: Place) -> None:
    """Retention does not wait for open transactions, and the commit does not report the loss."""
    branch = await place.written(b"eaten", b"eaten too", b"left over")
    await _delete_records(place, before=2)
    outcome = await commit_late(place, branch)
    assert outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert "offsets 0 to 2 were written, the log starts at 2" in outcome.evidence
    assert str(branch.xid) in outcome.evidence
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
    outcome = await commit_late(place, branch)
    assert outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert f"{place.topic}/0: the topic or the partition is deleted" in outcome.evidence


async def test_a_topic_that_was_deleted_and_made_again(broker: Brokers, place: Place) -> None:
    branch = await place.written(b"gone", b"gone too")
    await _delete_topic(place)
    async with asyncio.timeout(PATIENT_SECONDS):
        while True:
            with suppress(ConfigurationError):  # it exists, as long as it is being deleted
                await asyncio.to_thread(broker.create_topic, place.topic)
                break
    outcome = await commit_late(place, branch)
    assert outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
    assert "offsets 0 to 1 were written, the log ends at" in outcome.evidence


async def test_where_nothing_is_known_of_the_offsets_the_topic_is_looked_for(
    broker: Brokers, place: Place
) -> None:
    branch = await place.written(b"kept")
    token = KafkaBranchToken.decode(branch.token)
    assert token is not None
    written = tuple(msgspec.structs.replace(span, offset=-1) for span in token.written)
    vague = msgspec.structs.replace(token, written=written)
    branch = msgspec.structs.replace(branch, token=vague.encode())
    assert await place.finisher.commit(branch, recent=False) == FINISHED


async def test_nothing_is_left_open(broker: Brokers, place: Place) -> None:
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


async def _delete_records(factory: Place, *, before: int) -> None:
    topics = [(factory.topic, [(0, before)])]
    await factory.cluster.get_partitions(factory.topic)
    leader = factory.cluster.leader(factory.topic, 0)
    assert leader is not None
    request = KafkaRequest("DeleteRecords", DELETE_RECORDS, topics, 10_000)
    response = await factory.cluster.request(leader, request)
    ((_, ((_, start, code),)),) = response.topics
    assert (start, code) == (before, 0)


async def _delete_topic(factory: Place) -> None:
    request = KafkaRequest("DeleteTopics", DELETE_TOPICS, [factory.topic], 10_000)
    (response,) = await factory.cluster.request_all_brokers(lambda: request)
    assert response.responses == [(factory.topic, 0)]
