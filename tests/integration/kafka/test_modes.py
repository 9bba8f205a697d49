"""Modes `prepared` and `last_resource`: broker requirements, and where the decision is made."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any

import pytest

from syncpoint import HeuristicOutcome
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.model import Branch, Verdict, VoteKind, Xid
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.resource_manager import NO_TIMEOUT_MS
from tests.support.participants.kafka.sending import (
    SendingService,
    id_in_use,
    open_cluster,
    wait_for_markers,
)
from tests.support.servers.kafka import read_committed
from tests.support.servers.kafka_versions import LATEST, MODE, VERSION
from tests.support.waiting import PATIENCE, until


@pytest.fixture
async def store(
    broker: Brokers, topic: str, database: str, second_database: str
) -> AsyncIterator[SendingService]:
    """Return a store whose topic is the last resource."""
    urls = (database, second_database)
    store = SendingService(broker.bootstrap_servers, topic, urls, mode="last_resource")
    async with store.coordinator:
        yield store


async def test_last_resource_decides_for_databases(store: SendingService) -> None:
    async with store.coordinator.transaction(timeout=PATIENCE) as transaction:
        await store.sell("one")
    assert await store.sold() == [{"one"}] * 3
    status = await store.coordinator.status(transaction.id)
    assert status == "committed" and store.nothing_is_prepared()


@pytest.mark.parametrize("mode", sorted({MODE, "last_resource"}))
async def test_record_of_a_rolled_back_savepoint_aborts(
    broker: Brokers, topic: str, database: str, mode: str
) -> None:
    store = SendingService(broker.bootstrap_servers, topic, [database], mode=mode)
    transactional = store.coordinator.transactional(timeout=PATIENCE)

    @transactional
    async def send(value: bytes, *, is_undone: bool) -> None:
        connection = await store.databases[0].connection()
        async with connection.transaction(force_rollback=is_undone):
            await store.events.send(topic, value)

    @transactional
    def send_blocking(value: bytes, *, is_undone: bool) -> None:
        with store.databases[0].blocking.connection().transaction(force_rollback=is_undone):
            store.events.blocking.send(topic, value)

    async with store.coordinator:
        with pytest.raises(TransactionAborted, match="cannot undo a send to events"):
            await send(b"undone", is_undone=True)
        with pytest.raises(TransactionAborted, match="cannot undo a send to events"):
            await asyncio.to_thread(send_blocking, b"undone", is_undone=True)
        await send(b"kept", is_undone=False)
    assert await store.sold() == [set(), {"kept"}]


async def test_last_resource_as_only_participant(broker: Brokers, topic: str) -> None:
    store = SendingService(broker.bootstrap_servers, topic, mode="last_resource")
    async with store.coordinator, store.coordinator.transaction(timeout=PATIENCE):
        await store.sell("one")
    assert await store.sold() == [{"one"}]


async def test_last_resource_aborts_with_other_branches(store: SendingService) -> None:
    with pytest.raises(ZeroDivisionError):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("one")
            raise ZeroDivisionError
    with pytest.raises(TransactionAborted, match="duplicate key"):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.sell("two")
            await (await store.databases[1].connection()).execute(
                "INSERT INTO entry (note) VALUES ('two')"
            )
    assert await store.sold() == [set()] * 3
    assert store.nothing_is_prepared()


async def test_last_resource_timeout_aborts_databases(
    store: SendingService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker's timeout expires before the decision; the prepared databases roll back."""
    with monkeypatch.context() as patched:
        patched.setattr(
            "syncpoint.participants.kafka.resource_manager.DECISION_GRACE_SECONDS", 1 - PATIENCE
        )
        has_expired = False
        with pytest.raises(TransactionAborted):
            async with store.coordinator.transaction(timeout=PATIENCE) as transaction:
                await store.sell("one")
                (branch,) = (
                    branch
                    for branch in transaction.driver.core.branches
                    if branch.participant == "events"
                )
                async with open_cluster(store.servers) as cluster:
                    name = await id_in_use(store.events, branch)
                    has_expired = await until(lambda: _has_ended(cluster, name))
    assert has_expired, "the transaction's own deadline came first"
    assert await store.sold() == [set()] * 3
    assert store.nothing_is_prepared()


async def _has_ended(cluster: KafkaCluster, transactional_id: str) -> bool:
    described = await cluster.describe(transactional_id)
    return described is not None and described.state == "CompleteAbort"


async def test_last_resource_timeout_is_deadline_plus_grace(store: SendingService) -> None:
    started = time.monotonic()
    async with store.coordinator.transaction(timeout=20) as transaction:
        await (await store.events.send(store.topic, b"x"))
        (branch,) = transaction.driver.core.branches
        async with open_cluster(store.servers) as cluster:
            described = await cluster.describe(await id_in_use(store.events, branch))
    assert described is not None
    late_ms = int(1000 * (time.monotonic() - started)) + 1
    minimum_ms = 50_000 if VERSION == LATEST else 49_000  # a single-use id's is rounded down
    assert minimum_ms - late_ms <= described.timeout_ms <= 64_000


