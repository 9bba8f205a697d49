"""A batch commits the work of several records with their offset, or is repeated singly."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import groupby
from typing import Any

import psycopg
import pytest
from aiokafka import ConsumerRecord
from prometheus_client import CollectorRegistry
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import Coordinator
from syncpoint.adapter import require_transaction
from syncpoint.coordinator.errors import (
    ConfigurationError,
    HeuristicOutcome,
    OutcomeUnknown,
    TransactionAborted,
)
from syncpoint.coordinator.metrics import Metrics
from syncpoint.coordinator.model import Outcome
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.consumer.handlers import YIELD_INTERVAL
from syncpoint.participants.kafka.consumer.offsets import fetch_positions
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.deadlines import expire
from tests.support.participants.kafka.billing import (
    Billing,
    notes,
    publish,
    running,
    until_entered,
)
from tests.support.participants.kafka.sending import wait_for_markers
from tests.support.participants.postgres.orm import Author, create_tables, names, sqlalchemy_url
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until


@pytest.fixture
async def billing(broker: Brokers, database: str) -> AsyncIterator[Billing]:
    with psycopg.connect(database, autocommit=True) as conn:
        conn.execute("CREATE TABLE bill (note text)")  # allows duplicates
    service = Billing(broker.bootstrap_servers, database)
    async with service.coordinator:
        yield service


class Attempts:
    """A handler that enters each record, and remembers the transaction in which it did."""

    def __init__(self, billing: Billing) -> None:
        self._billing = billing
        self._calls: list[tuple[str, int]] = []

    async def enter(self, record: ConsumerRecord) -> None:
        self._calls.append((require_transaction("enter()").id_in_logs, record.offset))
        await self._billing.enter(record)

    @property
    def offsets(self) -> list[list[int]]:
        """The handled offsets of each transaction."""
        transactions = groupby(self._calls, key=lambda call: call[0])
        return [[offset for _, offset in calls] for _, calls in transactions]


async def consume_all(billing: Billing, consumer: Consumer, handle: Any, count: int) -> None:
    async with running(consumer, handle) as task:
        rows = await until_entered(billing, lambda rows: len(rows) >= count or task.done())
        assert not task.done(), task.result()
    assert rows == notes(0, count)


async def test_default_is_one_record_per_transaction(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    attempts = Attempts(billing)
    await consume_all(billing, billing.consumer(topic), attempts.enter, 3)
    assert attempts.offsets == [[0], [1], [2]]


async def test_batch_is_limited_and_does_not_wait_to_fill(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 123))
    attempts = Attempts(billing)
    async with running(billing.consumer(topic, records_per_transaction=120), attempts.enter):
        await until_entered(billing, lambda rows: len(rows) >= 123)
        await publish(broker.bootstrap_servers, topic, notes(123, 124))
        assert await until_entered(billing, lambda rows: len(rows) >= 124) == notes(0, 124)
    assert attempts.offsets == [[*range(120)], [120, 121, 122], [123]]


@pytest.mark.parametrize("mode", ["prepared", "last_resource"])
async def test_bad_record_stops_the_consumer_after_the_records_before_it(
    broker, topic, database, mode
):
    servers = broker.bootstrap_servers
    forwarded = new_topic(broker)
    await publish(servers, topic, notes(0, 8))
    ledger = PostgreSQL("ledger", database)
    events = Kafka("events", servers, mode=mode)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    offsets = []

    async def forward(record: ConsumerRecord) -> None:
        offsets.append(record.offset)
        conn = await ledger.connection()
        await conn.execute("INSERT INTO entry (note) VALUES (%s)", (record.value.decode(),))
        await events.send(forwarded, record.value)
        if record.offset == 6:
            raise ZeroDivisionError("mine")

    consumer = Consumer(
        coordinator, events, topic, topic, timeout=PATIENCE, records_per_transaction=4
    )
    async with coordinator:
        with pytest.raises(ZeroDivisionError, match="mine"):
            await asyncio.wait_for(consumer.run(forward), PATIENCE)
        await wait_for_markers(servers)
        positions = await fetch_positions(
            await events._connect_cluster(), topic, topic, [0], stable=True
        )
    assert offsets == [0, 1, 2, 3, 4, 5, 6, 4, 5, 6]
    assert positions[0].offset == 6
    assert [note for (note,) in query(database, "SELECT note FROM entry ORDER BY 1")] == notes(0, 6)
    assert [item.value.decode() for item in await read_committed(servers, forwarded)] == notes(0, 6)


@pytest.mark.parametrize(
    "fault", ["exception", "retryable", "unknown", "rollback-only", "swallowed", "timeout"]
)
async def test_failed_batch_is_repeated_singly(broker, topic, billing, caplog, fault):
    await publish(broker.bootstrap_servers, topic, notes(0, 6))
    attempts = Attempts(billing)

    async def enter(record: ConsumerRecord) -> None:
        await attempts.enter(record)
        if attempts.offsets != [[0, 1]]:
            return
        transaction = require_transaction("enter()")
        match fault:
            case "exception":
                raise KeyError("a secret")
            case "retryable":
                raise TransactionAborted("again", retryable=True)
            case "unknown":
                raise OutcomeUnknown("no answer", transaction_id=transaction.id)
            case "rollback-only":
                transaction.abort()
            case "swallowed":
                with suppress(psycopg.errors.DivisionByZero):
                    await (await billing.ledger.connection()).execute("SELECT 1 / 0")
            case "timeout":
                expire(transaction)
                await asyncio.Event().wait()

    await consume_all(billing, billing.consumer(topic, records_per_transaction=3), enter, 6)
    failed = [0, 1, 2] if fault == "swallowed" else [0, 1]
    assert attempts.offsets == [failed, [0], [1], [2], [3, 4, 5]]
    assert "the batch of offsets 0 to 2 failed, and is repeated singly" in caplog.text
    assert ("the deadline of" in caplog.text) == (fault == "timeout")
    assert "a secret" not in caplog.text


async def test_heuristic_outcome_of_a_batch_stops_the_consumer(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 2))
    offsets = []

    async def fail(record: ConsumerRecord) -> None:
        offsets.append(record.offset)
        transaction = require_transaction("fail()")
        raise HeuristicOutcome(transaction_id=transaction.id, outcome=Outcome.ABORTED, endings=())

    with pytest.raises(HeuristicOutcome):
        consumer = billing.consumer(topic, records_per_transaction=2)
        await asyncio.wait_for(consumer.run(fail), PATIENCE)
    assert offsets == [0]


@pytest.mark.parametrize("held", [1, 2], ids=["middle", "last"])
async def test_batch_that_spans_a_rebalance_commits_nothing(broker, topic, billing, held):
    """The assignment goes by the members' names: the second one takes the only partition."""
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    attempts = Attempts(billing)
    is_held = asyncio.Event()
    may_continue = asyncio.Event()
    outcomes: list[Outcome] = []

    async def enter_late(record: ConsumerRecord) -> None:
        await attempts.enter(record)
        if record.offset == held:
            require_transaction("enter_late()").after_end(outcomes.append)
            is_held.set()
            await may_continue.wait()

    first = billing.consumer(topic, client_id="zz", records_per_transaction=3)
    second = billing.consumer(topic, client_id="aa", records_per_transaction=3)
    async with running(first, enter_late) as late:
        await until(is_held.is_set)
        await consume_all(billing, second, billing.enter, 3)
        may_continue.set()
        assert await until(lambda: outcomes) == [Outcome.ABORTED]
        assert not late.done()
    assert attempts.offsets == [[*range(held + 1)]]
    assert await billing.entered() == notes(0, 3)


