"""The code and commands of the Kafka guides and their operations page, on real servers."""

from __future__ import annotations

import asyncio
import runpy
import sys
from contextlib import suppress
from functools import partial

import psycopg
import pytest
from aiokafka import AIOKafkaProducer

from tests.integration.howto import page
from tests.integration.howto.saga_examples import run_command
from tests.integration.kafka.transaction_states import connected
from tests.support.servers.kafka import read_committed
from tests.support.servers.kafka_secured import (
    DESCRIBE,
    PASSWORD,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
    allow,
    secured_broker,
)
from tests.support.servers.postgres import new_log, query
from tests.support.servers.schema_registry import encode_order, schema_registry
from tests.support.waiting import until

TEXT = page.guide("kafka")
OPERATIONS = (page.DOCS / "operations/kafka.md").read_text("utf-8")
SHOP, OWN_TRANSACTION = page.blocks(TEXT, "python")
SASL, RELAY = page.blocks(OPERATIONS, "python")
_, PARTITIONER, ORDERED = page.blocks(page.reference("sending"), "python")
[PREPARED] = page.blocks(page.reference("kafka-without-outbox"), "python")
[HANDLER] = page.blocks(page.guide("consuming"), "python")
LIFESPAN, AVRO, ASYNC_AVRO = page.blocks(page.reference("consumers"), "python")
[COMMANDS] = page.blocks(page.guide("consuming"), "sh")
CREATE_TABLES, WORKER = COMMANDS.splitlines()
CHECK, ACLS, OUTBOX_COMMANDS, RECOVERY = page.blocks(OPERATIONS, "sh")
OUTBOX = 'events = Kafka("events", servers, outbox=ledger)\n'
ENTRIES = "SELECT account, amount FROM entry"
BACKLOG = "SELECT 1 FROM syncpoint_outbox"


@pytest.fixture
def load_shop(second_database, postgres_server, tmp_path, monkeypatch):
    """Return a function that writes and runs `shop.py`, with the given definition of `events`."""
    query(second_database, "ALTER TABLE entry ADD account text, ADD amount int")
    monkeypatch.setenv("RUN_KAFKA", "1")
    monkeypatch.setenv("LEDGER_URL", second_database)
    monkeypatch.setenv("SYNCPOINT_LOG", new_log(postgres_server))

    def load(servers, topic, events, addition=""):
        monkeypatch.setenv("KAFKA_SERVERS", servers)
        assert OUTBOX in SHOP
        code = SHOP.replace(OUTBOX, events) + addition
        # Other tests share the broker, so the topic and the group get unique names.
        code = code.replace('"orders"', repr(topic)).replace('"booking"', repr(topic))
        (tmp_path / "shop.py").write_text(code)
        return runpy.run_path(str(tmp_path / "shop.py"))

    return load


async def run_until(coroutine, condition):
    task = asyncio.create_task(coroutine)
    try:
        await until(lambda: task.done() or condition())
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    assert condition()


async def read_values(servers, topic):
    return [record.value for record in await read_committed(servers, topic)]


@pytest.mark.parametrize("mode", ["outbox", "prepared", "last_resource"])
async def test_order_is_sent_and_consumed(
    load_shop, second_database, broker, topic, tmp_path, mode
):
    events = OUTBOX
    consumer = HANDLER + LIFESPAN
    if mode != "outbox":
        events = PREPARED.replace("prepared", mode)
        consumer = consumer.replace("attempts=5", "records_per_transaction=100")
        consumer = consumer.replace(", relay=True", "")
    shop = load_shop(broker.bootstrap_servers, topic, events, consumer)
    run_command(tmp_path, CREATE_TABLES)
    async with shop["lifespan"](None):
        await shop["place"]("42")
        await until(lambda: query(second_database, ENTRIES) == [("42", 1)])
    assert await read_values(broker.bootstrap_servers, topic) == [b"42"]


@pytest.mark.parametrize("handler", [AVRO, ASYNC_AVRO], ids=["def", "async"])
async def test_avro_record_outlasts_registry_outage(
    load_shop, second_database, broker, topic, tmp_path, monkeypatch, handler
):
    async with AIOKafkaProducer(bootstrap_servers=broker.bootstrap_servers) as producer:
        for value in (encode_order("42"), encode_order("43", schema_id=2), encode_order("44")):
            await producer.send_and_wait(topic, value, partition=0)
    # The client's own retries, or further attempts, would hide a short outage.
    handler = handler.replace('{"url"', '{"max.retries": 0, "url"').replace("=5", "=1")
    with schema_registry(failures=[503, 500]) as url:
        monkeypatch.setenv("REGISTRY_URL", url)
        shop = load_shop(broker.bootstrap_servers, topic, OUTBOX, handler + LIFESPAN)
        run_command(tmp_path, CREATE_TABLES)
        async with shop["lifespan"](None):
            await until(lambda: ("44", None) in query(second_database, ENTRIES))
    assert sorted(query(second_database, ENTRIES)) == [("42", None), ("44", None)]
    assert query(second_database, "SELECT record_offset FROM syncpoint_dead_letter") == [(1,)]


