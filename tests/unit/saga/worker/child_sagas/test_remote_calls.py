"""A saga function calls a saga of another service, with which it shares only the log."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack
from contextvars import ContextVar
from dataclasses import dataclass

import msgspec
import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from syncpoint import (
    ConfigurationError,
    Coordinator,
    LogUnavailable,
    SagaCompensated,
    Sagas,
    SagaState,
    TransactionError,
)
from syncpoint._operations.admin.interventions import Intervention, apply_intervention
from syncpoint.coordinator import tracing
from syncpoint.saga.worker.child_sagas import child_waits
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@dataclass
class Reservation:
    number: int
    shelf: str = "unknown"


@dataclass
class Tenant:
    name: str
    plan: str = "free"


class OutOfStock(Exception):
    def __init__(self, sku: str, restock_days: int = 7) -> None:
        super().__init__(sku)
        self.sku = sku
        self.restock_days = restock_days


class Service:
    def __init__(self, log, name, **options):
        settings = msgspec.structs.replace(FAST_SETTINGS, sweep_interval=1.0)
        self.coordinator = Coordinator(log, cluster="shop", settings=settings)
        self.sagas = Sagas(self.coordinator, service=name, **options)
        self.tenant = ContextVar("tenant", default=None)

    async def find(self, saga):
        return await self.sagas._runtime.engine().journal.find_saga(saga)

    async def until_unloaded(self, saga="order"):
        async def is_unloaded():
            run = await self.find(saga)
            return run.entries and run.due_ms

        await until(is_unloaded)

    async def kill(self):
        self.sagas._runtime.abort(TransactionError("killed"))
        await self.coordinator.close()


class Stock(Service):
    """The called service. Its classes have other fields than the caller's."""

    def __init__(self, log):
        super().__init__(log, "stock")
        sagas = self.sagas
        self.calls = calls = []

        @dataclass
        class Hold:
            number: int
            warehouse: str

        @dataclass
        class Account:
            name: str

        class OutOfStock(Exception):
            def __init__(self, sku: str) -> None:
                super().__init__(sku)
                self.sku = sku

        sagas.context_variable(self.tenant, Account)

        @sagas.step(errors=(OutOfStock,), exhausted="compensate")
        async def note(action: str, sku: str) -> None:
            if sku == f"cannot {action}":
                raise OutOfStock(sku)
            if sku == "bug":
                raise KeyError(sku)
            tenant = self.tenant.get()
            calls.append(f"{action} {sku}" + (f" for {tenant.name}" if tenant else ""))

        @note.compensation
        async def erase(result: object, action: str, sku: str) -> None:
            calls.append(f"undo {action}")

        @sagas.saga
        async def reserve(sku: str, quantity: int = 1) -> Hold:
            await note("reserve", sku)
            if sku == "slow":
                await sagas.event("go")
            return Hold(quantity, "north")

        @sagas.saga
        async def release(number: int) -> None:
            await note("release", str(number))

        @sagas.saga
        async def pack(sku: str) -> None:
            await note("ship", sku)

        @sagas.saga
        async def ship(sku: str) -> str:
            await pack(sku)
            return "a result that the caller does not declare"


class Orders(Service):
    def __init__(self, log, *, deadline=None, result_type=Reservation):
        super().__init__(log, "orders")
        sagas = self.sagas
        sagas.context_variable(self.tenant, Tenant)

        @sagas.remote("stock", errors=(OutOfStock,))
        async def reserve(sku: str, quantity: int = 1, gift: bool = False) -> result_type: ...

        @sagas.remote("stock")
        async def release(number: int) -> None: ...

        @sagas.remote("stock", name="ship", errors=(OutOfStock,), pivot=True)
        async def dispatch(sku: str) -> None: ...

        @reserve.compensation
        async def undo(held: result_type, sku: str, quantity: int, gift: bool) -> None:
            await release(held.number)
            if sagas.attempt() == 1:
                raise ConnectionError

        @sagas.saga(timeout=deadline)
        async def order(sku: str) -> str:
            held = await reserve(sku, 3)
            await dispatch(sku)
            return repr(held)

        self.reserve = reserve
        self.dispatch = dispatch
        self.order = order.with_id("order")


