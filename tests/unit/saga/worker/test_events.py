"""External events for sagas, and access to a saga by its id."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from syncpoint import (
    Coordinator,
    IdempotencyKeyConflict,
    NoSuchSaga,
    SagaCompensated,
    SagaEnded,
    Sagas,
    SagaState,
    StepFailed,
    TransactionError,
)
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.testing import FAST_SETTINGS, lose_response
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@dataclass
class Approval:
    by: str
    cents: int = 0


class Refused(Exception):
    pass


class Office:
    """An order approval service; each instance simulates one process on a shared log."""

    def __init__(self, log: str, service: str | None = None) -> None:
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service=service)
        self.began: list[str] = []
        self.may_begin = asyncio.Event()
        self.may_begin.set()

        @sagas.step(harmless=True, errors=(Refused,))
        async def enter(order: str) -> None:
            self.began.append(order)
            await self.may_begin.wait()
            if order == "nothing":
                raise Refused("there is nothing in it")

        @sagas.saga
        async def approve(order: str, days: float = 2) -> Approval:
            await enter(order)
            sagas.progress({"waits for": "the boss"})
            approval = await sagas.event("approved", Approval, timeout=days * 86400)
            sagas.progress("approved")
            return approval

        @sagas.saga
        async def collect(count: int) -> list[int]:
            return [await sagas.event("number", int) for _ in range(count)]

        self.approve, self.collect, self.enter = approve, collect, enter


@pytest.fixture
async def office(request: pytest.FixtureRequest) -> AsyncIterator[Office]:
    service = Office(f"memory:{request.node.name}")
    async with service.coordinator:
        yield service


async def test_event_from_another_process_wakes_saga_within_a_second(
    office: Office,
) -> None:
    web = Sagas(Coordinator(office.coordinator.log_url, cluster="web"))  # default settings
    async with web._coordinator:
        order = await office.approve.with_id("order-42").start("chair")
        handle = web.handle("order-42")
        while not await handle.progress():
            await asyncio.sleep(0)
        started = time.monotonic()
        await web.send("order-42", "approved", Approval("ada"), key="7")
        assert await order.result() == Approval("ada")
        assert time.monotonic() - started < 1


async def test_events_are_deduplicated_ordered_and_buffered(
    office: Office,
) -> None:
    sagas = office.sagas
    office.may_begin.clear()
    early = await office.approve.with_id("early").start("chair")
    await until(lambda: office.began)
    await sagas.send("early", "approved", Approval("ada"))
    office.may_begin.set()
    assert await early.result() == Approval("ada")

    await office.collect.with_id("many").start(3)
    for key, number in (("a", 1), ("b", 1), ("a", 1), ("b", 1), ("c", 3)):
        await sagas.send("many", "number", number, key=key)
    assert await sagas.handle("many").result() == [1, 1, 3]
    await sagas.send("many", "number", 3, key="c")  # webhooks are redelivered
    with pytest.raises(IdempotencyKeyConflict, match=r"with the key 'c' and a different value"):
        await sagas.send("many", "number", 4, key="c")


async def test_event_is_sent_once_despite_lost_log_response(office: Office) -> None:
    await office.collect.with_id("many").start(2)
    with lose_response(office.coordinator, "append", times=1):
        await office.sagas.send("many", "number", 1)
    await office.sagas.send("many", "number", 2)
    assert await office.sagas.handle("many").result() == [1, 2]


async def test_send_rejects_ended_saga_unknown_saga_and_invalid_name(office: Office) -> None:
    sagas = office.sagas
    await office.approve.with_id("order-42").start("chair")
    await sagas.send("order-42", "approved", Approval("ada"))
    await sagas.handle("order-42").result()
    with pytest.raises(
        SagaEnded, match="order-42 has ended, COMPLETED: it no longer accepts events"
    ):
        await sagas.send("order-42", "approved", Approval("ada"))
    with pytest.raises(NoSuchSaga, match="there is no saga order-43"):
        await sagas.send("order-43", "approved", Approval("ada"))
    for wrong in ("", " ", 7, "x" * 300):
        with pytest.raises(ConfigurationError, match="event"):
            await sagas.send("order-42", wrong)  # type: ignore[arg-type]


async def test_event_of_wrong_type_is_rejected(office: Office) -> None:
    sagas = office.sagas
    office.may_begin.clear()
    handle = await office.approve.with_id("order-42").start("chair")
    await until(lambda: office.began)
    await sagas.send("order-42", "approved", "yes")  # the expected type is not known yet
    office.may_begin.set()
    await until(
        lambda: any(d.machine.awaits_events for d in sagas._runtime.engine().drivers.values())
    )
    while "waits for event" not in str(await handle.doing()):
        await asyncio.sleep(0)
    with pytest.raises(
        TransactionError,
        match=r"a different value for event approved: Expected `str`, got `int` .*by",
    ):
        await sagas.send("order-42", "approved", {"by": 7})
    with pytest.raises(TransactionError, match="cannot be recorded as it is annotated"):
        await sagas.send("order-42", "approved", Approval(7))  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="cannot be recorded: it is a Office"):
        await sagas.send("order-42", "approved", office)
    await sagas.send("order-42", "approved", {"by": "ada"})
    assert await handle.result() == Approval("ada")


async def test_event_timeout_compensates_saga(office: Office) -> None:
    with pytest.raises(SagaCompensated, match=r"event approved did not come within 0.0864 s"):
        await office.approve("chair", 1e-6)


async def test_send_is_restricted_in_steps_transactions_and_saga_functions(office: Office) -> None:
    sagas = office.sagas

    @sagas.step(harmless=True)
    async def tell(saga: str, key: str | None) -> None:
        await sagas.send(saga, "number", 7, key=key and sagas.idempotency_key())

    @sagas.saga
    async def forward(saga: str, key: str | None, itself: bool = False) -> None:
        if itself:
            await sagas.send(saga, "number", 7)
        await tell(saga, key)

    await office.collect.with_id("many").start(1)
    with pytest.raises(
        TransactionError, match=r"parked, .*may run again .* key=sagas.idempotency_key"
    ):
        await forward("many", None)
    with pytest.raises(TransactionError, match=r"parked, .*send it in a step"):
        await forward("many", None, True)
    await forward("many", "mine")
    assert await sagas.handle("many").result() == [7]


# Access by id.


async def test_handle_by_id_works_without_saga_definitions(office: Office) -> None:
    web = Sagas(Coordinator(office.coordinator.log_url, cluster="web", settings=FAST_SETTINGS))
    async with web._coordinator:
        order = web.handle("order-42")
        with pytest.raises(NoSuchSaga, match="order-42"):
            await order.status()
        await office.approve.with_id("order-42").start("chair")
        while await order.progress() != {"waits for": "the boss"}:
            await asyncio.sleep(0)
        assert (order.id, await order.status()) == ("order-42", SagaState.RUNNING)
        (doing,) = await order.doing()
        assert doing.startswith("waits for event approved until 20") and doing.endswith(" UTC")
        await web.send("order-42", "approved", {"by": "ada", "cents": 7})
        assert await order.result() == {"by": "ada", "cents": 7}
        assert await office.sagas.handle("order-42").result() == Approval("ada", 7)
        assert (await order.progress(), await order.doing()) == ("approved", [])

        await office.approve.with_id("order-43").start("table")
        await web.handle("order-43").cancel("the customer called")
        with pytest.raises(SagaCompensated, match="the customer called"):
            await web.handle("order-43").result()
        await office.approve.with_id("order-44").start("nothing")
        with pytest.raises(SagaCompensated, match="Refused: there is nothing in it") as raised:
            await web.handle("order-44").result()
        assert isinstance(raised.value.__cause__, StepFailed)


async def test_saga_ids_are_scoped_by_service_for_events() -> None:
    log = "memory:events of services"
    billing, stock, web = (Office(log, name) for name in ("billing", "stock", None))
    async with billing.coordinator, stock.coordinator, web.coordinator:
        for office in (billing, stock):
            await office.approve.with_id("42").start("chair")
        for office in (billing, stock):
            await office.sagas.send(
                "42", "approved", Approval(office.sagas._registry.services.name)
            )
            assert (
                await office.sagas.handle("42").result()
            ).by == office.sagas._registry.services.name
        assert (await web.sagas.handle("42@stock").result()).by == "stock"
        assert (await stock.sagas.handle("42@billing").result())["by"] == "billing"
        await billing.approve.with_id("43").start("chair")
        with pytest.raises(NoSuchSaga, match=r"43 belongs to service billing, .* 43@billing"):
            await stock.sagas.handle("43").status()


def test_sync_saga_function_waits_for_events() -> None:
    coordinator = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator)

    @sagas.saga
    def approve(order: str) -> str:
        first = sagas.blocking.event("approved", Approval)
        try:
            # timing: no second event is ever sent
            sagas.blocking.event("approved", Approval, timeout=0.001)
        except TimeoutError:
            return first.by
        return "twice"

    with coordinator.blocking:
        handle = approve.with_id("order-42").start("chair")
        sagas.blocking.send("order-42", "approved", Approval("ada"))
        assert handle.result() == "ada"
        assert sagas.blocking.handle("order-42").status() is SagaState.COMPLETED
        with pytest.raises(NoSuchSaga):
            sagas.blocking.send("order-43", "approved")
