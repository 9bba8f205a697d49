"""A process enqueues, cancels and awaits sagas that other processes run."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from contextvars import ContextVar
from uuid import uuid4

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, SagaState, TransactionError
from syncpoint._operations.admin.interventions import Intervention, apply_intervention
from syncpoint.coordinator.errors import CoordinatorClosed, LogUnavailable
from syncpoint.saga.core.model import SagaFinished
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.handle import HANDOVER_TIMEOUT
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

tenant = ContextVar("tenant", default="public")


class Cluster(AsyncExitStack):
    def __init__(self):
        super().__init__()
        self.url = f"memory:{uuid4().hex}"
        self.calls = []

    async def add(self, service="shop", *, run=True, declares=True):
        coordinator = Coordinator(self.url, cluster="shop")
        sagas = Sagas(coordinator, service=service, run=run)
        if declares:
            sagas.context_variable(tenant, str)

        @sagas.step(harmless=True)
        async def work() -> str:
            self.calls.append(sagas.saga_id())
            await asyncio.sleep(10)
            return tenant.get()

        @sagas.saga
        async def job() -> str:
            return await work()

        await self.enter_async_context(coordinator)
        return sagas


@pytest.fixture
async def cluster():
    async with Cluster() as cluster:
        yield cluster


async def enqueue_as(name, client):
    token = tenant.set(name)
    try:
        return await client.enqueue("job", id="job-1", service="shop")
    finally:
        tenant.reset(token)


@pytest.mark.parametrize(
    ("service", "declares", "seen"),
    [("shop", True, "acme"), ("web", True, "acme"), ("web", False, "public")],
)
async def test_enqueue_by_name_passes_declared_variables(cluster, service, declares, seen):
    client = await cluster.add(service, run=False)
    await cluster.add(declares=declares)
    assert await (await enqueue_as("acme", client)).result() == seen
    with pytest.raises(TransactionError, match="another value of the context variable"):
        await enqueue_as("globex", client)


@pytest.mark.parametrize("has_event", [False, True])
@pytest.mark.parametrize("is_operator", [False, True])
async def test_cancellation_ends_queued_saga_without_worker(cluster, has_event, is_operator):
    client = await cluster.add(run=False)
    handle = await client.enqueue("misspelt")
    if has_event:
        await handle.send("go")
    if is_operator:
        request = Intervention("cancel", "ada", "a typo")
        await apply_intervention(client._runtime.engine().journal, handle.id, request)
    else:
        await handle.cancel("a typo")
    assert await handle.status() is SagaState.COMPENSATED
    assert await client.list(include_ended=False) == []
    with pytest.raises(SagaCompensated, match=r"Cancelled: .*: a typo"):
        await handle.result()


@pytest.mark.parametrize("claim_wins", [False, True])
async def test_cancellation_races_with_claim(cluster, monkeypatch, claim_wins):
    client = await cluster.add(run=False)
    worker = await cluster.add()
    loser = (client if claim_wins else worker)._runtime.engine().journal
    append = loser.append

    async def append_late(run, number, *args, **options):
        await asyncio.sleep(0 if number else 4)
        return await append(run, number, *args, **options)

    monkeypatch.setattr(loser, "append", append_late)
    handle = await client.enqueue("job")
    if not claim_wins:
        await asyncio.sleep(2)
        assert worker._runtime.engine().drivers
    await handle.cancel("not needed")
    await asyncio.sleep(30)
    assert await handle.status() is SagaState.COMPENSATED
    assert len(cluster.calls) == claim_wins
    assert not worker._runtime.engine().drivers
    events = [event for entry in await read_entries(loser, handle.id) for event in entry.events]
    assert [event for event in events if isinstance(event, SagaFinished)] == events[-1:]


async def test_parent_ends_queued_child_without_its_worker(cluster):
    sagas = await cluster.add()

    @sagas.step(harmless=True)
    async def delegate() -> None:
        await sagas.enqueue("misspelt", id="child")

    @sagas.saga(errors=(KeyError,))
    async def parent() -> None:
        await delegate()
        raise KeyError

    with pytest.raises(SagaCompensated):
        await asyncio.wait_for(parent(), 30)
    assert await sagas.list(include_ended=False) == []


async def refuse(*_):
    raise LogUnavailable("the log is down")


async def test_result_waits_through_log_outage(cluster, monkeypatch):
    client = await cluster.add(run=False)
    await cluster.add()
    handle = await client.enqueue("job")
    with monkeypatch.context() as outage:
        outage.setattr(client._runtime.engine().journal, "find_saga", refuse)
        results = asyncio.gather(handle.result(), client.handle(handle.id).result())
        await asyncio.sleep(100)
        assert not results.done()
    assert await results == ["public", "public"]


async def test_closing_ends_wait_during_outage(cluster, monkeypatch):
    client = await cluster.add(run=False)
    handle = await client.enqueue("job")
    monkeypatch.setattr(client._runtime.engine().journal, "find_saga", refuse)
    result = asyncio.create_task(handle.result())
    await asyncio.sleep(5)
    await cluster.aclose()
    with pytest.raises(CoordinatorClosed):
        await result


@pytest.mark.parametrize("is_deployed", [True, False])
async def test_result_waits_for_process_with_newer_code(cluster, is_deployed):
    client = await cluster.add(run=False)
    old = await cluster.add(declares=False)
    handle = await enqueue_as("acme", client)
    result = asyncio.create_task(old.handle(handle.id).result())
    await asyncio.sleep(HANDOVER_TIMEOUT / 2)
    assert not result.done()
    if is_deployed:
        await cluster.add()
        assert await result == "acme"
    else:
        with pytest.raises(TransactionError, match="cannot continue in this process"):
            await result


async def test_outage_does_not_use_up_the_wait_for_newer_code(cluster, monkeypatch):
    client = await cluster.add(run=False)
    old = await cluster.add(declares=False)
    handle = await enqueue_as("acme", client)
    result = asyncio.create_task(old.handle(handle.id).result())
    await asyncio.sleep(5)
    with monkeypatch.context() as outage:
        outage.setattr(old._runtime.engine().journal, "find_saga", refuse)
        await asyncio.sleep(2 * HANDOVER_TIMEOUT)
    await asyncio.sleep(5)
    await cluster.add()
    assert await result == "acme"