@pytest.fixture
async def deploy(request):
    async with AsyncExitStack() as stack:

        async def open_service(cls, **options):
            service = cls(f"memory:{request.node.originalname}", **options)
            await stack.enter_async_context(service.coordinator)
            return service

        yield open_service


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def test_result_and_context_arrive_as_the_receivers_classes(deploy, caplog):
    orders, stock = await deploy(Orders), await deploy(Stock)
    orders.tenant.set(Tenant("acme", "gold"))
    assert await orders.order("chair") == "Reservation(number=3, shelf='unknown')"
    assert stock.calls == ["reserve chair for acme", "ship chair for acme"]
    assert not list_warnings(caplog)


async def test_refusal_is_the_callers_class_and_raises_no_alert(deploy, caplog):
    orders, stock = await deploy(Orders), await deploy(Stock)
    with pytest.raises(SagaCompensated) as compensated:
        await orders.order("cannot reserve")
    with pytest.raises(OutOfStock) as direct:
        await orders.reserve("cannot reserve")
    for refusal in (compensated.value.__cause__, direct.value):
        assert type(refusal) is OutOfStock
        assert (refusal.sku, refusal.restock_days) == ("cannot reserve", 7)
    assert not list_warnings(caplog)
    for service in (orders, stock):
        totals = service.coordinator._require_engine().stats.sagas.totals
        assert not (totals.undone or totals.undeclared or totals.failures)


async def test_undeclared_error_is_not_a_refusal(deploy):
    orders, _ = await deploy(Orders), await deploy(Stock)
    with pytest.raises(SagaCompensated) as compensated:
        await orders.reserve("bug")
    assert compensated.value.__cause__.error == "KeyError"


async def test_refused_pivot_undoes_an_earlier_call_once_despite_a_retry(deploy):
    orders, stock = await deploy(Orders), await deploy(Stock)
    with pytest.raises(SagaCompensated) as compensated:
        await orders.order("cannot ship")
    assert type(compensated.value.__cause__) is OutOfStock
    assert stock.calls == ["reserve cannot ship", "release 3"]


async def test_retried_compensation_replaces_a_remote_saga_that_failed(deploy):
    orders, stock = await deploy(Orders), await deploy(Stock)
    sagas = []

    @stock.sagas.step(harmless=True, exhausted="compensate")
    async def unlock() -> None:
        sagas.append(stock.sagas.saga_id())
        if len(sagas) <= 3:
            raise KeyError

    @stock.sagas.saga
    async def release(number: int) -> None:
        await unlock()

    with pytest.raises(SagaCompensated):
        await asyncio.wait_for(orders.order("cannot ship"), 60)
    assert [saga.rpartition(":")[2] for saga in sagas] == ["0", "1", "2", "3"]


async def test_retried_step_gets_the_same_refusal(deploy):
    orders, _ = await deploy(Orders), await deploy(Stock)

    @orders.sagas.step(harmless=True, attempts=2, exhausted="compensate")
    async def ask() -> None:
        await orders.reserve("cannot reserve")

    @orders.sagas.saga
    async def insist() -> None:
        await ask()

    with pytest.raises(SagaCompensated, match="OutOfStock"):
        await insist()
    assert len(await orders.sagas.list(service="stock")) == 1


@pytest.mark.parametrize("options", [{"name": None}, {"name": "web", "run": False}])
async def test_method_calls_from_an_unnamed_service_or_a_client(deploy, options):
    caller, stock = await deploy(Service, **options), await deploy(Stock)

    class StockClient:
        @caller.sagas.remote("stock", name="reserve")
        async def reserve(self, sku: str) -> Reservation: ...

    @caller.sagas.saga
    async def reserve(sku: str) -> None:
        raise AssertionError("the other service's saga ran here")

    caller.sagas.register(client := StockClient())
    assert await client.reserve("chair") == Reservation(1)
    assert stock.calls == ["reserve chair"]


