"""A transactional function whose work would run after its transaction is rejected."""

from __future__ import annotations

import functools
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionError
from syncpoint.participants.memory import Memory
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

ROWS = [(1, "a"), (2, "b")]


def generate():
    yield 1


async def generate_async():
    yield 1


async def do_nothing():
    pass


class Generating:
    def __call__(self):
        yield 1

    @contextmanager
    def method(self):
        yield


DEFERRED = {
    "generator": generate,
    "asynchronous generator": generate_async,
    "asynchronous expression": lambda: (each async for each in generate_async()),
    "contextmanager": contextmanager(generate),
    "asynccontextmanager": asynccontextmanager(generate_async),
    "coroutine": do_nothing,
}
SYNCHRONOUSLY_DEFERRED = {
    "expression with a call": lambda: (print(row) for row in ROWS),
    "expression over a generator": lambda: (each for each in generate()),
    "inner loop": lambda: (each for row in [generate()] for each in row),
}


@pytest.fixture
def blocking_shop(stock):
    shop = Coordinator("memory:", cluster="shop", participants=[stock])
    with shop.blocking:
        yield shop


@pytest.mark.parametrize(
    "function",
    [
        contextmanager(generate),
        asynccontextmanager(generate_async),
        functools.partial(contextmanager(generate)),
        staticmethod(contextmanager(generate)),
        Generating().method,
        Generating(),
    ],
)
def test_decoration_is_rejected(function):
    shop = Coordinator("memory:", cluster="shop")
    for decorate in (shop.transactional, Sagas(shop).step(transactional=True)):
        with pytest.raises(ConfigurationError, match="decorate the function that"):
            decorate(function)


@virtual_clock
@pytest.mark.parametrize("attempts", [1, 3])
@pytest.mark.parametrize("kind", DEFERRED)
async def test_coroutine_that_returns_its_work_aborts(kind, attempts, shop, stock):
    @shop.transactional(attempts=attempts)
    async def order():
        await stock.put("order", 1)
        return DEFERRED[kind]()

    with pytest.raises(ConfigurationError, match=r"order\(\) returned .* had not happened"):
        await order()
    assert stock.committed == {}


@pytest.mark.parametrize("kind", DEFERRED | SYNCHRONOUSLY_DEFERRED)
def test_function_that_returns_its_work_aborts(kind, blocking_shop, stock):
    @blocking_shop.transactional
    def order():
        stock.blocking.put("order", 1)
        return (DEFERRED | SYNCHRONOUSLY_DEFERRED)[kind]()

    with pytest.raises(ConfigurationError, match=r"order\(\) returned .* had not happened"):
        order()
    assert stock.committed == {}


@virtual_clock
@pytest.mark.parametrize("kind", DEFERRED)
async def test_transactional_step_that_returns_its_work_aborts(kind):
    stock = Memory("stock")
    shop = Coordinator("memory:", cluster="shop", participants=[stock], settings=FAST_SETTINGS)
    sagas = Sagas(shop)

    @sagas.step(transactional=True, pivot=True)
    async def reserve() -> None:
        await stock.put("order", 1)
        return DEFERRED[kind]()

    @sagas.saga
    async def order() -> None:
        await reserve()

    async with shop:
        with pytest.raises(TransactionError):
            await order()
    assert stock.committed == {}


@virtual_clock
async def test_compensation_that_returns_its_work_fails(caplog):
    shop = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(shop)

    @sagas.step(transactional=True)
    async def reserve() -> None:
        pass

    @reserve.compensation
    async def release(result: None) -> None:
        return generate_async()

    @sagas.step(pivot=True, errors=[LookupError])
    async def ship() -> None:
        raise LookupError

    @sagas.saga
    async def order() -> None:
        await reserve()
        await ship()

    async with shop:
        await order.start()
        await until(lambda: "compensation of reserve raised NeverAwaited" in caplog.text)


@virtual_clock
async def test_coroutine_may_return_a_generator_expression(shop):
    @shop.transactional
    async def list_names():
        return (name.upper() for _, name in ROWS)

    assert list(await list_names()) == ["A", "B"]


@virtual_clock
async def test_joined_coroutine_may_return_a_generator_to_its_transaction(shop, stock):
    async def reserve_each():
        yield await stock.put("order", 1)

    @shop.transactional
    async def get_reservations():
        return reserve_each()

    async with shop.transaction():
        assert len([each async for each in await get_reservations()]) == 1
    assert stock.committed == {"order": 1}


def test_function_may_return_an_expression_over_fetched_rows(blocking_shop):
    list_names = blocking_shop.transactional(lambda: (row[1] for row in ROWS if row[0]))
    assert list(list_names()) == ["a", "b"]


def test_wrapper_may_consume_a_generator_function(blocking_shop, stock):
    def reserve_each():
        yield stock.blocking.put("order", 1)

    @blocking_shop.transactional
    @contextmanager(generate)()
    @functools.wraps(reserve_each)
    def reserve_all():
        return list(reserve_each())

    assert len(reserve_all()) == 1
    assert stock.committed == {"order": 1}


def test_context_manager_may_contain_a_transaction(blocking_shop, stock):
    @contextmanager
    def new_order(name):
        with blocking_shop.blocking.transaction():
            stock.blocking.put(name, 1)
            yield

    with suppress(LookupError), new_order("failed"):
        raise LookupError
    with (
        blocking_shop.blocking.transaction(),
        blocking_shop.transactional(lambda: new_order("a"))(),
    ):
        pass
    assert stock.committed == {"a": 1}