@pytest.mark.parametrize("fails", ["before", "after"])
async def test_failed_batch_is_repeated_singly_after_a_rebalance(broker, topic, billing, fails):
    """Otherwise rebalances that are more frequent than a batch's duration prevent all commits."""
    servers = broker.bootstrap_servers
    other_topic = new_topic(broker)
    await publish(servers, topic, notes(0, 3))
    await publish(servers, other_topic, notes(0, 1))
    attempts = Attempts(billing)
    interrupted = [[0], [0]] if fails == "before" else [[0]]
    has_rebalanced = asyncio.Event()

    async def enter(record: ConsumerRecord) -> None:
        await attempts.enter(record)
        if attempts.offsets == interrupted:
            await has_rebalanced.wait()
        elif attempts.offsets == [[0]]:
            raise TransactionAborted("again", retryable=True)

    async def note_rebalance(record: ConsumerRecord) -> None:
        has_rebalanced.set()

    # The second member subscribes to another topic, so the first keeps its partition.
    second = billing.consumer(other_topic)
    async with running(billing.consumer(topic, records_per_transaction=3), enter):
        await until(lambda: attempts.offsets == interrupted)
        async with running(second, note_rebalance):
            assert await until_entered(billing, lambda rows: len(rows) >= 3) == notes(0, 3)
    # A further rebalance may repeat a record.
    repeated = attempts.offsets[len(interrupted) :]
    assert [offsets for offsets, _ in groupby(repeated)] == [[0], [1], [2]]


async def test_batch_shares_session_state_and_callbacks(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 4))
    steps = []

    async def enter(record: ConsumerRecord) -> None:
        await billing.enter(record)
        conn = await billing.ledger.connection()
        (name,) = await (await conn.execute("SHOW application_name")).fetchone()
        steps.append("inherits" if name == "birch" else "starts")
        await conn.execute("SET LOCAL application_name = birch")
        require_transaction("enter()").before_commit(lambda: steps.append("flushes"))

    await consume_all(billing, billing.consumer(topic, records_per_transaction=2), enter, 4)
    assert steps == ["starts", "inherits", "flushes", "flushes"] * 2


