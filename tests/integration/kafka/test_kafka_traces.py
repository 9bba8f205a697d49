"""A trace continues from the transaction that sends a record to the handler that consumes it."""

from __future__ import annotations

import asyncio

import pytest
from aiokafka import AIOKafkaProducer
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from syncpoint import Coordinator
from syncpoint.coordinator import tracing
from syncpoint.kafka import Kafka, Relay
from syncpoint.postgres import PostgreSQL
from tests.support.participants.kafka.billing import Billing, running
from tests.support.participants.kafka.outbox import create_outbox_table
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def tracer():
    provider = TracerProvider()
    tracing.install(provider)
    yield provider.get_tracer("shop")
    tracing.uninstall()


@pytest.mark.parametrize("mode", ["prepared", "last_resource", "outbox"])
async def test_trace_continues_in_consumer(broker, topic, database, tracer, mode):
    ledger = PostgreSQL("ledger", create_outbox_table(database))
    outbox = ledger if mode == "outbox" else None
    events = Kafka("events", broker.bootstrap_servers, mode=mode, outbox=outbox)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])

    def send_blocking():
        with coordinator.blocking.transaction(timeout=PATIENCE):
            events.blocking.send(topic, b"blocking")

    async with coordinator:
        with tracer.start_as_current_span("request") as request:
            await asyncio.to_thread(send_blocking)
            async with coordinator.transaction(timeout=PATIENCE):
                await events.send(topic, b"single", headers=[("binary", b"\xff"), ("empty", None)])
                batch = events.create_batch()
                batch.append(value=b"batch")
                await events.send_batch(batch, topic, partition=0)
                own = b"00-%032x-%016x-01" % (7, 8)
                await events.send(topic, b"own", headers=[("traceparent", own)])
        if outbox:
            await Relay(coordinator, events).once()
    spans = []

    async def handle(record):
        spans.append(trace.get_current_span())

    billing = Billing(broker.bootstrap_servers, database)
    async with billing.coordinator, running(billing.consumer(topic), handle):
        await until(lambda: len(spans) == 4)
    traces = [span.get_span_context().trace_id for span in spans]
    assert traces == [request.context.trace_id] * 3 + [7]
    last = spans[-1]
    assert (last.name, last.kind) == (f"process {topic}", trace.SpanKind.CONSUMER)
    assert last.parent.span_id == last.links[0].context.span_id == 8


async def test_each_record_of_a_batch_continues_its_own_trace(broker, topic, database, tracer):
    servers = broker.bootstrap_servers
    forwarded = new_topic(broker)
    async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
        for trace_id in (7, 9):
            parent = b"00-%032x-%016x-01" % (trace_id, 8)
            headers = [("traceparent", parent), ("baggage", b"order=%d" % trace_id)]
            await producer.send_and_wait(topic, b"order", headers=headers)
    billing = Billing(servers, database)
    spans = []

    async def forward(record):
        spans.append(trace.get_current_span())
        await billing.events.send(forwarded, record.value)

    consumer = billing.consumer(topic, records_per_transaction=2)
    async with billing.coordinator, running(consumer, forward):
        records = await until(lambda: read_committed(servers, forwarded))
    for trace_id, span, record in zip((7, 9), spans, records, strict=True):
        assert (span.name, span.context.trace_id) == (f"process {topic}", trace_id)
        headers = dict(record.headers)
        assert headers["traceparent"].startswith(
            b"00-%032x-%016x" % (trace_id, span.context.span_id)
        )
        assert headers["baggage"] == b"order=%d" % trace_id
    (transaction_trace,) = {span.links[-1].context.trace_id for span in spans}
    assert transaction_trace not in (7, 9)