async def test_pivot_outlasts_the_parents_deadline(deploy):
    orders = await deploy(Orders)

    @orders.sagas.saga(timeout=5)
    async def rush() -> None:
        await orders.dispatch("chair")

    handle = await rush.with_id("order").start()
    await orders.until_unloaded()
    stock = await deploy(Stock)
    await handle.result()
    assert stock.calls == ["ship chair"]


async def test_parent_stays_unloaded_until_the_service_returns(deploy, monkeypatch):
    monkeypatch.setattr(child_waits, "MIN_RECHECK_SECONDS", 10)
    orders = await deploy(Orders)
    handle = await orders.order.enqueue("chair")
    await orders.until_unloaded()
    unloaded = await orders.find("order")
    await asyncio.sleep(30)
    assert await orders.find("order") == unloaded
    assert not orders.sagas._runtime.engine().drivers
    await deploy(Stock)
    async with asyncio.timeout(10):
        await handle.result()


async def test_parent_waits_in_the_queue_if_its_child_ends_while_its_service_is_down(deploy):
    orders = await deploy(Orders)
    await orders.order.enqueue("chair")
    await orders.until_unloaded()
    await orders.kill()
    stock = await deploy(Stock)
    engine = stock.sagas._runtime.engine()
    await until(lambda: stock.calls and not engine.drivers)
    await asyncio.sleep(1)
    assert 0 < (await stock.find("order")).due_ms <= engine.clock.now_ms()
    await deploy(Orders)
    async with asyncio.timeout(5):
        await until(lambda: stock.calls == ["reserve chair", "ship chair"])


async def test_child_that_runs_while_its_parent_is_being_unloaded_wakes_it(deploy, monkeypatch):
    orders = await deploy(Orders)
    journal = orders.sagas._runtime.engine().journal
    set_due_time = journal.set_due_time
    claimed = []

    async def mark_late(run, entries, due_ms):
        if not claimed:
            [child] = await orders.sagas.list(service="stock")
            claimed.extend(await journal.claim_runs([await orders.find(child.id)]))
        else:
            monkeypatch.undo()
            stock = await deploy(Stock)
            await until(lambda: stock.sagas.list(state=SagaState.COMPLETED))
            await asyncio.sleep(0.01)
        return await set_due_time(run, entries, due_ms)

    handle = await orders.order.start("chair")
    monkeypatch.setattr(journal, "set_due_time", mark_late)
    await until(lambda: claimed)  # a saga that a caller waits for stays loaded
    async with asyncio.timeout(child_waits.MIN_RECHECK_SECONDS / 2):
        await handle.result()


async def test_child_starts_once_across_a_takeover(deploy):
    first = await deploy(Orders)
    await first.order.start("chair")
    await until(lambda: first.sagas.list(service="stock"))
    await first.kill()
    second = await deploy(Orders)
    await second.until_unloaded()
    stock = await deploy(Stock)
    await second.order("chair")
    assert stock.calls == ["reserve chair", "ship chair"]


async def test_cancelled_parent_cancels_the_running_child(deploy):
    orders, stock = await deploy(Orders), await deploy(Stock)
    handle = await orders.order.start("slow")
    await orders.until_unloaded()
    await handle.cancel("withdrawn")
    with pytest.raises(SagaCompensated, match="withdrawn"):
        await handle.result()
    assert stock.calls == ["reserve slow", "undo reserve"]


async def test_cancelled_child_wakes_its_parent_although_the_response_is_lost(deploy, monkeypatch):
    orders = await deploy(Orders)
    handle = await orders.order.start("chair")
    await orders.until_unloaded()
    [child] = await orders.sagas.list(service="stock")
    journal = orders.sagas._runtime.engine().journal

    async def lose_response(*args, **options):
        monkeypatch.undo()
        await journal.append(*args, **options)
        raise LogUnavailable("the response was lost")

    monkeypatch.setattr(journal, "append", lose_response)
    with pytest.raises(LogUnavailable):
        await orders.sagas.handle(f"{child.id}@stock").cancel("discontinued")
    with pytest.raises(SagaCompensated, match="discontinued"):
        await asyncio.wait_for(handle.result(), 10)


