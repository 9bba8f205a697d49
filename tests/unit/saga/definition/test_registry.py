"""Invalid steps and sagas are rejected at definition time, with the fix in the message."""

from __future__ import annotations

import asyncio
import datetime
import random
import re
import socket
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from syncpoint import Sagas
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.memory import Memory
from syncpoint.saga.core.events import FunctionReturned
from syncpoint.saga.core.model import StepMode
from syncpoint.saga.definition.step import Unknown
from syncpoint.saga.serialization.signature import get_definition
from tests.support.saga.manual_run import ManualRun, new_sagas
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@dataclass
class Order:
    id: str


@dataclass
class Reservation:
    id: str


class SoldOut(Exception):
    """The item is out of stock."""


@pytest.fixture
def sagas() -> Sagas:
    return new_sagas()


async def reserve(order: Order) -> Reservation:
    return Reservation(order.id)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"retriable": True, "errors": (SoldOut,)}, "retried until it succeeds: no errors="),
        ({"pivot": True, "retriable": True}, "steps that can only succeed come after the pivot"),
        ({"pivot": True, "harmless": True}, "leave out pivot or harmless"),
        ({"transactional": True, "barrier": Memory("db")}, "needs no barrier"),
        ({"barrier": "accounts"}, "barrier is 'accounts': give the participant"),
        ({"retriable": True, "attempts": 3}, "leave out attempts"),
        ({"pivot": True, "attempts": 3}, "leave out attempts"),
        ({"attempts": 0}, "attempts is 0: give 1 to 1000"),
        ({"attempts": True}, "attempts is True"),
        ({"timeout": -1}, "timeout is -1: give seconds above 0"),
        ({"backoff": float("inf")}, "backoff is inf"),
        ({"errors": (TimeoutError,)}, "not known whether the step happened"),
        ({"errors": SoldOut}, "errors is .*SoldOut.*: give a tuple"),
        ({"pivot": "no"}, "pivot is 'no': give True or False"),
        ({"harmless": 1}, "harmless is 1: give True or False"),
    ],
    ids=str,
)
def test_invalid_step_options_are_rejected(sagas: Sagas, options: dict[str, Any], why: str) -> None:
    with pytest.raises(ConfigurationError, match=rf"reserve\(\): .*{why}"):
        sagas.step(**options)(reserve)


def test_step_options_map_to_policy(sagas: Sagas) -> None:
    def get_policy(**options: Any) -> Any:
        return get_definition(sagas.step(**options)(reserve)).policy

    policy = get_policy(barrier=Memory("db"), attempts=3, compensation_attempts=9)
    assert (policy.mode, policy.resource) == (StepMode.BARRIER, "db")
    assert (policy.parks_after, policy.compensation_attempts, policy.compensatable) == (3, 9, False)
    assert get_policy(retriable=True).attempts == 0
    assert get_policy(pivot=True).attempts == 0
    assert get_policy(pivot=True, transactional=True, attempts=2).parks_after == 2
    compensating = get_policy(attempts=3, exhausted="compensate")
    assert (compensating.attempts, compensating.parks_after, policy.attempts) == (3, 0, 0)


async def no_annotation(order, count: int):  # type: ignore[no-untyped-def]
    ...


async def with_a_list(*orders: Order) -> None: ...


async def with_a_connection(order: Order, conn: asyncio.StreamWriter) -> None: ...


async def generating(order: Order) -> Any:
    yield order


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (no_annotation, r"no annotation for parameter 'order', its result: .*`-> None`"),
        (with_a_list, r"'orders' of with_a_list\(\) takes any number .* give it a list"),
        (with_a_connection, "'conn' of .* is a StreamWriter.*primary key.*open connections"),
        (generating, "generating is a generator function"),
        (Order, "Order is a class"),
        (classmethod(reserve), r"reserve\(\) is a classmethod.*make it a staticmethod"),
        (3, "3 cannot be called"),
    ],
)
@pytest.mark.parametrize("kind", ["step", "saga"])
def test_unrecordable_function_is_rejected(
    sagas: Sagas, kind: str, function: Any, why: str
) -> None:
    with pytest.raises(ConfigurationError, match=why):
        getattr(sagas, kind)(function)


async def nothing() -> None: ...


