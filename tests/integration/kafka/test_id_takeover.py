"""A process continues after another has aborted its transaction or taken over its id."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from syncpoint import LogUnavailable, TransactionAborted
from syncpoint.kafka import Consumer
from syncpoint.participants.kafka.twophase import transactional_ids
from tests.support.participants.kafka.billing import publish, running
from tests.support.participants.kafka.sending import SendingService, wait_for_markers
from tests.support.servers.kafka import new_topic
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.usefixtures("no_periodic_sweeps")


@pytest.fixture
async def start(broker, topic, database, tmp_path, monkeypatch) -> AsyncIterator[Callable]:
    """A function that opens one more member of a service."""
    monkeypatch.setattr(transactional_ids, "COOLDOWN_SECONDS", 0.0)
    log = f"sqlite:///{tmp_path}/log.db"
    async with AsyncExitStack() as stack:

        async def start(mode: str) -> SendingService:
            service = SendingService(broker.bootstrap_servers, topic, [database], log, mode=mode)
            await stack.enter_async_context(service.coordinator)
            return service

        yield start


class RequestGate:
    """Delays a member's requests of one kind until `released` is set."""

    def __init__(self, service: SendingService, name: str) -> None:
        self.reached = asyncio.Event()
        self.released = asyncio.Event()
        cluster = service.events._manager.cluster
        send = cluster.request

        async def delay(node: int, request: Any, *rest: Any, **options: Any) -> Any:
            if request.name == name:
                self.reached.set()
                await self.released.wait()
            return await send(node, request, *rest, **options)

        cluster.request = delay
        cluster.connection_to = lambda transactional_id: None  # the fast path bypasses `request`


def consider_others_dead(service: SendingService) -> None:
    async def living() -> set[str]:
        return {service.coordinator._require_engine().member}

    service.events._manager.binding.notes.living = living


async def count_ids(service: SendingService) -> int:
    keys = await service.coordinator._require_engine().log.read_metadata()
    return sum(key.startswith("events/") for key in keys)


async def sell(service: SendingService, note: str) -> None:
    async with service.coordinator.transaction(timeout=PATIENCE):
        await service.sell(note)


@pytest.mark.parametrize("mode", ["prepared", "last_resource"])
async def test_id_taken_over_after_failed_assignment_is_not_shared(start, monkeypatch, mode):
    owner, other = await start(mode), await start(mode)
    await sell(owner, "first")
    await owner.coordinator._require_engine().completions.flush()
    await wait_for_markers(owner.servers)

    async def fail(*arguments: object) -> str:
        raise LogUnavailable("the connection was lost")

    with monkeypatch.context() as patched:
        patched.setattr(owner.events._manager.binding.notes, "exchange", fail)
        with pytest.raises(TransactionAborted, match="the connection was lost"):
            await sell(owner, "failed")

    consider_others_dead(other)
    gate = RequestGate(other, "AddPartitionsToTxn")
    selling = asyncio.create_task(sell(other, "other"))
    await until(gate.reached.is_set)
    assert await count_ids(other) == 1, "the id was not taken over"
    try:
        await sell(owner, "owner")
    finally:
        gate.released.set()
        await selling
    assert await owner.sold() == [{"first", "other", "owner"}] * 2
    assert await count_ids(other) == 2


@pytest.mark.parametrize("is_reused", [False, True], ids=["idle_id", "reused_id"])
async def test_consumer_continues_after_recovery_aborts_slow_commit(start, broker, is_reused):
    owner, other = await start("last_resource"), await start("last_resource")
    orders = new_topic(broker)
    await publish(owner.servers, orders, ["order"])
    gates: list[RequestGate] = []

    async def handle(record: Any) -> None:
        if not gates:
            gates.append(RequestGate(owner, "EndTxn"))
        await owner.sell(record.value.decode())

    async def is_recovered() -> bool:
        await other.coordinator.recover()
        return other.nothing_is_prepared()

    async def take_over_id_of(transaction: str) -> bool:
        other.events._manager.id_pool._idle.clear()  # the owner may have several ids
        note = f"other {len(expected)}"
        await sell(other, note)
        expected.add(note)
        assignments = await other.coordinator._require_engine().log.read_metadata()
        return not any(transaction in assignment for assignment in assignments.values())

    expected = {"order"}
    consumer = Consumer(owner.coordinator, owner.events, orders, orders, timeout=PATIENCE)
    async with running(consumer, handle) as consuming:
        await until(lambda: gates and gates[0].reached.is_set())
        drivers = owner.coordinator._require_engine().drivers
        (slow,) = drivers
        await until(is_recovered)
        if is_reused:
            consider_others_dead(other)
            await until(lambda: take_over_id_of(slow))
        gates[0].released.set()

        async def is_handled() -> bool:
            assert not consuming.done(), consuming.result()
            return await owner.sold() == [expected] * 2

        await until(lambda: slow not in drivers)  # until then, it holds the horizon back
        await until(is_handled)
        await until(lambda: not drivers and not owner.events._manager.id_pool.held)
