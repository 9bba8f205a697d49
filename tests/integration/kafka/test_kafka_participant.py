"""Databases and a topic in one transaction: readers see the records if and only if it commits."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from aiokafka import AIOKafkaConsumer, OffsetAndMetadata, TopicPartition

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcomeKind, VoteKind, Xid
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.kafka.client.pool import MAX_CONNECTIONS
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.producer.offsets import GroupMembership
from tests.support.deadlines import expire
from tests.support.participants.kafka.sending import (
    RequestRecorder,
    SendingService,
    wait_for_markers,
)
from tests.support.servers.kafka import new_topic, read_committed, stable_offset_lag
from tests.support.servers.kafka_versions import MODE
from tests.support.uvloop_reruns import long_on_uvloop, on_uvloop
from tests.support.waiting import PATIENCE

pytestmark = long_on_uvloop


@pytest.fixture
async def store(
    broker: Brokers, topic: str, database: str, second_database: str
) -> AsyncIterator[SendingService]:
    store = SendingService(broker.bootstrap_servers, topic, (database, second_database))
    async with store.coordinator:
        yield store


@on_uvloop
async def test_two_databases_and_a_topic_commit_together(store: SendingService) -> None:
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.sell("one")
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.sell("two")
    assert await store.sold() == [{"one", "two"}] * 3
    assert store.nothing_is_prepared()


async def test_one_database_and_a_topic_commit_together(
    broker: Brokers, topic: str, database: str
) -> None:
    store = SendingService(broker.bootstrap_servers, topic, (database,))
    async with store.coordinator:
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("one")
        assert await store.sold() == [{"one"}] * 2


async def test_body_exception_propagates_and_aborts_all(store: SendingService) -> None:
    with pytest.raises(ZeroDivisionError, match="mine"):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("one")
            raise ZeroDivisionError("mine")
    assert await store.sold() == [set()] * 3


async def test_database_no_vote_aborts_records(store: SendingService) -> None:
    with pytest.raises(TransactionAborted, match="duplicate key"):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("one")
            await (await store.databases[0].connection()).execute(
                "INSERT INTO entry (note) VALUES ('one')"
            )
    assert await store.sold() == [set()] * 3


async def test_kafka_no_vote_aborts_databases(store: SendingService) -> None:
    with pytest.raises(TransactionAborted, match="value must be bytes"):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("one")
            with pytest.raises(TransactionError, match="value must be bytes"):
                await store.events.send(store.topic, {})  # type: ignore[arg-type]
    assert await store.sold() == [set()] * 3
    assert store.nothing_is_prepared()


async def test_deadline_aborts_records(store: SendingService) -> None:
    with pytest.raises(TransactionAborted, match="the deadline of 60 s passed") as raised:
        async with store.coordinator.transaction(timeout=60) as transaction:
            await store.sell("one")
            expire(transaction)
            await asyncio.Event().wait()
    assert raised.value.retryable
    assert await store.sold() == [set()] * 3


@on_uvloop
async def test_deadline_error_names_unwritten_records(
    store: SendingService, broker: Brokers
) -> None:
    with pytest.raises(TransactionAborted) as raised:
        async with store.coordinator.transaction(timeout=PATIENCE) as transaction:
            await (await store.events.send(store.topic, b"one", partition=0))
            broker.pause()
            try:
                unwritten = await store.events.send(store.topic, b"two", partition=0)
                expire(transaction)
                await unwritten
            finally:
                broker.resume()
    expected = f"{store.events.name} had not written 1 records to {store.topic}[0]"
    assert expected in str(raised.value)


@on_uvloop
async def test_cancellation_aborts_all(store: SendingService) -> None:
    working = asyncio.Event()

    async def work() -> None:
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("one")
            working.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await working.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await store.sold() == [set()] * 3


async def test_rollback_only_transaction_publishes_nothing(store: SendingService) -> None:
    with pytest.raises(TransactionAborted, match="my reason"):
        async with store.coordinator.transaction(timeout=PATIENCE) as transaction:
            await store.sell("one")
            transaction.abort("my reason")
    assert await store.sold() == [set()] * 3


async def test_empty_branch_commits_without_request(store: SendingService) -> None:
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.events.send_batch(store.events.create_batch(), store.topic, partition=0)
        requests = RequestRecorder()
        requests.watch(store.events)
    assert not {"EndTxn", "AddPartitionsToTxn", "Produce"} & set(requests.names)
    assert store.events._manager is not None
    assert store.events._manager.open_branches == {}


async def test_empty_branch_aborts_without_request(store: SendingService) -> None:
    requests = RequestRecorder()
    with pytest.raises(ZeroDivisionError):
        async with store.coordinator.transaction(timeout=PATIENCE):
            requests.watch(store.events)
            await store.events.send_batch(store.events.create_batch(), store.topic, partition=0)
            raise ZeroDivisionError
    assert requests.names.count("InitProducerId") <= 1


async def test_completed_branches_are_not_retained(store: SendingService) -> None:
    for number in range(24):
        with suppress(ZeroDivisionError):
            async with store.coordinator.transaction(timeout=PATIENCE):
                await (await store.events.send(store.topic, b"x"))
                1 / (number % 2)
    opened = store.events._manager
    assert opened is not None and (opened.open_branches, opened._prepared_at) == ({}, {})
    gc.collect()
    # A connection remembers the transaction in which it was opened, and is kept.
    assert len(opened._enlistments) <= MAX_CONNECTIONS + 2


async def assert_a_late_commit_touches_no_other_branch(servers: str, topic: str) -> None:
    """Retry a commit, as after a lost response, while the next branch is open."""
    bound = binding()
    events = Kafka("events", servers, mode=MODE)
    await events.open(bound)
    try:
        async with trial(bound) as first:
            await events.send(topic, b"first")
        vote = await events.prepare(first.branch.xid)
        committed = Branch(first.branch.xid, "events", vote.token)
        assert await events.commit(committed) == FINISHED
        async with trial(bound) as second:
            await (await events.send(topic, b"second"))
        assert await events.commit(committed) == FINISHED
        assert await events.rollback(second.branch) == FINISHED
    finally:
        await events.close()
    assert [record.value for record in await read_committed(servers, topic)] == [b"first"]


async def test_late_commit_does_not_affect_next_branch(broker: Brokers, topic: str) -> None:
    await assert_a_late_commit_touches_no_other_branch(broker.bootstrap_servers, topic)


async def test_planted_bug_branches_share_transactional_id(
    broker: Brokers, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Xid, "__str__", lambda xid: f"sp:{xid.log}:{xid.member}")
    with pytest.raises(AssertionError, match="another client initialized a producer with its id"):
        await assert_a_late_commit_touches_no_other_branch(broker.bootstrap_servers, topic)


async def test_sweep_leaves_running_transactions_alone(store: SendingService) -> None:
    """Brokers cannot distinguish open from prepared, so recovery lists running branches too."""
    async with store.coordinator.transaction(timeout=PATIENCE) as transaction:
        await (await store.events.send(store.topic, b"one"))
        for _ in range(3):
            round_ = await store.coordinator.recover()
            assert round_ is not None
        (branch,) = transaction.driver.core.branches
        assert [branch.xid for branch in await store.events.recover()] == [branch.xid]
    assert len(await read_committed(store.servers, store.topic)) == 1


@on_uvloop
async def test_close_aborts_open_branches_and_keeps_prepared_ones(
    broker: Brokers, topic: str
) -> None:
    bound, servers = binding(), broker.bootstrap_servers
    events = Kafka("events", servers, mode=MODE)
    await events.open(bound)
    async with trial(bound) as prepared:
        await events.send(topic, b"prepared")
    vote = await events.prepare(prepared.branch.xid)
    assert vote.kind is VoteKind.PREPARED
    other = new_topic(broker)
    async with trial(bound):
        left = await events.send(other, b"open")
        await left
    await events.close()
    assert await read_committed(servers, other) == []
    assert await stable_offset_lag(servers, topic) == 1
    await events.open(binding(bound.log))
    branch = Branch(prepared.branch.xid, "events", vote.token)
    assert [branch.xid for branch in await events.recover()] == [branch.xid]
    assert (await events.commit(branch)).kind is BranchOutcomeKind.FINISHED
    assert (await events.rollback(branch)).kind is BranchOutcomeKind.HEURISTIC_COMMIT
    await events.close()
    assert len(await read_committed(servers, topic)) == 1


async def committed_offset(servers: str, group: str, where: TopicPartition) -> int | None:
    consumer = AIOKafkaConsumer(bootstrap_servers=servers, group_id=group)
    await consumer.start()
    try:
        offset: int | None = await consumer.committed(where)
        return offset
    finally:
        await consumer.stop()


async def test_offsets_commit_atomically_with_transaction(store: SendingService) -> None:
    group, where = f"group {store.topic}", TopicPartition(store.topic, 0)
    with pytest.raises(ZeroDivisionError):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.events.send_offsets({where: 1}, group)
            raise ZeroDivisionError
    await wait_for_markers(store.servers)
    assert await committed_offset(store.servers, group, where) is None
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.sell("one")
        await store.events.send_offsets({where: OffsetAndMetadata(7, "note")}, group)
        await store.events.send_offsets({TopicPartition(store.topic, 0): 8}, group)
    await wait_for_markers(store.servers)
    assert await committed_offset(store.servers, group, where) == 8
    assert await store.sold() == [{"one"}] * 3


async def test_offsets_of_zombie_consumer_are_rejected(store: SendingService) -> None:
    group, where = f"group {store.topic}", TopicPartition(store.topic, 0)

    def member() -> AIOKafkaConsumer:
        return AIOKafkaConsumer(
            store.topic,
            bootstrap_servers=store.servers,
            group_id=group,
            enable_auto_commit=False,
            heartbeat_interval_ms=100,
        )

    first = member()
    with pytest.raises(TransactionAborted, match="belongs to no group"):
        async with store.coordinator.transaction(timeout=PATIENCE):
            with pytest.raises(TransactionError, match="start it first"):
                await store.events.send_offsets({where: 1}, first)
    async with first:
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.events.send_offsets({where: 1}, first)
        # A process that stalls until others have its partitions still has this membership.
        zombie = GroupMembership.from_argument(first)
        async with member():  # returns after the rebalance
            with pytest.raises(TransactionAborted, match="ILLEGAL_GENERATION"):
                async with store.coordinator.transaction(timeout=PATIENCE):
                    await store.sell("two")
                    with pytest.raises(TransactionAborted, match="no longer a member of its group"):
                        await store.events.send_offsets({where: 2}, zombie)
    await wait_for_markers(store.servers)
    assert await committed_offset(store.servers, group, where) == 1
    assert await store.sold() == [set()] * 3


async def test_participant_reopens_on_another_loop(broker: Brokers, topic: str) -> None:
    store = SendingService(broker.bootstrap_servers, topic)

    async def sell(note: bytes) -> None:
        async with store.coordinator, store.coordinator.transaction(timeout=PATIENCE):
            await store.events.send(topic, note)

    await sell(b"one")
    await asyncio.to_thread(lambda: asyncio.run(sell(b"two")))
    assert len(await read_committed(store.servers, topic)) == 2


async def test_unregistered_participant_is_rejected(store: SendingService) -> None:
    unregistered = Kafka("stranger", store.servers, mode=MODE)
    await unregistered.open(binding(store.coordinator._require_engine().identity.id))
    try:
        async with store.coordinator.transaction(timeout=PATIENCE):
            with pytest.raises(ConfigurationError, match="not a participant of this coordinator"):
                await unregistered.send(store.topic, b"x")
    finally:
        await unregistered.close()
