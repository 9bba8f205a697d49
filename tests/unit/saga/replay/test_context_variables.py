"""Context variables are recorded with a saga and restored in all of its code."""

from __future__ import annotations

import asyncio
import decimal
import logging
from contextlib import suppress
from contextvars import Context, ContextVar

import msgspec
import pytest
from asgiref.local import Local
from opentelemetry import baggage
from opentelemetry import context as otel_context
from pydantic import BaseModel, SecretStr

from syncpoint import Coordinator, SagaCompensated, Sagas, Unknown
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.participants.orm.sqlalchemy import savepoints
from syncpoint.saga.core.model import ContextValue, StepId, StepPolicy, StepStarted
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.saga.journal.store import find_run
from syncpoint.saga.replay.context_variables import ContextVariables, SagaContext
from syncpoint.saga.serialization.values import MAX_VALUE_BYTES
from syncpoint.testing import FAST_SETTINGS, Memory, check_replay
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

tenant = ContextVar("tenant", default="public")


class Billing:
    """A service whose code appends the tenant that it sees to `seen`."""

    def __init__(self, log="memory:", *, declare=True, compare=True, block_refund=False):
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[Memory("stock")], settings=FAST_SETTINGS
        )
        self.sagas = sagas = Sagas(self.coordinator, attempts=1)
        self.seen = seen = []
        if declare:
            sagas.context_variable(tenant, str, compare=compare)

        @sagas.step
        async def charge() -> None:
            seen.append(("charge", tenant.get()))
            tenant.set("leaked from a step")

        @charge.compensation
        async def refund(result: Unknown | None) -> None:
            seen.append(("refund", tenant.get()))
            if block_refund:
                raise ConnectionError

        @sagas.step(harmless=True)
        def threaded() -> str:
            return tenant.get()

        @sagas.step(harmless=True, transactional=True)
        async def transactional() -> str:
            return tenant.get()

        @sagas.step(harmless=True, transactional=True)
        def threaded_transactional() -> str:
            return tenant.get()

        @sagas.step(harmless=True)
        async def start_child() -> list[str]:
            return await child.with_id(sagas.idempotency_key())()

        @sagas.saga
        async def child() -> list[str]:
            return [tenant.get(), await threaded()]

        @sagas.saga
        async def everywhere() -> list[str]:
            await charge()
            await sagas.event("go")
            steps = [await threaded(), await transactional(), await threaded_transactional()]
            return [tenant.get(), *steps, *await start_child()]

        @sagas.saga
        def ordinary(name: str) -> list[str]:
            before = [tenant.get(), threaded()]
            tenant.set(name)
            return [*before, threaded()]

        @sagas.saga(errors=(ValueError,))
        async def failing(name: str = "") -> None:
            token = tenant.set(name or tenant.get())
            await charge()
            tenant.reset(token)
            raise ValueError("declined")

        @sagas.saga
        async def parallel(names: list[str]) -> list[str]:
            async def branch(name):
                tenant.set(name)
                return await threaded()

            return await asyncio.gather(*map(branch, names))

        self.child, self.everywhere, self.ordinary = child, everywhere, ordinary
        self.failing, self.parallel = failing, parallel


@pytest.fixture(autouse=True)
def reset_tenant():
    token = tenant.set("public")
    yield
    tenant.reset(token)


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path}/log.db"


def logged_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def start_and_stop(service, saga, calls, *args):
    async with service.coordinator:
        await saga.with_id("order").start(*args)
        await until(lambda: len(service.seen) >= calls)


async def finish(service):
    async with service.coordinator, asyncio.timeout(30):
        return await service.sagas.handle("order").result()


async def test_declared_variable_reaches_all_code_after_takeover(log, caplog):
    first, second = Billing(log), Billing(log)
    tenant.set("acme")
    await start_and_stop(first, first.everywhere, 1)
    tenant.set("tenant of the successor")
    async with second.coordinator:
        await second.sagas.send("order", "go")
        assert await second.sagas.handle("order").result() == ["acme"] * 6
    assert first.seen == [("charge", "acme")]
    assert logged_warnings(caplog) == []