async def test_batch_flushes_what_a_commit_would(broker, topic, database):
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    create_tables(database)
    query(database, "INSERT INTO author (name) VALUES ('')")
    engine = create_async_engine(sqlalchemy_url(database))
    ledger = PostgreSQL("ledger", engine)
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    authors = []
    seen = []
    outcomes = []

    async def append(record: ConsumerRecord) -> None:
        session = await ledger.session()
        authors.append(await session.get(Author, 1))  # keeps it in the identity map
        seen.append(str(authors[-1].name))
        authors[-1].name = Author.name + "x"
        require_transaction("append()").after_end(outcomes.append)

    consumer = Consumer(
        coordinator, events, topic, topic, timeout=PATIENCE, records_per_transaction=3
    )
    async with coordinator, running(consumer, append) as task:
        await until(lambda: len(outcomes) >= 3 or task.done())
    await engine.dispose()
    assert outcomes == [Outcome.COMMITTED] * 3
    assert seen + names(database) == ["", "x", "xx", "xxx"]


async def test_batch_with_uncommitted_changes_aborts(broker, topic, database):
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    create_tables(database)
    engine = create_async_engine(sqlalchemy_url(database))
    ledger = PostgreSQL("ledger", engine, auto_enlist="strict")
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    outcomes = []

    async def add_author(record: ConsumerRecord) -> None:
        AsyncSession(engine).add(Author(name="lost"))
        require_transaction("add_author()").after_end(outcomes.append)

    consumer = Consumer(
        coordinator, events, topic, topic, timeout=PATIENCE, records_per_transaction=3
    )
    with suppress(TransactionAborted):
        async with coordinator, running(consumer, add_author):
            await until(lambda: outcomes)
    await engine.dispose()
    assert set(outcomes) == {Outcome.ABORTED}
    assert names(database) == []


async def test_batch_keeps_objects_pending_for_before_commit_listeners(
    broker, topic, database, billing
):
    await publish(broker.bootstrap_servers, topic, ["append", "append", "Ann", "Bob"])
    create_tables(database)
    query(database, "INSERT INTO author (name) VALUES ('')")
    audited = []

    def audit(session):
        audited.extend(author.name for author in session.new)

    async def handle(record: ConsumerRecord) -> None:
        session = await billing.ledger.session()
        if record.offset == 0:
            event.listen(session.sync_session, "before_commit", audit)
        if record.value == b"append":
            (await session.get(Author, 1)).name = Author.name + "x"
        else:
            session.add(Author(name=record.value.decode()))

    async with running(billing.consumer(topic, records_per_transaction=4), handle) as task:
        await until(lambda: len(names(database)) == 3 or task.done())
    assert (audited, names(database)) == (["Ann", "Bob"], ["Ann", "Bob", "xx"])


async def test_batch_yields_between_handlers_that_do_not(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    steps = []

    async def compute(record: ConsumerRecord) -> None:
        steps.append("handler")
        time.sleep(YIELD_INTERVAL)  # noqa: ASYNC251  # timing: a longer handler also yields
        asyncio.get_running_loop().call_soon(steps.append, "heartbeat")

    async with running(billing.consumer(topic, records_per_transaction=3), compute):
        await until(lambda: len(steps) == 6)
    assert steps == ["handler", "heartbeat"] * 3


async def test_undeserializable_record_is_skipped_within_its_batch(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, ["000", "bad", "001"])
    attempts = Attempts(billing)
    skipped = []

    async def skip(record: ConsumerRecord, error: Exception) -> None:
        skipped.append(record.value)

    consumer = billing.consumer(
        topic, records_per_transaction=3, key_deserializer=int, on_deserialization_error=skip
    )
    await consume_all(billing, consumer, attempts.enter, 2)
    assert (attempts.offsets, skipped) == ([[0, 2]], [b"bad"])


async def test_synchronous_code_of_a_batch_must_run_in_a_thread(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    transactions = []

    def note_transaction(record: ConsumerRecord) -> None:
        transactions.append(require_transaction("note_transaction()"))

    async def enter(record: ConsumerRecord) -> None:
        await asyncio.to_thread(note_transaction, record)
        await billing.enter(record)

    consumer = billing.consumer(topic, records_per_transaction=3)
    with pytest.raises(ConfigurationError, match="is not a coroutine function"):
        await asyncio.wait_for(consumer.run(note_transaction), PATIENCE)
    transactions.clear()
    await consume_all(billing, consumer, enter, 3)
    assert transactions == transactions[:1] * 3


async def test_metrics_count_a_batch_as_one_transaction(broker, topic, billing):
    await publish(broker.bootstrap_servers, topic, notes(0, 6))
    registry = CollectorRegistry()
    registry.register(Metrics(billing.coordinator))

    async with running(billing.consumer(topic, records_per_transaction=3), billing.enter):
        await until_entered(billing, lambda rows: len(rows) >= 6)
        await until(lambda: not billing.coordinator._require_engine().drivers)
    commits = registry.get_sample_value("syncpoint_transactions_total", {"outcome": "committed"})
    assert commits == 3, "the starting position and two batches"


@pytest.mark.parametrize("size", [0, -1, 1.5, "100", None, True])
def test_invalid_batch_size_is_rejected(size):
    billing = Billing(CLOSED_ADDRESS, f"postgresql://{CLOSED_ADDRESS}/unused")
    with pytest.raises(ConfigurationError, match=f"records_per_transaction must .* not {size!r}"):
        billing.consumer("orders", records_per_transaction=size)
