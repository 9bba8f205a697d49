"""The present code calls the sagas of a service that runs 0.5.0."""

from __future__ import annotations

import asyncio
import json
from contextvars import ContextVar
from dataclasses import dataclass

import pydantic
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint._operations.admin.rollback import find_blockers
from syncpoint.saga.worker import engine
from syncpoint.testing import QUICK
from tests.released.processes import Process
from tests.released.versions import run
from tests.support.waiting import until

STOCK = """
import asyncio, contextvars, dataclasses, pydantic
from syncpoint import Coordinator, Sagas
from syncpoint.testing import QUICK

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
sagas = Sagas(coordinator, service="stock")
tenant = sagas.context_variable(contextvars.ContextVar("tenant", default=""), str)

class OutOfStock(Exception):
    def __init__(self, sku: str) -> None:
        self.sku = sku

class Line(pydantic.BaseModel):
    sku: str = pydantic.Field(alias="SKU")
    size: str = "medium"

@dataclasses.dataclass
class Hold:
    label: str
    warehouse: str

sagas.context_variable(contextvars.ContextVar("previous"), Hold)

@sagas.step(errors=(OutOfStock,))
async def take(sku: str) -> str:
    if sku == "piano":
        raise OutOfStock(sku)
    return tenant.get()

@take.compensation
async def put_back(result: object, sku: str) -> None:
    open(f"returned-{sku}", "x").close()

@sagas.saga
async def reserve(item: Line, quantity: int = 1) -> Hold:
    owner = await take(item.sku)
    if item.sku == "slow":
        await sagas.event("go")
    return Hold(f"{quantity} {item.size} {item.sku} {owner}".strip(), "north")

@sagas.saga
async def unlock(code: pydantic.SecretStr) -> str:
    await sagas.event("go")
    return code.get_secret_value()

async def main():
    async with coordinator:
        await asyncio.Event().wait()

asyncio.run(main())
"""


class OutOfStock(Exception):
    sku: str


class Item(pydantic.BaseModel):
    sku: str = pydantic.Field(alias="SKU")
    color: str = "red"


@dataclass
class Reservation:
    label: str
    shelf: str = "unknown"


class Orders:
    def __init__(self, folder):
        self._folder = folder
        self.coordinator = Coordinator(f"sqlite:///{folder}/log.db", cluster="shop", settings=QUICK)
        self.sagas = sagas = Sagas(self.coordinator, service="orders")
        self.tenant = sagas.context_variable(ContextVar("tenant"), str)
        self.request = sagas.context_variable(ContextVar("request"), str)
        self.previous = sagas.context_variable(ContextVar("previous"), dict[str, str])

        @sagas.remote("stock", errors=(OutOfStock,))
        async def reserve(item: Item, gift: bool = False) -> Reservation: ...

        @sagas.remote("stock")
        async def unlock(code: pydantic.SecretStr) -> str: ...

        @sagas.saga
        async def order(sku: str) -> Reservation:
            return await reserve(Item(SKU=sku))

        self.reserve = reserve
        self.unlock = unlock
        self.order = order

    def start_stock(self, version):
        return Process(version, "-c", STOCK, cwd=self._folder, variables={})

    async def until_waiting(self, handle):
        async def is_waiting():
            return "event" in " ".join(await handle.doing())

        await until(is_waiting)

    async def count_blockers(self):
        return {each.kind: each.count for each in await find_blockers(self.coordinator, "0.5.0")}


@pytest.fixture
async def orders(tmp_path):
    service = Orders(tmp_path)
    async with service.coordinator:
        yield service


async def test_0_5_0_returns_results_and_refusals_despite_optional_fields(orders, v0_5_0):
    orders.tenant.set("acme")
    orders.request.set("unknown to the called service")
    with orders.start_stock(v0_5_0) as stock:
        assert await orders.order("chair") == Reservation("1 medium chair acme")
        with pytest.raises(SagaCompensated) as compensated:
            await orders.order("piano")
        assert stock.stderr() == ""
    assert type(compensated.value.__cause__) is OutOfStock
    assert compensated.value.__cause__.sku == "piano"


@pytest.mark.long
async def test_0_5_0_wakes_an_unloaded_parent(orders, v0_5_0, monkeypatch):
    monkeypatch.setattr(engine, "UNLOAD_AFTER", 0.0)
    monkeypatch.setattr(engine, "UNLOAD_AFTER_PER_ENTRY", 0.0)
    handle = await orders.order.start("chair")
    worker = orders.sagas.engine()

    async def is_unloaded_for_an_hour():
        parent = await worker.journal.find_saga(handle.id)
        return parent.due_ms > worker.clock.now_ms() + 3_600_000

    await until(is_unloaded_for_an_hour)
    with orders.start_stock(v0_5_0):
        assert await handle.result() == Reservation("1 medium chair")