def test_declared_variable_reaches_sync_saga_from_blocking_caller():
    service = Billing()
    tenant.set("acme")
    with service.coordinator.blocking:
        assert service.ordinary("globex") == ["acme", "acme", "globex"]


async def test_declared_variable_is_recorded_inside_a_transaction():
    service = Billing()

    @service.coordinator.transactional
    async def start():
        tenant.set("acme")
        await service.child.with_id("order").start()

    async with service.coordinator:
        await start()
        assert await service.sagas.handle("order").result() == ["acme", "acme"]


async def test_parallel_branches_keep_their_own_values():
    service = Billing()
    async with service.coordinator:
        assert await service.parallel(["a", "b", "public"]) == ["a", "b", "public"]


@pytest.mark.parametrize(("argument", "expected"), [("", "acme"), ("globex", "globex")])
async def test_compensation_after_takeover_sees_value_of_its_step(log, argument, expected):
    first, second = Billing(log, block_refund=True), Billing(log)
    tenant.set("acme")
    await start_and_stop(first, first.failing, 2, argument)
    with pytest.raises(SagaCompensated):
        await finish(second)
    assert first.seen[:2] == [("charge", expected), ("refund", expected)]
    assert second.seen == [("refund", expected)]


@pytest.mark.parametrize(("caller", "argument"), [("acme", ""), (None, "acme")])
async def test_worker_without_declaration_leaves_saga_alone(log, caplog, caller, argument):
    first, old, last = Billing(log, block_refund=True), Billing(log, declare=False), Billing(log)
    context = Context()
    if caller:
        context.run(tenant.set, caller)
    await asyncio.create_task(start_and_stop(first, first.failing, 2, argument), context=context)
    async with old.coordinator:
        await until(lambda: "'tenant', which this process does not declare" in caplog.text)
    with pytest.raises(SagaCompensated):
        await finish(last)
    assert (old.seen, last.seen) == ([], [("refund", "acme")])


FIXES = r"'tenant'.*sagas\.context_variable\(.*sagas\.ignore_context_variable\('tenant'\)"


async def start_in_transaction(service):
    async with service.coordinator.transaction():
        await service.child.start()


@pytest.mark.parametrize(
    "start",
    [
        lambda service: service.child(),
        lambda service: service.child.start(),
        lambda service: service.child.enqueue(),
        lambda service: service.sagas.enqueue("refund", service="payments"),
        start_in_transaction,
    ],
    ids=["call", "start", "enqueue", "by name", "in a transaction"],
)
async def test_undeclared_variable_of_caller_rejects_the_start(start):
    service = Billing(declare=False)
    tenant.set("acme")
    async with service.coordinator:
        with pytest.raises(ConfigurationError, match=FIXES) as raised:
            await start(service)
        assert await service.sagas.list() == []
    assert "acme" not in str(raised.value)


async def test_undeclared_variable_of_function_parks_until_it_is_declared(log):
    first, second = Billing(log, declare=False), Billing(log)
    async with first.coordinator:
        with pytest.raises(TransactionError, match=f"parked.*{FIXES}"):
            await first.parallel.with_id("order")(["public", "acme"])
    async with second.coordinator:
        assert await second.sagas.handle("order").result() == ["public", "acme"]


def test_undeclared_variable_of_function_parks_although_the_function_catches_errors():
    service = Billing(declare=False)

    @service.sagas.saga
    def careful() -> None:
        tenant.set("acme")
        with suppress(Exception):
            service.ordinary("globex")

    with service.coordinator.blocking, pytest.raises(TransactionError, match=f"parked.*{FIXES}"):
        careful()


