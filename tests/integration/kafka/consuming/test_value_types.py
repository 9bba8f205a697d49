"""Objects reach a handler in every mode, and an invalid value is a bad record with its bytes."""

from __future__ import annotations

import asyncio
import json

import pydantic
import pytest
import sqlmodel
from sqlalchemy import orm

from syncpoint import TransactionError
from syncpoint.kafka import Relay
from syncpoint.participants.kafka.consumer.dead_letters import DeadLetterOutcome
from syncpoint.postgres import PostgreSQL
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.waiting import PATIENCE, until


class Order(pydantic.BaseModel):
    quantity: int


@pytest.mark.parametrize("mode", ["outbox", "prepared", "last_resource"])
async def test_objects_reach_handler_and_invalid_bytes_reach_on_failure(orders, mode):
    handled, failed = [], []
    fields = {"key": "é", "headers": {"source": "shop"}}
    async with ConsumingService(orders, mode=mode) as service:
        events = service.events

        @service.coordinator.transactional(timeout=PATIENCE)
        def send_blocking():
            events.blocking.send(orders.topic, json=Order(quantity=1), **fields)

        await asyncio.to_thread(send_blocking)
        async with service.coordinator.transaction(timeout=PATIENCE):
            await events.send(orders.topic, json={"quantity": 2}, **fields)
            await events.send(orders.topic, **fields)
            batch = events.create_batch()
            batch.append(json=None, **fields)
            batch.append(value="not JSON")
            await events.send_batch(batch, orders.topic, partition=0)
        if mode == "outbox":
            await Relay(service.coordinator, events).once()
        async with service.running(
            handled.append,
            blocking=True,
            value_type=Order | None,
            attempts=1,
            on_failure=lambda record, _: failed.append(record.value),
        ):
            await until(lambda: failed)
    assert [each.value for each in handled] == [Order(quantity=1), Order(quantity=2), None, None]
    assert [each.serialized_value_size for each in handled[2:]] == [-1, len("null")]
    assert {(each.key.decode(), each.headers[0]) for each in handled} == {
        ("é", ("source", b"shop"))
    }
    assert failed == [b"not JSON"]


async def test_invalid_value_in_a_batch_becomes_a_dead_letter(orders, service, caplog):
    invalid = b'{ "password": "%s" }' % (b"swordfish" * 20)
    values = []

    async def handle(record):
        values.append(record.value)

    async with service.coordinator.transaction(timeout=PATIENCE):
        await service.events.send(orders.topic, invalid)
        await service.events.send(orders.topic, json=Order(quantity=1))
    await Relay(service.coordinator, service.events).once()
    async with service.running(handle, value_type=Order, attempts=1, records_per_transaction=9):
        await until(lambda: values)
    [(letter, value, error)] = orders.query("SELECT id, value, error FROM syncpoint_dead_letter")
    assert value == invalid
    assert "$.quantity" in error
    assert "swordfish" not in error + caplog.text

    for value_type, outcome in (Order, DeadLetterOutcome.FAILED), (dict, DeadLetterOutcome.HANDLED):
        consumer = service.create_consumer(value_type=value_type)
        assert await consumer._dead_letters.retry(letter, consumer._handlers, handle) is outcome
    assert values == [Order(quantity=1), {"password": "swordfish" * 20}]


class Table(sqlmodel.SQLModel, registry=orm.registry()):
    pass


class Handled(Table, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    number: int


@pytest.mark.parametrize("is_batch", [False, True])
async def test_row_that_commit_has_expired_is_rejected_with_its_transaction(orders, is_batch):
    engine = sqlmodel.create_engine(orders.url.replace("postgresql:", "postgresql+psycopg:"))
    service = ConsumingService(orders, PostgreSQL("shop", engine, auto_enlist="strict"))
    events = service.events

    @service.coordinator.transactional(timeout=PATIENCE)
    def create(number, refreshes):
        with sqlmodel.Session(engine) as session:
            session.add(row := Handled(id=number, number=number))
            session.commit()
            if refreshes:
                session.refresh(row)
            if is_batch:
                batch = events.blocking.create_batch()
                batch.append(json=row)
                events.blocking.send_batch(batch, orders.topic, partition=0)
            else:
                events.blocking.send(orders.topic, json=row)

    async with service:
        with pytest.raises(TransactionError, match=r"Handled\.id is not loaded.*refresh\(\)"):
            await asyncio.to_thread(create, 1, refreshes=False)
        await asyncio.to_thread(create, 2, refreshes=True)
    engine.dispose()
    assert orders.read_handled() == [2]
    [(value,)] = orders.query("SELECT value FROM syncpoint_outbox")
    assert json.loads(value) == {"id": 2, "number": 2}