async def without_arguments(result: Reservation | Unknown) -> None: ...


async def without_unknown(result: Reservation, order: Order) -> None: ...


async def of_another(result: Order | Unknown, order: Order) -> None: ...


async def other_type(result: Reservation | Unknown, order: str) -> None: ...


async def other_name(result: Reservation | Unknown, the_order: Order) -> None: ...


WRITE = r"Write {}\(result: Reservation \| Unknown, order: "


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (nothing, "gets the step's result first"),
        (without_arguments, "then its arguments"),
        (without_unknown, "'result' gets Unknown if it is not known"),
        (of_another, r"'result' gets what reserve\(\) returns"),
        (other_type, "'order' has another type than the step's"),
        (other_name, "then its arguments"),
    ],
)
def test_compensation_with_wrong_signature_is_rejected(
    sagas: Sagas, function: Callable[..., Any], why: str
) -> None:
    step: Any = sagas.step(reserve)
    with pytest.raises(ConfigurationError, match=f"{why}.*{WRITE.format(function.__name__)}"):
        step.compensation(function)


def test_transactional_compensation_needs_no_unknown(sagas: Sagas) -> None:
    step = sagas.step(transactional=True)(reserve)
    assert step.compensation(without_unknown) is without_unknown
    assert get_definition(step).policy.compensatable
    with pytest.raises(ConfigurationError, match="has two compensations"):
        step.compensation(without_unknown)


def test_pivot_and_harmless_steps_reject_compensation(sagas: Sagas) -> None:
    for options in ({"pivot": True}, {"harmless": True}):
        step: Any = sagas.step(**options)(reserve)  # type: ignore[call-overload]
        with pytest.raises(ConfigurationError, match="it has no compensation"):
            step.compensation(without_unknown)


def test_step_without_compensation_is_rejected(sagas: Sagas) -> None:
    step = sagas.step(reserve)

    @sagas.saga
    async def place(order: Order) -> None:
        await step(order)

    with pytest.raises(ConfigurationError, match=r"reserve\(\) has no compensation.*harmless=True"):
        sagas._registry.check()
    assert "has no compensation" in str(ManualRun(sagas, place, Order("1")).outcome)


def test_forward_reference_is_resolved_lazily(sagas: Sagas) -> None:
    @sagas.step(harmless=True)
    async def early(later: Later) -> None: ...  # noqa: F821

    with pytest.raises(ConfigurationError, match=r"annotation of early\(\) cannot be read.*Later"):
        sagas._registry.check()

    @sagas.step(harmless=True)
    async def late(later: Elsewhere) -> None: ...  # noqa: F821

    globals()["Elsewhere"] = Order
    try:
        data, _ = get_definition(late).arguments_codec.encode((Order("1"),), {})
    finally:
        del globals()["Elsewhere"]
    assert get_definition(late).arguments_codec.decode(data) == ([Order("1")], {})


async def reads_the_clock() -> None:
    print(time.time())


async def reads_another_clock() -> datetime.datetime:
    def inside() -> datetime.datetime:
        return datetime.datetime.now(datetime.UTC)

    return inside()


async def throws_dice() -> int:
    return random.randint(1, 6)


async def draws_an_id() -> uuid.UUID:
    return uuid.uuid4()


def sleeps() -> None:
    time.sleep(1)


async def reads_a_file() -> None:
    with open("a") as file:  # noqa: ASYNC230
        file.read()


async def imports_a_clock() -> float:
    import time as clock

    return clock.time()


async def imports_an_id() -> list[str]:
    import os.path
    from uuid import UUID, uuid4

    return [str(UUID(int=1)), os.path.join("a", "b"), *(str(uuid4()) for _ in range(3))]


def _defined_inside() -> Callable[..., Any]:
    import time

    async def finds_a_clock() -> float:
        return await asyncio.sleep(1, time.monotonic())

    return finds_a_clock


async def connects() -> None:
    socket.create_connection(("127.0.0.1", 80))


