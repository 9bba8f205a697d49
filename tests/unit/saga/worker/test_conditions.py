"""Conditions of the worker and configuration errors never compensate a saga."""

from __future__ import annotations

import ast
import asyncio
import builtins
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

import syncpoint
from syncpoint import (
    ConfigurationError,
    Coordinator,
    IdempotencyKeyConflict,
    LogUnavailable,
    PayloadCodecError,
    SagaCompensated,
    Sagas,
    SagaState,
    TransactionError,
    Unknown,
)
from syncpoint.saga.core import interventions
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.serialization.exceptions import ERROR_KINDS, ErrorKind, classify_error
from syncpoint.testing import FAST_SETTINGS, RetryLimitExceeded, retry_limit
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

INTERNAL = {
    *("InvalidReason", "InvalidResult", "ResolveRejected", "UnreadableSaga", "HTTPProblem"),
    *("_AccessRevoked", "LRAOwnershipLost", "LRARequestError", "PermanentFailure", "QueryFailed"),
    *("OperationAlreadyFinished", "AlreadyApplied", "_ForceRollback", "RetryAbandoned"),
    *("_RollbackRequested", "ClientFailed", "BatchFailed", "RecordFailed", "CommitInDoubt"),
    *("_RequestUnanswered", "PositionChanged", "_UnsupportedType", "_OmittedFields"),
    *("HorizonPassed", "RevisionUnavailable", "EtcdError", "_GuardFailed", "TransactionConflict"),
    *("ReadFailed", "_AddressError", "UnsupportedClass", "CodecError", "UnknownToThisCode"),
    *("CallRejected", "InvalidMessage", "BrokerConnectionLost", "UnsupportedApiVersion"),
    *("_RowRejected", "ExchangeTimeout", "_ConnectStopped", "BeginUnconfirmed", "_Mismatch"),
    *("_Intercepted", "BranchRejected", "TimerMismatch", "MaskedTraceback"),
    *("StoreLockTimeout", "UnknownClass", "InvalidSignature", "_Retry"),
    *("NoSuchSchedule", "SagaIdTaken", "TriggeredMeanwhile", "_Changed"),
    *("Crashed", "ResponseLost", "RetryLimitExceeded", "_EndOfTest"),
    *("ProposalUnstorable", "UnloadedAttribute", "TokenUnavailable", "DeadLetterGone"),
    *("UnrecordedCause", "DeadLetterSuperseded", "_RowHeld"),
}
"""Exceptions that Syncpoint translates or handles itself, or raises only in its tools."""


def find_exception_classes() -> set[str]:
    """Read the source, which also covers the modules whose optional dependency is missing."""
    root = Path(syncpoint.__file__).parent
    bases: dict[str, set[str]] = {}
    for package in ("coordinator", "participants", "saga", "_operations"):
        for path in (root / package).resolve().rglob("*.py"):
            for line in path.read_text().splitlines():
                if line.lstrip().startswith("class ") and line.endswith("):"):
                    node = ast.parse(f"{line.strip()} ...").body[0]
                    names = {ast.unparse(base).rpartition(".")[2] for base in node.bases}
                    bases.setdefault(node.name, set()).update(names)

    def is_exception(name: str) -> bool:
        if name in bases:
            return any(map(is_exception, bases[name] - {name}))
        builtin = getattr(builtins, name, None)
        is_builtin = isinstance(builtin, type) and issubclass(builtin, BaseException)
        return is_builtin or name.endswith(("Error", "Exception"))

    return set(filter(is_exception, bases))


def test_every_exception_class_is_classified() -> None:
    classified = [name for names in (*ERROR_KINDS.values(), INTERNAL) for name in names]
    assert len(classified) == len(set(classified))
    assert set(classified) == find_exception_classes(), (
        "add a new exception to ERROR_KINDS, or to INTERNAL if no step or saga function can see it"
    )


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (type("ConfigurationError", (Exception,), {})(), ErrorKind.RESULT),
        (IdempotencyKeyConflict("used"), ErrorKind.RESULT),
        (caused(RuntimeError(), LogUnavailable()), ErrorKind.CONDITION),
        (caused(RuntimeError(), ConfigurationError()), ErrorKind.RESULT),
        (caused(SagaCompensated("child", ""), LogUnavailable()), ErrorKind.RESULT),
        (caused(circular := RuntimeError(), circular), ErrorKind.RESULT),
        (ExceptionGroup("", [LogUnavailable(), PayloadCodecError()]), ErrorKind.CONDITION),
        (ExceptionGroup("", [LogUnavailable(), ConfigurationError()]), ErrorKind.CONFIGURATION),
        (ExceptionGroup("", [LogUnavailable(), KeyError()]), ErrorKind.RESULT),
    ],
)
def test_classification_follows_causes_and_groups(error: Exception, kind: ErrorKind) -> None:
    assert classify_error(error) is kind