async def test_slow_poll_for_a_stuck_child_does_not_delay_other_calls(deploy, monkeypatch):
    orders, _ = await deploy(Orders), await deploy(Stock)
    journal = orders.sagas._runtime.engine().journal
    poll = journal.runs_with_entry

    async def poll_slowly(runs):
        await asyncio.sleep(1)
        return await poll(runs)

    monkeypatch.setattr(journal, "runs_with_entry", poll_slowly)
    await orders.order.start("slow")
    await asyncio.sleep(2)
    async with asyncio.timeout(6):
        await orders.order.with_id("other")("chair")


async def test_deadline_cancels_a_queued_child_without_its_service(deploy):
    orders = await deploy(Orders, deadline=5)
    with pytest.raises(SagaCompensated, match="longer than 5 s"):
        await orders.order("chair")
    assert len(await orders.sagas.list(service="stock", state=SagaState.COMPENSATED)) == 1


@pytest.mark.parametrize("action", ["cancel", "terminate"])
async def test_operator_who_ends_a_queued_child_wakes_its_parent(deploy, action):
    orders = await deploy(Orders)
    handle = await orders.order.enqueue("chair")
    await orders.until_unloaded()
    [child] = await orders.sagas.list(service="stock")
    log = orders.coordinator._require_engine().log
    await apply_intervention(log, child.id, Intervention(action, "ada", "stuck"))
    with pytest.raises(TransactionError, match="stuck"):
        await asyncio.wait_for(handle.result(), 10)
    assert await handle.status() is SagaState.COMPENSATED  # the child has left no work


async def test_operator_supplies_the_result_of_a_call_whose_child_still_runs(deploy):
    orders = await deploy(Orders)
    handle = await orders.order.enqueue("chair")
    await orders.until_unloaded()
    mark = Intervention("succeed", "ada", "by hand", result={"number": 9})
    await apply_intervention(orders.coordinator._require_engine().log, "order", mark)
    await until(lambda: orders.sagas.list(function="ship"))
    stock = await deploy(Stock)
    assert await handle.result() == "Reservation(number=9, shelf='unknown')"
    await until(lambda: "reserve chair" in stock.calls)


async def test_invalid_result_parks_the_parent_until_a_deploy(deploy):
    orders, stock = await deploy(Orders, result_type=Tenant), await deploy(Stock)
    with pytest.raises(TransactionError, match=r"parked.*does not fit the annotation.*`name`"):
        await orders.order("chair")
    await orders.coordinator.close()
    corrected = await deploy(Orders)
    await corrected.order("chair")
    assert stock.calls == ["reserve chair", "ship chair"]


async def test_unknown_argument_is_ignored_only_if_it_is_optional(deploy, caplog):
    orders, _ = await deploy(Orders), await deploy(Stock)
    for _ in range(2):
        assert await orders.reserve("chair", gift=True) == Reservation(1)
    [warning] = list_warnings(caplog)
    assert "reserve has no parameter 'gift'" in warning

    @orders.sagas.remote("stock")
    async def pack(sku: str, gift: bool) -> None: ...

    with pytest.raises(TransactionError, match=r"parked.*no parameter 'gift'"):
        await pack("chair", True)


async def test_enqueue_follows_its_transaction_and_its_id(deploy):
    orders, stock = await deploy(Orders), await deploy(Stock)
    with pytest.raises(ZeroDivisionError):
        async with orders.coordinator.transaction():
            await orders.reserve.enqueue("table")
            raise ZeroDivisionError
    async with orders.coordinator.transaction():
        first = await orders.reserve.with_id("hold").enqueue("chair", 2)
    repeat = await orders.reserve.with_id("hold").enqueue("chair", quantity=2)
    assert await first.result() == await repeat.result() == Reservation(2)
    assert stock.calls == ["reserve chair"]


