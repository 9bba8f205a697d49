"""Spans of a transaction that crosses two services are one trace."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator import tracing
from tests.support.participants.http.services import Shop
from tests.support.waiting import until


@pytest.fixture
def spans() -> Iterator[InMemorySpanExporter]:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing.install(provider)
    yield exporter
    tracing.uninstall()


async def test_both_services_are_in_one_trace(shop: Shop, spans: InMemorySpanExporter) -> None:
    async with shop.coordinator.transaction() as transaction:
        await shop.take()
        await shop.call()
        name = transaction.id
    root_name = "syncpoint.transaction"
    await until(lambda: [span.name for span in spans.get_finished_spans()].count(root_name) == 2)
    finished = spans.get_finished_spans()
    called, calling = (span for span in finished if span.name == root_name)
    assert {(span.attributes or {})["syncpoint.transaction"] for span in (called, calling)} == {
        name
    }
    assert len({span.context.trace_id for span in finished}) == 1
    assert called.parent is not None and called.parent.span_id == calling.context.span_id
    assert calling.attributes is not None and calling.attributes["syncpoint.outcome"] == "committed"
    names = sorted(span.name.removeprefix("syncpoint.") for span in finished)
    assert names.count("decision") == 2  # the called service proposes it to its caller
    assert names.count("prepare") == 2 and names.count("finish") == 2
    assert names.count("branch") == 3  # the caller has one for what the other service prepared


async def test_saga_span_contains_step_spans(spans: InMemorySpanExporter) -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def reserve(item: str) -> str:
        return item

    @sagas.saga
    async def place(item: str) -> str:
        return await reserve(item)

    async with coordinator:
        assert await place("book") == "book"
    finished = {span.name.removeprefix("syncpoint."): span for span in spans.get_finished_spans()}
    saga, step = finished["saga"], finished["step"]
    assert step.parent is not None and step.parent.span_id == saga.context.span_id
    assert step.attributes is not None and "reserve" in str(step.attributes["syncpoint.step"])
