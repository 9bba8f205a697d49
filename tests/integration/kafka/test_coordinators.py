"""A cluster of three: brokers that die while others need them, and what another one does then.

The states in which an end is written but not yet carried out are the last rows of the outcome
table: with one broker they last too short a time to be looked at.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from aiokafka import TopicPartition as AIOPartition

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcomeKind, Verdict, Xid
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.runtime import failpoint
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaUnavailable
from syncpoint.participants.kafka.client.requests import KafkaErrorCode, KafkaRequest
from syncpoint.participants.kafka.config import KafkaConnectionConfig, KafkaMode
from syncpoint.participants.kafka.diagnostics.check import check_cluster
from syncpoint.participants.kafka.embedded import Broker, Brokers
from syncpoint.participants.kafka.embedded.admin import CREATE_TOPICS
from syncpoint.participants.kafka.group_offsets import fetch_stable_offsets
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter, KafkaBranchToken
from tests.integration.kafka.commands import type_commands
from tests.integration.kafka.ids import (
    NAME,
    Place,
    answered,
    connected,
    new_xid,
    pair_of,
    pause,
    producer_of,
)
from tests.support.branches import until
from tests.support.kafka import new_topic, read_committed, stalled
from tests.support.kafka_sending import Store

BROKERS = 3
SURVIVES_SECONDS = 90.0


@pytest.fixture(scope="module")
def three_brokers() -> Iterator[Brokers]:
    # Offsets have one replica, so that a test can take away the leader of theirs.
    with Brokers(BROKERS, {"offsets.topic.replication.factor": "1"}) as brokers:
        yield brokers


@pytest.fixture
def three(three_brokers: Brokers) -> Brokers:
    """All three of them, running again."""
    three_brokers.resume()
    return three_brokers.start()


@pytest.fixture
async def place(three: Brokers) -> AsyncIterator[Place]:
    topic = await asyncio.to_thread(new_topic, three)
    async with connected(three, request_timeout=SURVIVES_SECONDS) as cluster:
        yield Place(cluster, topic)


async def coordinator_of(place: Place, branch: Branch) -> int:
    return await _coordinator_of(place, str(branch.xid))


async def _coordinator_of(place: Place, name: str) -> int:
    request = requests.find_coordinator(name, is_group=False)
    async with asyncio.timeout(SURVIVES_SECONDS):
        while True:
            (answer, *_) = await place.cluster.request_all_brokers(lambda: request)
            if not answer.error_code:
                return int(answer.coordinator_id)
            assert answer.error_code in requests.COORDINATOR_ERRORS


async def test_the_coordinator_of_a_fresh_id_is_known_beforehand(place: Place) -> None:
    """By its partition of the transaction state: four, of which each broker leads some."""

    async def ask_of_many() -> None:
        for _ in range(50):
            assert await place.cluster.describe(str(new_xid(place.log))) is None

    await ask_of_many()  # a coordinator that was just made answers that it is none yet
    looked_up: list[str] = []
    find = place.cluster._find_coordinator

    async def find_and_note(of_group: bool, key: str, seconds: float) -> int:
        looked_up.append(key)
        return await find(of_group, key, seconds)

    place.cluster._find_coordinator = find_and_note  # type: ignore[method-assign]
    await ask_of_many()
    assert looked_up == []


async def test_a_broker_that_is_not_the_coordinator_says_so(place: Place) -> None:
    branch = await place.written()
    coordinator = await coordinator_of(place, branch)
    other = coordinator % BROKERS + 1
    request = requests.end_transaction(str(branch.xid), *pair_of(branch), commit=True)
    answer = await place.cluster.request(other, request)
    assert answer.error_code == KafkaErrorCode.NOT_COORDINATOR
    for place_of_id in place.cluster._coordinators:
        place.cluster._coordinators[place_of_id] = other  # what is remembered may be old
    assert await place.finisher.commit(branch, recent=True) == FINISHED
    assert coordinator in place.cluster._coordinators.values()


async def test_the_list_is_that_of_all_brokers(place: Place) -> None:
    branches = [await place.written() for _ in range(12)]
    assert len({await coordinator_of(place, branch) for branch in branches}) > 1
    found = await place.finisher.recover(place.log)
    assert {branch.xid for branch in found} == {branch.xid for branch in branches}
    for branch in branches:
        assert await place.finisher.rollback(branch) == FINISHED


async def test_nothing_is_ended_while_a_partition_has_no_leader(
    three: Brokers, place: Place
) -> None:
    """A broker with the only replica is down: the end waits for it, and readers get everything.

    Kafka 4 would forget the marker and call it committed; readers would wait for ever
    (KAFKA-20734). When that part fails Kafka is mended, and `KafkaBranchCompleter` need not look
    for leaders.
    """
    kept, dropped = await _written_where_another_leads(place, 2, b"kept", b"dropped")
    leader = place.cluster.leader(place.topic, 0)
    assert leader is not None
    by_hand = Place(place.cluster, place.topic)
    (lost,) = await _written_where_another_leads(by_hand, 1, b"never read", leader=leader)
    moved, group = await _offset_kept_at(place, leader)
    await asyncio.to_thread(three[leader - 1].kill)
    await _until_leaderless(place)
    async with connected(three, request_timeout=SURVIVES_SECONDS) as cluster:
        stranger = KafkaBranchCompleter(NAME, cluster)
        for ending in (
            stranger.commit(kept, recent=False),
            stranger.commit(kept, recent=True),
            stranger.resolve_last_resource(kept, commit=True),
            stranger.resolve_last_resource(kept, commit=False),
            stranger.rollback(dropped),
        ):
            with pytest.raises(KafkaUnavailable, match=f"{place.topic}/0 has no leader"):
                await ending
        for recent in (False, True):
            with pytest.raises(KafkaUnavailable, match=f"in charge of {group} |consumer_offsets/"):
                await stranger.commit(moved, recent=recent)
        for branch in (kept, dropped, moved):
            assert await place.state(branch) == "Ongoing"
        assert await by_hand.end(lost, commit=True) == 0
        found = await by_hand.settled(lost)
        assert found is not None and found.state == "CompleteCommit"
        await asyncio.to_thread(three.start)
        await _until_led(place, leader)
        assert await stranger.commit(kept, recent=False) == FINISHED
        assert await stranger.rollback(dropped) == FINISHED
        assert await stranger.commit(moved, recent=False) == FINISHED
        where = AIOPartition(place.topic, 0)
        assert await answered(lambda: fetch_stable_offsets(cluster, group, [where])) == {where: 7}
    records = await read_committed(three.bootstrap_servers, place.topic)
    assert [record.value for record in records] == [b"kept"]
    await _readers_wait_until_check_is_obeyed(three[0].address, by_hand.topic, lost)


async def _readers_wait_until_check_is_obeyed(servers: str, topic: str, branch: Branch) -> None:
    """`syncpoint check` knows a lost marker from a transaction that is open, and frees readers."""
    assert await stalled(servers, topic) > 0
    (found,) = await _lost_markers(servers)
    assert found.level is Level.MUST_CHANGE
    assert f"{topic} 0 at offset 0 ({branch.xid}, CompleteCommit)" in found.message
    assert await type_commands(servers, found.fix) == 1
    assert await read_committed(servers, topic) == []
    assert await _lost_markers(servers) == []


async def _lost_markers(servers: str) -> list[Finding]:
    location = KafkaConnectionConfig.from_options(NAME, servers, request_timeout=SURVIVES_SECONDS)
    found = await check_cluster(NAME, location, KafkaMode.PREPARED, None, Settings())
    return [each for each in found if each.subject == "lost markers"]


async def test_a_leader_that_is_killed_is_replaced_by_another(
    three: Brokers, database: str
) -> None:
    topic = await asyncio.to_thread(new_topic, three, 3)
    store = Store(three.bootstrap_servers, topic, (database,))
    async with store.coordinator:
        async with store.coordinator.transaction(timeout=SURVIVES_SECONDS):
            await store.sell("before")
            opened = store.events._manager
            assert opened is not None
            (work,) = opened.open_branches.values()
            await until(lambda: work.producer.may_be_open)  # it has its producer id
            leader = opened.cluster.leader(topic, 0)
            assert leader is not None
            await asyncio.to_thread(three[leader - 1].kill)
            for number in range(20):
                await store.sell(str(number))
        notes = {"before", *map(str, range(20))}
        assert await store.sold() == [notes, notes]


@pytest.mark.parametrize(
    ("mode", "point"),
    [(KafkaMode.PREPARED, "decide:after"), (KafkaMode.LAST_RESOURCE, "ask:before")],
)
async def test_another_coordinator_takes_over_and_all_is_committed(
    three: Brokers,
    place: Place,
    database: str,
    second_database: str,
    request: pytest.FixtureRequest,
    mode: KafkaMode,
    point: str,
) -> None:
    """It is killed between the votes and the end, and stays dead; all that it had is ended."""
    urls = (database, second_database)
    topic = await asyncio.to_thread(new_topic, three)
    store = Store(three.bootstrap_servers, topic, urls, mode=str(mode))
    killed: list[Broker] = []
    request.addfinalizer(lambda: failpoint.install(None))
    async with store.coordinator:
        async with store.coordinator.transaction(timeout=SURVIVES_SECONDS) as transaction:
            await store.sell("one")
            (xid,) = (
                each.xid
                for each in transaction._driver.core.branches
                if each.participant == "events"
            )
            node = await _coordinator_of(place, str(xid))
            coordinator = three[node - 1]
            kept, dropped, asked = [
                await place.written(value, xid=await _xid_at(place, node))
                for value in (b"kept", b"dropped", b"asked")
            ]

            def kill(reached: str) -> None:
                if reached == point and not killed:  # it is asked again
                    coordinator.kill()
                    killed.append(coordinator)

            failpoint.install(kill)
        assert killed == [coordinator]
        assert not coordinator.is_running, "the others have done it"
        assert await store.sold() == [{"one"}] * 3
        assert store.nothing_is_prepared()
    assert await place.finisher.commit(kept, recent=False) == FINISHED
    assert await place.finisher.rollback(dropped) == FINISHED
    assert await place.finisher.resolve_last_resource(asked, commit=True) is Verdict.COMMIT
    records = await read_committed(three.bootstrap_servers, place.topic)
    assert [record.value for record in records] == [b"kept", b"asked"]


async def _xid_at(place: Place, node: int) -> Xid:
    """One that this broker coordinates."""
    while await _coordinator_of(place, str(xid := new_xid(place.log))) != node:
        pass
    return xid


@pytest.fixture
async def stuck() -> AsyncIterator[tuple[Brokers, Place, int]]:
    """Two brokers without spare replicas; markers do not get to the second while it is paused."""
    with await asyncio.to_thread(lambda: Brokers(2).start()) as brokers:
        async with connected(brokers) as cluster:
            yield brokers, Place(cluster, "stuck"), 2


class Patient:
    """Calls a method again when no answer comes in time, as that of a broker that is busy.

    An answer that tells to wait for the markers is one, and is raised.
    """

    def __init__(self, asked: Place | KafkaBranchCompleter) -> None:
        self._asked = asked

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def ask(*arguments: Any, **options: Any) -> Any:
            async with asyncio.timeout(SURVIVES_SECONDS):
                while True:
                    try:
                        return await getattr(self._asked, name)(*arguments, **options)
                    except KafkaUnavailable as error:
                        if "CONCURRENT_TRANSACTIONS" in str(error):
                            raise

        return ask


async def test_ends_that_are_written_but_not_carried_out(
    stuck: tuple[Brokers, Place, int],
) -> None:
    brokers, place, leader = stuck
    committed, aborted, fenced = await _written_where_another_leads(place, 3, leader=leader)
    async with connected(brokers, request_timeout=1) as cluster:
        asked = Place(cluster, place.topic, place.log)
        finisher, ids = Patient(asked.finisher), Patient(asked)
        await pause(brokers[leader - 1])
        assert await finisher.commit(committed, recent=True) == FINISHED
        assert await ids.end(aborted, commit=False) in (0, 51)  # 51 if the first answer was lost
        with pytest.raises(KafkaUnavailable):
            await asked.finisher.rollback(fenced)
        while await ids.state(fenced) == "Ongoing":  # the request was lost, not its answer
            with suppress(KafkaUnavailable):
                await asked.finisher.rollback(fenced)
        each = (committed, aborted, fenced)
        assert [await ids.state(branch) for branch in each] == [
            "PrepareCommit", "PrepareAbort", "PrepareAbort"
        ]  # fmt: skip
        assert [await ids.end(branch, commit=True) for branch in each] == [51, 51, 47]
        assert [await ids.end(branch, commit=False) for branch in each] == [51, 51, 47]

        assert await finisher.commit(committed, recent=True) == FINISHED
        assert (await finisher.roll_back(committed)).kind is BranchOutcomeKind.HEURISTIC_COMMIT
        for commit in (True, False):
            assert await finisher.ask(committed, commit=commit) is Verdict.COMMIT
        for branch in (aborted, fenced):
            ending = await finisher.commit(branch, recent=True)
            assert ending.kind is BranchOutcomeKind.HEURISTIC_ROLLBACK
        # The abort stands, but until the markers are written its producer cannot be fenced.
        for ending_it in (finisher.roll_back(aborted), finisher.ask(aborted, commit=False)):
            with pytest.raises(KafkaUnavailable, match="CONCURRENT_TRANSACTIONS"):
                await ending_it
        assert await finisher.roll_back(fenced) == FINISHED
        assert await finisher.ask(fenced, commit=True) is Verdict.ABORT

    brokers.resume()
    finisher = Patient(place.finisher)  # partitions may have no leader for a moment
    assert await finisher.roll_back(aborted) == FINISHED
    assert await finisher.ask(aborted, commit=True) is Verdict.ABORT
    for branch in (aborted, fenced):
        await place.settled(branch)
        assert await place.add(branch.xid, producer_of(branch)) == 47


async def _written_where_another_leads(
    place: Place, count: int, *values: bytes, leader: int | None = None
) -> list[Branch]:
    """Branches in a topic with one replica, on a broker that is not the coordinator of any.

    That broker is `leader`, or any. What is written besides is rolled back.
    """
    probe = new_xid(place.log)
    node = leader or await _coordinator_of(place, str(probe)) % BROKERS + 1
    place.topic = await _topic_on(place, node)
    found: list[Branch] = []
    while len(found) < count:
        xid = new_xid(place.log)
        if await _coordinator_of(place, str(xid)) != node:
            value = values[len(found)] if values else b"any"
            found.append(await place.written(value, xid=xid))
    return found


async def _offset_kept_at(place: Place, node: int) -> tuple[Branch, str]:
    """A branch that moves a consumer group's offset to 7; that broker keeps the group's offsets."""
    coordinator, number = 0, 0
    while coordinator != node:
        number += 1
        group = f"{place.topic}-{number}"
        request = requests.find_coordinator(group, is_group=True)
        (answer, *_) = await place.cluster.request_all_brokers(lambda: request)  # noqa: B023
        coordinator = answer.coordinator_id
    xid = new_xid(place.log)
    while await _coordinator_of(place, str(xid)) == node:
        xid = new_xid(place.log)
    _, producer = await place.begun(xid=xid)
    who = str(xid), producer.producer_id, producer.epoch
    adding = requests.add_offsets(*who, group)
    assert (await place.cluster.request_coordinator(str(xid), adding)).error_code == 0
    moving = requests.commit_offsets(*who, {place.topic: [(0, 7, "")]}, group=group)
    answer = await place.cluster.request_group_coordinator(group, moving)
    assert requests.error_codes(answer) == [0]
    token = KafkaBranchToken(producer.producer_id, producer.epoch, groups=(group,))
    return Branch(xid, NAME, token.encode()), group


async def _until_leaderless(place: Place) -> None:
    async with asyncio.timeout(SURVIVES_SECONDS):
        while (await place.cluster.topic(place.topic)).leaders:
            await asyncio.sleep(0.05)


async def _until_led(place: Place, node: int) -> None:
    async with asyncio.timeout(SURVIVES_SECONDS):
        while place.cluster.leader(place.topic, 0) != node:
            await place.cluster.refresh()
            await asyncio.sleep(0.05)


async def _topic_on(place: Place, node: int) -> str:
    """A topic with one replica, on this broker."""
    name = f"{place.topic}-{node}-{time.monotonic_ns()}"
    wanted = [(name, -1, -1, [(0, [node])], [])]
    request = KafkaRequest("CreateTopics", CREATE_TOPICS, wanted, 10_000, False)
    answers = await place.cluster.request_all_brokers(lambda: request)
    assert any(not code for answer in answers for _, code, *_ in answer.topics)
    async with asyncio.timeout(SURVIVES_SECONDS):
        while True:
            await place.cluster.get_partitions(name)
            if place.cluster.leader(name, 0) == node:
                return name
            await place.cluster.refresh()