def test_both_guides_start_the_same_worker():
    assert page.blocks(TEXT, "sh") == [COMMANDS]


async def test_handler_is_run_by_worker(load_shop, second_database, broker, topic, tmp_path):
    shop = load_shop(broker.bootstrap_servers, topic, OUTBOX, HANDLER)
    run_command(tmp_path, CREATE_TABLES)
    async with shop["coordinator"]:
        await shop["place"]("43")
    worker = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *WORKER.split(), cwd=tmp_path
    )
    try:
        await until(lambda: query(second_database, ENTRIES) == [("43", 1)])
    finally:
        worker.terminate()
        assert await worker.wait() == 0


@pytest.mark.parametrize("events", [OUTBOX, PARTITIONER], ids=["default", "partitioner"])
async def test_relay_task_and_command_publish_the_outbox(
    load_shop, second_database, broker, topic, tmp_path, events
):
    run = partial(run_command, tmp_path)
    create, status, relay = OUTBOX_COMMANDS.splitlines()
    shop = load_shop(broker.bootstrap_servers, topic, events, RELAY + ORDERED + OWN_TRANSACTION)
    run(create)
    async with shop["coordinator"]:
        await shop["place"]("42")
        await run_until(shop["publish"](), lambda: not query(second_database, BACKLOG))
        await shop["set_amount"]("42", 43)
    assert await read_values(broker.bootstrap_servers, topic) == [b"42"]
    assert "1 row" in run(status)
    run(f"{relay} --once")
    assert await read_values(broker.bootstrap_servers, topic) == [b"42", b"43"]
    assert query(second_database, ENTRIES) == [("42", 43)]
    with psycopg.connect(second_database) as conn:
        await asyncio.to_thread(shop["cancel"], conn, "42")
    assert query(second_database, ENTRIES) == []
    assert query(second_database, "SELECT value FROM syncpoint_outbox") == [(b"cancelled",)]


async def test_lifespan_runs_no_relay_by_default(load_shop, broker, topic, monkeypatch):
    monkeypatch.delenv("RUN_KAFKA")
    shop = load_shop(broker.bootstrap_servers, topic, OUTBOX, LIFESPAN + "del run_consumers\n")
    async with shop["lifespan"](None):
        assert not shop["coordinator"].is_closed


@pytest.mark.long  # `check` inspects every topic, so it needs a broker of its own
async def test_commands_check_and_recover(load_shop, new_brokers, tmp_path):
    brokers = new_brokers()
    shop = load_shop(brokers.bootstrap_servers, brokers.create_topic("orders"), PREPARED)
    async with shop["coordinator"]:
        await shop["place"]("42")
    assert "--transactional-id sp:" in run_command(tmp_path, ACLS)
    assert "min.insync.replicas" in run_command(tmp_path, CHECK)
    for command in RECOVERY.splitlines():
        run_command(tmp_path, command)


@pytest.mark.long
async def test_order_is_sent_with_sasl_over_tls(load_shop, second_database, tmp_path, monkeypatch):
    with secured_broker(tmp_path, "SASL_SSL") as secured:
        async with connected(secured.plain) as cluster:
            await allow(cluster, TRANSACTIONAL_ID, "sp:", WRITE, DESCRIBE)
            await allow(cluster, TOPIC, "__transaction_state", DESCRIBE)
            await allow(cluster, TOPIC, "__consumer_offsets", DESCRIBE)
            await allow(cluster, TOPIC, "orders", WRITE, DESCRIBE)
        # The broker applies metadata in order, so it has the ACLs when it has the topic.
        topic = secured.brokers.create_topic("orders")
        monkeypatch.setenv("KAFKA_PASSWORD", PASSWORD)
        monkeypatch.setenv("KAFKA_CA_FILE", str(secured.certificate))
        shop = load_shop(secured.sasl, topic, SASL, RELAY)
        run_command(tmp_path, OUTBOX_COMMANDS.splitlines()[0])
        async with shop["coordinator"]:
            await shop["place"]("42")
            await run_until(shop["publish"](), lambda: not query(second_database, BACKLOG))
        assert await read_values(secured.plain, topic) == [b"42"]