def define_waiting(service):
    @service.sagas.step(harmless=True)
    async def note() -> None:
        service.seen.append("note")

    @service.sagas.saga
    async def waiting() -> str:
        tenant.set("acme")
        await note()
        return await service.sagas.event("go", str)

    return waiting


async def test_undeclared_variable_of_function_does_not_change_a_replay(log):
    first, second = Billing(log, declare=False), Billing(log, declare=False)
    first.sagas.ignore_context_variable(tenant)
    define_waiting(second)
    await start_and_stop(first, define_waiting(first), 1)
    async with second.coordinator:
        await second.sagas.send("order", "go", "done")
        assert await second.sagas.handle("order").result() == "done"


def test_step_that_an_earlier_release_began_with_an_undeclared_variable_warns(caplog):
    recorded = msgspec.msgpack.encode([{}, ["tenant"]])
    started = StepStarted("charge:0", "charge", b"", StepPolicy(), context=recorded)
    SagaContext(ContextVariables(), "bill", {}).enter_step(started)
    (warning,) = logged_warnings(caplog)
    assert "'tenant'" in warning and "runs here without it" in warning


async def test_saga_started_before_declaration_continues_with_warning(log, caplog):
    first, second = Billing(log, declare=False), Billing(log)
    await start_and_stop(first, first.everywhere, 1)
    async with second.coordinator:
        await second.sagas.send("order", "go")
        assert await second.everywhere.with_id("order")() == ["public"] * 6
    assert "did not declare the context variable 'tenant'" in caplog.text


async def test_framework_and_ignored_variables_are_not_reported(caplog):
    service = Billing(declare=False)
    service.sagas.ignore_context_variable(tenant)
    service.sagas.ignore_context_variable("session")
    tenant.set("acme")
    ContextVar("session").set(object())
    ContextVar("structlog_request_id").set(7)
    savepoints._surrounding.set((object(),))  # as in `begin_nested()`
    Local().user = "ada"
    otel_context.attach(baggage.set_baggage("user", "ada"))
    with decimal.localcontext():
        async with service.coordinator:
            assert await service.parallel(["globex"]) == ["public"]
    assert logged_warnings(caplog) == []


@pytest.mark.parametrize("forget", [False, True])
async def test_saga_id_is_rejected_for_another_value(forget):
    service = Billing()
    tenant.set("acme")
    async with service.coordinator:
        await service.child.with_id("order")()
        journal = service.sagas._runtime.engine().journal
        if forget:
            assert await journal.forget_sagas(10, ended_before_ms=2**50, keep=build_tombstone) == 1
            assert b"acme" not in (await find_run(journal, "order")).start.body
        await service.child.with_id("order").start()
        tenant.set("globex")
        with pytest.raises(TransactionError, match="another value of the context variable 'tenant"):
            await service.child.with_id("order").start()


async def test_saga_id_is_shared_when_variable_is_not_compared():
    service = Billing(compare=False)
    async with service.coordinator:
        for name in ("acme", "globex"):
            tenant.set(name)
            assert await service.child.with_id("order")() == ["acme", "acme"]


async def test_value_of_wrong_type_is_rejected_before_start():
    service = Billing()
    tenant.set(42)
    async with service.coordinator:
        with pytest.raises(TransactionError, match="context variable 'tenant'"):
            await service.failing()
    assert service.seen == []


@pytest.mark.parametrize(
    ("variable", "kind", "message"),
    [
        ("tenant", str, "ContextVar object"),
        (ContextVar("tenant"), str, "two context variables"),
        (ContextVar("lock"), asyncio.Lock, "context variable 'lock'"),
    ],
)
def test_invalid_declaration_is_rejected(variable, kind, message):
    with pytest.raises(ConfigurationError, match=message):
        Billing().sagas.context_variable(variable, kind)


