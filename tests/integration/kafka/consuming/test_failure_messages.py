"""The message of a failing record reaches operators, and neither readers nor the log."""

from __future__ import annotations

import asyncio
import json
import logging
import math

import msgspec
import pytest
from aiokafka import AIOKafkaProducer
from sqlalchemy import NullPool, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import TransactionError
from syncpoint._operations.server.access.tokens import Role
from syncpoint.participants.kafka.consumer import partitions, position_rows, status
from syncpoint.participants.kafka.consumer.masking import MAX_MESSAGE_CHARACTERS
from syncpoint.participants.postgres.managed.base import forbidden_method_message
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.waiting import PATIENCE, until

PERSONAL = "ada-lovelace"


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch, caplog):
    monkeypatch.setattr(partitions, "INITIAL_RECORD_BACKOFF", 0.01)
    monkeypatch.setattr(partitions, "backoff_delay", lambda _: 0.01)
    monkeypatch.setattr(position_rows, "NOTE_TIMEOUT", PATIENCE)
    caplog.set_level(logging.DEBUG, "syncpoint.consumer")


async def read_failure(service):
    (group,) = await status.read_groups(service.events)
    (partition,) = (await status.add_failure_messages(service.events, group)).partitions
    return partition.failure, partition.failure_message


def list_attempts(caplog):
    return [
        each
        for each in caplog.records
        if " is retrying " in each.getMessage() and " raised " in each.getMessage()
    ]


async def reject(record):
    raise ValueError(f"<b>{PERSONAL}</b> {record.value.decode()}\0{'x' * 9000}")


async def test_message_is_masked_and_reaches_only_operators(orders, service, tmp_path, caplog):
    async with AIOKafkaProducer(bootstrap_servers=orders.servers) as producer:
        await producer.send_and_wait(orders.topic, json.dumps({"password": "swordfish"}).encode())
    with pytest.raises(ValueError, match=PERSONAL):
        await service.run_until_error(reject)
    failure, message = await read_failure(service)
    assert failure == "ValueError"
    assert PERSONAL in message and len(message) <= MAX_MESSAGE_CHARACTERS
    assert "swordfish" not in str(orders.query("TABLE syncpoint_position"))
    assert f"`syncpoint consumers show {orders.group}" in caplog.text
    assert PERSONAL not in caplog.text
    # Release 0.8.0 selects these rows, and shows them to every role.
    selected = orders.query("SELECT * FROM syncpoint_position WHERE participant = 'events'")
    assert "ValueError" in str(selected) and PERSONAL not in str(selected)

    harness = ServerHarness(tmp_path, service.coordinator, per_second=1e6)
    await harness.poll()
    await harness.context.poller.consumers.measure()
    page = f"/consumers?name=events/{orders.group}"
    for role in (Role.OPERATOR, Role.APP, Role.READER):
        client = harness.client(harness.token(role))
        for path in (page, f"/api/v1{page}"):
            body = (await client.get(path)).text
            assert "ValueError" in body
            assert (PERSONAL in body) == (role is Role.OPERATOR)
        assert f"<b>{PERSONAL}" not in (await client.get(page)).text
        for path in ("/metrics", "/api/v1/overview", "/api/v1/consumers", "/api/v1/members"):
            assert PERSONAL not in (await client.get(path)).raise_for_status().text


@pytest.mark.parametrize("blocking", [long(False), True])
async def test_message_is_deleted_when_the_next_owner_advances(orders, service, blocking):
    await orders.produce([0])
    with pytest.raises(ValueError, match=PERSONAL):
        await service.run_until_error(reject)
    orders.query("UPDATE syncpoint_position SET failure = 'KeyError' WHERE failure > ''")
    assert await read_failure(service) == ("KeyError", ""), "an older release has failed since"
    async with service.running(service.handle_blocking if blocking else None, blocking=blocking):
        await orders.expect([0])
    assert PERSONAL not in str(orders.query("TABLE syncpoint_position"))