async def use_closed_coordinator() -> None:
    async with Coordinator("memory:", cluster="other").transaction():
        pass


async def read_newer_journal() -> None:
    codec.decode_entry(b"\xfe", run="run", number=0)


async def miss_key() -> None:
    raise PayloadCodecError("no key")


@pytest.mark.parametrize("condition", [use_closed_coordinator, read_newer_journal, miss_key])
async def test_condition_uses_no_attempt_and_is_not_a_declared_error(condition) -> None:
    shop, conditions = Shop(), [condition] * 2

    @shop.sagas.step(harmless=True, attempts=1, errors=(ValueError,))
    async def work() -> None:
        if conditions:
            await conditions.pop()()

    @shop.sagas.saga
    async def job() -> None:
        await work()

    async with shop.coordinator:
        await job()
    assert not conditions


class Parcel(msgspec.Struct):
    name: str


class InsuredParcel(msgspec.Struct):
    name: str
    value: int = 0


class Release:
    """One release of a service whose parent and child sagas belong to two `Sagas` objects."""

    def __init__(self, log: str, *, is_broken: bool = False, parcel: object = Parcel("box")):
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.shipments = shipments = Sagas(self.coordinator, service="shop")
        self.orders = orders = Sagas(self.coordinator, service="shop")
        self.calls: list[str] = []

        async def pack():
            self.calls.append("pack")
            return parcel

        pack.__annotations__["return"] = type(parcel)
        pack = shipments.step(harmless=True)(pack)

        @shipments.saga
        async def shipping() -> None:
            if is_broken:
                await shipments.event("weighed")
            await pack()
            await shipments.event("collected")

        @orders.step
        async def ship() -> None:
            self.calls.append("ship")
            try:
                await shipping.with_id("child")()
            except TransactionError as error:  # the step must not even see the condition
                raise RuntimeError(str(error)) from None

        @ship.compensation
        async def recall(_: Unknown | None) -> None:
            self.calls.append("recall")

        @orders.saga
        async def order() -> None:
            await ship()

        self.order = order.with_id("parent")

    async def start(self) -> None:
        await self.order.start()
        await until(lambda: "pack" in self.calls)
        await asyncio.sleep(1)

    async def finish(self) -> None:
        await self.shipments.send("child", "collected")
        await self.orders.handle("parent").result()
        assert "recall" not in self.calls


async def test_clean_shutdown_of_two_sagas_objects_leaves_parent_running() -> None:
    release = Release("memory:two-objects")
    async with release.coordinator:
        await release.start()
    assert (
        release.shipments._runtime.current_engine is None
        and release.orders._runtime.current_engine is None
    )
    async with release.coordinator:
        await release.finish()


@pytest.mark.parametrize(
    ("name", "good", "other"),
    [
        ("parked", {}, {"is_broken": True}),
        ("older", {"parcel": InsuredParcel("box", 5)}, {}),
    ],
)
async def test_parent_waits_for_child_that_cannot_continue_here(name, good, other) -> None:
    first, second, third = (Release(f"memory:{name}-child", **kw) for kw in (good, other, good))
    async with first.coordinator:
        await first.start()
    async with second.coordinator:
        with pytest.raises(TransactionError, match="cannot continue in this process"):
            await second.shipments.handle("child").result()
        await until(lambda: second.calls)
        await asyncio.sleep(5)
        assert await second.orders.handle("parent").status() is SagaState.RUNNING
    assert second.calls == ["ship"]
    async with third.coordinator:
        await third.finish()


async def test_configuration_error_in_step_parks_until_resumed() -> None:
    shops = Shop("memory:misconfigured"), Shop("memory:misconfigured")
    for shop in shops:
        shop.failing["reserve"] = ConfigurationError("no such queue")
    async with shops[0].coordinator, shops[1].coordinator:
        with pytest.raises(TransactionError, match="parked, reserve raised ConfigurationError: no"):
            await shops[0].place_order.with_id("order")(Order("ada"))
        await asyncio.sleep(5)
        assert [shop.did for shop in shops] == [["reserve"], ["reserve"]], "each tries it once"
        for shop in shops:
            shop.failing.clear()
        engine = shops[0].sagas._runtime.engine()
        await intervene(
            engine.journal,
            "order",
            lambda state: interventions.resume(state, "ada", "fixed"),
            engine.clock.now_ms,
        )
        assert await shops[0].sagas.handle("order").result() == "receipt for 1.5 kg"