@pytest.mark.parametrize(("caller", "argument"), [("acme", ""), (None, "acme")])
async def test_replay_check_reports_missing_declaration(log, caller, argument):
    first, context = Billing(log, block_refund=True), Context()
    if caller:
        context.run(tenant.set, caller)
    await asyncio.create_task(start_and_stop(first, first.failing, 2, argument), context=context)
    assert (await check_replay(Billing(log).coordinator)).problems == []
    (problem,) = (await check_replay(Billing(log, declare=False).coordinator)).problems
    assert problem.kind == "unclaimed" and "'tenant'" in problem.reason


async def test_secret_value_is_restored_and_compared():
    service = Billing()
    token = service.sagas.context_variable(ContextVar("token"), SecretStr)

    @service.sagas.saga
    async def measure() -> int:
        return len(token.get().get_secret_value())

    async with service.coordinator:
        token.set(SecretStr("hunter2"))
        assert await measure.with_id("order")() == await measure.with_id("order")() == 7
        token.set(SecretStr("another"))
        with pytest.raises(TransactionError, match="context variable 'token'"):
            await measure.with_id("order")()


def define_rounding(service):
    """Define a saga whose code appends the `decimal` settings that it sees to `service.seen`."""
    sagas = service.sagas

    def observe(place):
        context = decimal.getcontext()
        service.seen.append((place, context.rounding, context.prec, context.traps[decimal.Inexact]))

    @sagas.step
    async def tax(place: str) -> None:
        observe(place)
        decimal.getcontext().prec = 3

    @tax.compensation
    def untax(result: Unknown | None, place: str) -> None:
        observe(f"undo {place}")

    @sagas.step(harmless=True)
    def round_in_thread() -> None:
        observe("thread")

    @sagas.saga
    def invoice_sync() -> None:
        observe("sync child")
        round_in_thread()

    @sagas.step(harmless=True)
    def start_invoice() -> None:
        invoice_sync.with_id("child")()

    @sagas.saga(errors=(ValueError,))
    async def invoice() -> None:
        with decimal.localcontext(decimal.DefaultContext):
            await tax("local")
        await sagas.event("go")
        observe("function")
        await tax("step")
        await start_invoice()
        raise ValueError

    return invoice


async def test_decimal_context_of_caller_reaches_all_code_after_takeover(log, caplog):
    first, second = Billing(log), Billing(log)
    define_rounding(second)
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP, prec=9, traps=[decimal.Inexact]):
        await start_and_stop(first, define_rounding(first), 1)
    async with second.coordinator:
        await second.sagas.send("order", "go")
        with pytest.raises(SagaCompensated, match="ValueError"):
            await second.sagas.handle("order").result()
    seen = {place: tuple(settings) for place, *settings in first.seen + second.seen}
    inherited = ["function", "step", "sync child", "thread", "undo step"]
    assert seen == {
        **dict.fromkeys(inherited, (decimal.ROUND_HALF_UP, 9, True)),
        **dict.fromkeys(["local", "undo local"], (decimal.ROUND_HALF_EVEN, 28, False)),
    }
    assert logged_warnings(caplog) == []


async def test_default_decimal_context_is_not_recorded():
    variables = Billing(declare=False).sagas._registry.context_variables
    with decimal.localcontext() as context:
        context.flags[decimal.Inexact] = True
        assert variables.record("invoice") == {}


class Account(BaseModel):
    name: str


@pytest.mark.parametrize("prefix", [b" ", b"v2:"])
async def test_unchanged_value_with_either_prefix_does_not_count_for_a_step(prefix):
    account = ContextVar("account")
    sagas = Billing(declare=False).sagas
    sagas.context_variable(account, Account)
    recorded = {"account": ContextValue(prefix + b'{"name":"acme"}', None)}
    saga_context = SagaContext(sagas._registry.context_variables, "invoice", recorded)
    context = saga_context.create()
    assert context[account] == Account(name="acme")
    assert saga_context.capture(StepId("charge"), bytes(MAX_VALUE_BYTES), context) == b""