@pytest.mark.parametrize("mode", ["outbox", "last_resource"])
async def test_only_first_failure_after_a_batch_has_frames(orders, caplog, mode):
    bad = {0}
    finished = asyncio.Event()

    async def handle(record):
        if record.offset in bad:
            raise ValueError(PERSONAL)
        if record.offset == 1:
            finished.set()

    await orders.produce([0, 1])
    async with (
        ConsumingService(orders, mode=mode) as service,
        service.running(handle, attempts=math.inf, records_per_transaction=2),
    ):
        await until(lambda: len(list_attempts(caplog)) >= 2)
        bad.clear()
        await until(finished.is_set)
        if mode == "outbox":
            await until(lambda: orders.read_positions() == {0: 2})
    first, second, *_ = list_attempts(caplog)
    assert first.levelno == logging.WARNING
    assert first.reason.startswith(f"offset 0 raised ValueError at {__file__}:")
    assert ("consumers show" in first.reason) == (mode == "outbox")
    assert second.reason == "offset 0 raised ValueError"
    assert PERSONAL not in caplog.text + str(orders.query("TABLE syncpoint_position"))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_log_has_advice_but_no_other_message_of_syncpoint(orders, service, caplog):
    async def handle(record):
        match record.offset:
            case 0:
                await service.events.send(orders.topic, {"name": PERSONAL})
            case 1:
                await (await service.database.connection()).commit()
            case 2:
                await service.events.send(f"{PERSONAL}!", b"")
            case 3:
                raise TransactionError(PERSONAL)
            case 4:
                (await service.database.connection()).execute(f"SELECT '{PERSONAL}'")
        await service.handle(record)

    await orders.produce(range(6))
    async with service.running(
        handle, attempts=1, on_failure=lambda *_: service.database.connection()
    ):
        await orders.expect([5])
    assert "a call was made without `await`" in caplog.text
    assert "pass it as json=..., or encode it" in caplog.text
    assert forbidden_method_message("commit") in caplog.text
    assert PERSONAL not in caplog.text
    assert "syncpoint consumers" not in caplog.text, "on_failure has taken the records"


async def test_rejected_value_names_its_field_only_in_the_stored_message(orders, service, caplog):
    class Order(msgspec.Struct, forbid_unknown_fields=True):
        pass

    async with AIOKafkaProducer(bootstrap_servers=orders.servers) as producer:
        await producer.send_and_wait(orders.topic, json.dumps({PERSONAL: 1}).encode())
    async with service.running(value_type=Order, attempts=math.inf):
        first, *_ = await until(lambda: list_attempts(caplog))
    assert "json_values.py" in first.reason and "is not a valid Order" in first.reason
    assert PERSONAL not in caplog.text
    assert f"unknown field `{PERSONAL}`" in (await read_failure(service))[1]


async def test_error_that_handler_has_caught_is_reported_with_its_fix(orders, caplog):
    engine = create_async_engine(sqlalchemy_url(orders.url, "psycopg"), poolclass=NullPool)
    orders.query("CREATE TABLE customer (name text PRIMARY KEY)")

    async def handle(record):
        async with AsyncSession(engine) as session:
            try:
                await session.execute(
                    text("INSERT INTO customer VALUES (:name), (:name)"), {"name": PERSONAL}
                )
            except IntegrityError:
                await session.rollback()

    await orders.produce([0])
    database = PostgreSQL("shop", engine, auto_enlist="strict")
    async with ConsumingService(orders, database) as service, service.running(handle, attempts=2):
        await until(lambda: "has given up" in caplog.text)
    [attempt] = list_attempts(caplog)
    assert "SQLSTATE 23505" in attempt.reason
    assert "aborted the transaction although it was caught" in attempt.reason
    assert 'join_transaction_mode="create_savepoint"' in attempt.reason
    assert PERSONAL not in caplog.text