@pytest.mark.kafka4
async def test_prepared_branch_never_times_out(broker: Brokers, topic: str) -> None:
    store = SendingService(broker.bootstrap_servers, topic)
    async with store.coordinator, store.coordinator.transaction(timeout=PATIENCE) as transaction:
        await (await store.events.send(store.topic, b"x"))
        (branch,) = transaction.driver.core.branches
        async with open_cluster(store.servers) as cluster:
            described = await cluster.describe(await id_in_use(store.events, branch))
    assert described is not None and described.timeout_ms == NO_TIMEOUT_MS


@pytest.mark.parametrize(
    ("versions", "mode", "part"),
    [
        ({66: (0, 1)}, "prepared", "older than Kafka 4.1"),
        ({66: (0, -1)}, "prepared", "lacks ListTransactions v0"),
        ({66: (0, -1)}, "last_resource", "lacks ListTransactions v0"),
        ({66: (0, 1)}, "last_resource", ""),
    ],
)
async def test_old_broker_is_rejected_per_mode(
    broker: Brokers,
    monkeypatch: pytest.MonkeyPatch,
    versions: Mapping[int, Any],
    mode: str,
    part: str,
) -> None:
    """The tests have no Kafka 2, so the advertised API versions are faked."""

    real = KafkaCluster.api_versions

    async def advertised(cluster: KafkaCluster) -> Mapping[int, Any]:
        return {**await real(cluster), **versions}

    monkeypatch.setattr(KafkaCluster, "api_versions", advertised)
    events = Kafka("events", broker.bootstrap_servers, mode=mode)
    if part:
        with pytest.raises(ConfigurationError, match=part):
            await events.open(binding())
    else:
        await events.open(binding())
        await events.close()


async def test_mode_prepared_is_rejected_only_on_kafka_3(broker: Brokers) -> None:
    events = Kafka("events", broker.bootstrap_servers, mode="prepared")
    if VERSION == LATEST:
        await events.open(binding())
        await events.close()
    else:
        with pytest.raises(ConfigurationError, match=r"older than Kafka 4\.1.*last_resource"):
            await events.open(binding())


@pytest.mark.parametrize("commit", [True, False])
async def test_last_resource_first_request_decides(
    broker: Brokers, topic: str, commit: bool
) -> None:
    bound = binding()
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    other = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    await events.open(bound)
    await other.open(binding(bound.log))
    async with trial(bound) as transaction:
        await events.send(topic, b"x")
    vote = await events.prepare(transaction.branch.xid)
    assert vote.kind is VoteKind.PREPARED
    branch = Branch(transaction.branch.xid, "events", vote.token)
    expected = Verdict.COMMIT if commit else Verdict.ABORT
    assert await events.ask(branch, commit=commit) is expected
    for participant in (events, other):
        for again in (True, False):
            assert await participant.ask(branch, commit=again) is expected
    await events.close()
    await other.close()
    assert len(await read_committed(broker.bootstrap_servers, topic)) == commit


async def test_last_resource_abort_during_send_is_final(broker: Brokers, topic: str) -> None:
    bound = binding()
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    await events.open(bound)
    async with trial(bound) as transaction:
        await (await events.send(topic, b"x"))
        assert await events.ask(transaction.branch, commit=False) is Verdict.ABORT
        with pytest.raises(TransactionError, match="send after the commit began"):
            await events.send(topic, b"y")
    vote = await events.prepare(transaction.branch.xid)
    assert vote.kind is VoteKind.ABORTED
    await events.close()
    await wait_for_markers(broker.bootstrap_servers)
    assert await read_committed(broker.bootstrap_servers, topic) == []


@pytest.mark.kafka4
async def test_branch_aborted_by_other_client_is_heuristic(
    broker: Brokers, topic: str, database: str
) -> None:
    """Another client initializes a producer with the branch's id between vote and commit."""
    store = SendingService(broker.bootstrap_servers, topic, (database,))
    async with store.coordinator:
        commit = store.events.commit

        async def late(branch: Branch) -> Any:
            async with open_cluster(store.servers) as cluster:
                await cluster.init_producer_id(await id_in_use(store.events, branch), 60_000)
            store.events.commit = commit  # type: ignore[method-assign]
            return await commit(branch)

        store.events.commit = late  # type: ignore[method-assign]
        store.events.commit_at_once = lambda _: None  # type: ignore[method-assign]
        with pytest.raises(
            HeuristicOutcome, match="another client initialized a producer with its id"
        ):
            async with store.coordinator.transaction(timeout=PATIENCE):
                await store.sell("one")
    assert await store.sold() == [{"one"}, set()]


async def test_probe_id_is_not_listed_as_branch(broker: Brokers) -> None:
    bound = binding()
    events = Kafka("events", broker.bootstrap_servers, mode=MODE)
    await events.open(bound)
    assert list(await events.recover()) == []
    async with open_cluster(broker.bootstrap_servers) as cluster:
        probe = f"{Xid.prefix(bound.log)}probe"
        described = await cluster.describe(probe)
    await events.close()
    assert described is not None and described.state == "Empty" and Xid.parse(probe) is None