async def test_synchronous_saga_calls_a_remote_saga_of_its_own_name(deploy):
    orders, stock = await deploy(Orders), await deploy(Stock)

    @orders.sagas.remote("stock", name="pack")
    def pack_in_stock(sku: str) -> None: ...

    @orders.sagas.saga
    def pack(sku: str) -> None:
        pack_in_stock(sku)

    await asyncio.to_thread(pack, "chair")
    assert stock.calls == ["ship chair"]


async def test_trace_continues_in_both_services_after_the_parent_was_unloaded(deploy, request):
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing.install(provider)
    request.addfinalizer(tracing.uninstall)
    orders = await deploy(Orders)
    handle = await orders.order.enqueue("chair")
    await orders.until_unloaded()
    await deploy(Stock)
    await handle.result()
    spans = exporter.get_finished_spans()
    sagas = [span.attributes["syncpoint.saga"] for span in spans if span.name == "syncpoint.saga"]
    assert sagas == ["order", "reserve", "pack", "ship", "order"]
    assert len({span.context.trace_id for span in spans}) == 1


def test_trace_headers_of_a_saga_omit_the_baggage(request):
    tracing.install(TracerProvider())
    request.addfinalizer(tracing.uninstall)
    token = context.attach(baggage.set_baggage("email", "ada@example.com"))
    headers = tracing.get_saga_headers("order")
    context.detach(token)
    assert list(headers) == ["traceparent"]


async def test_steps_that_await_another_service_share_one_poll(deploy, monkeypatch):
    orders = await deploy(Orders)
    sagas = orders.sagas

    @sagas.step(pivot=True)
    async def call() -> None:
        key = sagas.idempotency_key()
        child = await sagas.enqueue("pack", {"sku": "chair"}, id=key, service="stock")
        await child.result()

    @sagas.saga
    async def by_hand() -> None:
        await call()

    handles = [await by_hand.start() for _ in range(5)]
    await asyncio.sleep(2)
    reads = []
    journal = sagas._runtime.engine().journal
    find = journal.find_saga
    monkeypatch.setattr(journal, "find_saga", lambda saga: reads.append(saga) or find(saga))
    await asyncio.sleep(10)
    assert not reads
    await deploy(Stock)
    async with asyncio.timeout(5):
        await asyncio.gather(*(handle.result() for handle in handles))


async def test_log_outage_does_not_use_up_the_timeout_of_a_waiting_step(deploy, monkeypatch):
    sagas = (await deploy(Orders)).sagas

    @sagas.step(harmless=True, timeout=5, attempts=1)
    async def call() -> None:
        child = await sagas.enqueue("pack", {"sku": "chair"}, id="child", service="stock")
        await child.result()

    @sagas.saga
    async def by_hand() -> None:
        await call()

    async def fail(*args):
        raise LogUnavailable("the log is down")

    handle = await by_hand.start()
    await asyncio.sleep(2)
    with monkeypatch.context() as outage:
        for read in ("find_saga", "runs_with_entry"):
            outage.setattr(sagas._runtime.engine().journal, read, fail)
        await asyncio.sleep(5)
    await deploy(Stock)
    await handle.result()
    assert await handle.status() is SagaState.COMPLETED


async def stub(sku: str) -> None: ...


class Client:
    async def stub(self, sku: str) -> None: ...


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda remote: remote(stub), "needs the name of the service"),
        (lambda remote: remote(" ")(stub), "give the service a name"),
        (lambda remote: remote("stock", errors=OutOfStock)(stub), "give a tuple"),
        (lambda remote: remote("stock", errors=(Exception,))(stub), "after Exception"),
        (lambda remote: remote("stock", pivot="no")(stub), "give True or False"),
        (lambda remote: remote("stock", pivot=True)(stub).compensation(stub), "is the pivot"),
        (lambda remote: remote("stock")(Client.stub), "as in name='stub'"),
        (lambda remote: [*map(remote("stock", name="stub"), (stub, Client.stub))], "keep one"),
    ],
)
def test_invalid_declaration_is_rejected(declare, message):
    with pytest.raises(ConfigurationError, match=message):
        declare(Service("memory:", "orders").sagas.remote)