async def begins_a_thread() -> None:
    threading.Thread(target=print).start()


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (connects, "uses socket.create_connection, .* use a step"),
        (begins_a_thread, "uses threading.Thread, .* use a step"),
        (imports_a_clock, r"uses clock.time, .* use sagas.now\(\)"),
        (imports_an_id, r"uses uuid4, .* use sagas.uuid\(\)"),
        (_defined_inside(), r"uses time.monotonic, .* use sagas.now\(\)"),
        (reads_the_clock, r"uses time.time, .* use sagas.now\(\)"),
        (reads_another_clock, r"uses datetime.datetime.now, .* use sagas.now\(\)"),
        (throws_dice, r"uses random.randint, .* use sagas.random\(\)"),
        (draws_an_id, r"uses uuid.uuid4, .* use sagas.uuid\(\)"),
        (sleeps, r"uses time.sleep, .* use .*sagas.sleep\(\)"),
        (reads_a_file, "uses open, .* use a step"),
    ],
)
def test_nondeterministic_saga_function_is_rejected(
    sagas: Sagas, function: Callable[..., Any], why: str
) -> None:
    with pytest.raises(ConfigurationError, match=rf"^{function.__name__}\(\) {why}"):
        sagas.saga(function)


async def names_its_own(input: int, time: Any) -> int:
    open = input + 1
    return time.time(open)


def test_static_check_ignores_local_names(sagas: Sagas) -> None:
    sagas.saga(names_its_own)

    @sagas.saga
    async def early() -> int:
        return later

    later = 1


def test_decorating_twice_is_rejected(sagas: Sagas) -> None:
    step, saga = sagas.step(name="one")(reserve), sagas.saga(name="all")(reserve)
    for decorate in (sagas.step, sagas.saga, step.compensation):
        for decorated, kind in ((step, "one() is a step"), (saga, "all() is a saga")):
            with pytest.raises(ConfigurationError, match=re.escape(f"{kind} already: decorate")):
                decorate(decorated)  # type: ignore[operator]


def test_step_binds_recorded_arguments(sagas: Sagas) -> None:
    results: list[Any] = []

    @sagas.step
    def count(order: Order, by: int = 1, *, name: str) -> Reservation:
        return Reservation(f"{order.id} {by} {name}")

    @count.compensation
    def discount(result: Reservation | Unknown, order: Order, by: int = 1, *, name: str) -> None:
        results.append(result)

    step = get_definition(count)
    data, _ = step.arguments_codec.encode((Order("1"),), {"name": "x"})
    assert step.bind_arguments(data)() == Reservation("1 1 x")
    step.bind_compensation(step.result_codec.encode(Reservation("r")), data)()
    step.bind_compensation(None, data)()
    assert results[0] == Reservation("r")
    assert isinstance(results[1], Unknown)


class OrderService:
    """A service whose methods are steps and a saga."""

    sagas = new_sagas()

    def __init__(self, name: str) -> None:
        self.name = name
        self.undone: list[str] = []

    @sagas.step
    async def reserve(self, order: Order) -> str:
        return f"{self.name} {order.id}"

    @reserve.compensation
    async def release(self, result: str | Unknown, order: Order) -> None:
        self.undone.append(f"{result} {order.id}")

    @staticmethod
    @sagas.step(harmless=True)
    async def greet(name: str) -> str:
        return f"hello {name}"

    @sagas.saga
    async def place(self, order: Order) -> str:
        return await self.greet(await self.reserve(order))


async def test_methods_bind_to_registered_instance() -> None:
    shop, sagas = OrderService("main"), OrderService.sagas
    with pytest.raises(
        ConfigurationError, match=r"has no OrderService for it: call sagas.register"
    ):
        shop.place  # noqa: B018
    sagas.register(shop)
    sagas._registry.check()
    played = ManualRun(sagas, shop.place, Order("1"))
    assert played.asked == ["OrderService.reserve(Order(id='1'))"]
    step = get_definition(shop.reserve)
    data, _ = step.arguments_codec.encode((Order("1"),), {})
    assert await step.bind_arguments(data)() == "main 1"
    await step.bind_compensation(step.result_codec.encode("main 1"), data)()
    assert shop.undone == ["main 1 1"]
    assert played.result("OrderService.reserve", "main 1") == ["OrderService.greet(main 1)"]
    played.result("OrderService.greet", "hello")
    assert played.outcome == FunctionReturned(b'"hello"')
    with pytest.raises(ConfigurationError, match="called on another OrderService"):
        OrderService("other").place  # noqa: B018