@pytest.mark.long
async def test_0_5_0_compensates_the_child_of_a_cancelled_parent(orders, v0_5_0, tmp_path):
    with orders.start_stock(v0_5_0):
        handle = await orders.order.start("slow")
        [child] = await until(lambda: orders.sagas.list(service="stock"))
        await orders.until_waiting(orders.sagas.handle(f"{child.id}@stock"))
        await handle.cancel("withdrawn")
        with pytest.raises(SagaCompensated, match="withdrawn"):
            await handle.result()
    assert (tmp_path / "returned-slow").exists()


@pytest.mark.long
async def test_0_5_0_parks_the_arguments_that_the_rollback_check_lists(orders, v0_5_0, present):
    handles = [
        await orders.reserve.enqueue(Item(SKU="slow"), gift=True),
        await orders.unlock.enqueue(pydantic.SecretStr("open sesame")),
    ]
    plain = await orders.reserve.enqueue(Item(SKU="chair"))
    assert await orders.count_blockers() == {"remote-arguments": 2}
    with orders.start_stock(v0_5_0) as stock:
        await plain.result()
        for handle in handles:
            with pytest.raises(TransactionError, match=r"parked.*invalid arguments") as parked:
                await handle.result()
            assert "sesame" not in f"{parked.value} {stock.stderr()}"
    assert await orders.count_blockers() == {"remote-arguments": 2}
    with orders.start_stock(present):
        for handle in handles:
            await orders.until_waiting(handle)
    assert await orders.count_blockers() == {}
    with orders.start_stock(v0_5_0):
        for handle in handles:
            await handle.send("go")
        results = [await handle.result() for handle in handles]
    assert results == [Reservation("1 medium slow"), "open sesame"]


@pytest.mark.long
async def test_0_5_0_leaves_a_child_whose_context_has_an_unknown_field(orders, v0_5_0, present):
    orders.previous.set({"label": "table", "warehouse": "north", "shelf": "top"})
    handle = await orders.order.start("chair")
    with orders.start_stock(v0_5_0) as stock:
        await until(lambda: "cannot continue in this process" in stock.stderr())
    with orders.start_stock(present):
        assert await handle.result() == Reservation("1 medium chair")


OLD_ORDERS = """
import asyncio
from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.testing import QUICK

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
sagas = Sagas(coordinator, service="orders")

@sagas.saga
async def order(sku: str) -> None: ...

async def main():
    async with coordinator:
        try:
            await sagas.handle("order").result()
        except TransactionError as error:
            print(error)

asyncio.run(main())
"""


@pytest.mark.long
async def test_0_5_0_leaves_the_parent_that_the_rollback_check_lists(orders, v0_5_0, tmp_path):
    await orders.order.with_id("order").start("chair")
    await until(lambda: orders.sagas.list(service="stock"))
    await orders.coordinator.close()
    assert await orders.count_blockers() == {"remote-call": 1}
    output = await asyncio.to_thread(run, v0_5_0, "-c", OLD_ORDERS, cwd=tmp_path)
    assert "has no step child:remote:stock/reserve" in output


async def test_rollback_check_lists_a_step_that_called_a_remote_saga(orders):
    @orders.sagas.step(pivot=True)
    async def ask() -> None:
        await orders.reserve.enqueue(Item(SKU="chair"))

    @orders.sagas.saga
    async def by_step() -> None:
        await ask()
        await orders.sagas.event("go")

    await orders.until_waiting(await by_step.start())
    assert await orders.count_blockers() == {"remote-call": 1}


STARTS = """
import asyncio, json
from opentelemetry.sdk.trace import TracerProvider
from syncpoint import Coordinator, Sagas
from syncpoint.coordinator import tracing
from syncpoint.saga.journal import codec, envelopes

tracing.install(TracerProvider())
coordinator = Coordinator("memory:", cluster="shop")
sagas = Sagas(coordinator, service="shop")

@sagas.saga
async def order(sku: str, quantity: int = 1) -> None: ...

async def main():
    async with coordinator:
        await order.with_id("started").start("chair")
        await order.with_id("enqueued").enqueue("chair")
        await sagas.enqueue("reserve", {"sku": "chair"}, id="by name", service="stock")
        records = {}
        for saga in ("started", "enqueued", "by name"):
            start = (await sagas.engine().journal.find_saga(saga)).start
            body = codec.decode_start(start.body, run=start.run)
            assert codec.encode_start(body, run=start.run) == start.body
            forms = body, envelopes._purged_body(body, "COMPLETED")
            records[saga] = [repr(codec.encode_start(form, run="one run")) for form in forms]
        print(json.dumps(records))

asyncio.run(main())
"""


def test_start_records_without_remote_sagas_are_those_of_0_5_0(v0_5_0, present, tmp_path):
    old, new = (json.loads(run(each, "-c", STARTS, cwd=tmp_path)) for each in (v0_5_0, present))
    assert new == old