async def test_configuration_error_in_function_parks_until_fixed_deploy() -> None:
    def deploy(version: int):
        shop = Shop("memory:fixed-deploy")

        @shop.sagas.saga
        async def job() -> int:
            return await shop.sagas.version("gift", version)

        return shop.coordinator, job.with_id("job")

    coordinator, job = deploy(0)
    async with coordinator:
        with pytest.raises(TransactionError, match="parked, the saga function raised Conf"):
            await job()
    coordinator, job = deploy(1)
    async with coordinator:
        assert await job() == 1


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize("place", ["step", "function"])
async def test_configuration_error_fails_test_under_retry_limit(place, is_child) -> None:
    coordinator = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas, error = Sagas(coordinator), ConfigurationError("no such queue")

    @sagas.step(harmless=True, attempts=2)
    async def send() -> None:
        raise error

    @sagas.saga
    async def job() -> None:
        if place == "function":
            raise error
        await send()

    @sagas.step(harmless=True)
    async def delegate() -> None:
        await job.with_id(sagas.idempotency_key())()

    @sagas.saga
    async def parent() -> None:
        await delegate()

    with retry_limit(coordinator):
        async with coordinator, asyncio.timeout(600):
            with pytest.raises(RetryLimitExceeded, match=r"operator.*no such queue") as raised:
                await (parent() if is_child else job())
    assert raised.value.__cause__ is error


class Declined(Exception):
    pass


def deploy_trial(log: str, action: Callable[[Sagas], Awaitable[object]], error=None):
    """Return a saga that runs `action` in a step, raises `error` if given, and then sleeps."""
    coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator, service="shop")

    @sagas.step(harmless=True, attempts=1)
    async def work() -> None:
        await action(sagas)

    @sagas.saga
    async def child(plan: int) -> None:
        await asyncio.sleep(10)

    @sagas.saga(errors=(Declined,))
    async def trial() -> None:
        await work()
        if error is not None:
            raise error
        await asyncio.sleep(10)

    return coordinator, trial.with_id("trial")


async def do_nothing(sagas: Sagas) -> None: ...


async def test_failure_during_a_shutdown_uses_no_attempt() -> None:
    started = asyncio.Event()

    async def lose_client(sagas: Sagas) -> None:
        started.set()
        await asyncio.sleep(FAST_SETTINGS.drain_timeout / 2)
        raise RuntimeError("the client has been closed")

    coordinator, trial = deploy_trial("memory:closed-client", lose_client)
    async with coordinator:
        await trial.start()
        await started.wait()
    coordinator, trial = deploy_trial("memory:closed-client", do_nothing)
    async with coordinator:
        await trial()


async def test_exiting_interpreter_uses_no_attempt() -> None:
    errors = [RuntimeError("cannot schedule new futures after interpreter shutdown")]

    async def use_thread(sagas: Sagas) -> None:
        if errors:
            raise errors.pop()

    coordinator, trial = deploy_trial("memory:exiting", use_thread)
    async with coordinator:
        await trial()


def call_child(plan: int) -> Callable[[Sagas], Awaitable[object]]:
    return lambda sagas: sagas._registry.functions["child"].with_id(sagas.idempotency_key())(plan)


@pytest.mark.parametrize(
    ("name", "good", "bad", "reason"),
    [
        ("arguments", (call_child(1),), (call_child(2),), "earlier attempt of this step"),
        ("typo", (do_nothing,), (do_nothing, NameError()), "the saga function raised NameError"),
        ("declared", (do_nothing,), (do_nothing, Declined()), "waits for a timer.*Declined"),
    ],
)
async def test_incompatible_deploy_parks_until_it_is_reverted(name, good, bad, reason) -> None:
    coordinator, trial = deploy_trial(f"memory:reverted-{name}", *good)
    async with coordinator:
        await trial.start()
        await asyncio.sleep(1)
    coordinator, trial = deploy_trial(f"memory:reverted-{name}", *bad)
    async with coordinator:
        with pytest.raises(TransactionError, match=f"is parked, .*{reason}"):
            await trial()
    coordinator, trial = deploy_trial(f"memory:reverted-{name}", *good)
    async with coordinator:
        await trial()
