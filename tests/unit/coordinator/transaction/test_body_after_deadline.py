"""A synchronous body that keeps running after its deadline, since threads cannot be stopped.

Its transaction is over by then. Its later calls must not commit independently, because the caller
is told that nothing was done.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Iterator

import pytest

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.memory import Memory
from tests.support.deadlines import expire
from tests.support.waiting import PATIENCE, until_blocking

TIMEOUT = 60


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
def shop(stock: Memory) -> Iterator[Coordinator]:
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock])
    yield coordinator
    coordinator.blocking.close()


def outlive_the_deadline() -> None:
    """Expire the current transaction, and block until it has been rolled back."""
    transaction = current()
    assert transaction is not None
    expire(transaction)
    until_blocking(lambda: transaction.has_ended)


def in_a_function(shop: Coordinator, body: Callable[[], None]) -> None:
    shop.transactional(timeout=TIMEOUT)(body)()


def in_a_block(shop: Coordinator, body: Callable[[], None]) -> None:
    with shop.blocking.transaction(timeout=TIMEOUT):
        body()


def in_a_transaction_of_its_own(shop: Coordinator, body: Callable[[], None]) -> None:
    with shop.blocking.transaction():
        shop.transactional(timeout=TIMEOUT, propagation="requires_new")(body)()


OUTLIVING = [in_a_function, in_a_block, in_a_transaction_of_its_own]


@pytest.mark.parametrize("propagation", ["required", "mandatory", "supports"])
@pytest.mark.parametrize("outliving", OUTLIVING)
def test_late_calls_neither_join_nor_commit_independently(
    shop: Coordinator,
    stock: Memory,
    outliving: Callable[[Coordinator, Callable[[], None]], None],
    propagation: str,
) -> None:
    refusals: list[TransactionError] = []

    @shop.transactional(propagation=propagation)
    def second() -> None:
        stock.blocking.put("second", 1)

    def body() -> None:
        stock.blocking.put("first", 1)
        outlive_the_deadline()
        with pytest.raises(TransactionError, match="is ending") as refused:
            second()
        refusals.append(refused.value)
        with pytest.raises(TransactionError):
            stock.blocking.put("third", 1)

    with pytest.raises(TransactionAborted, match=f"deadline of {TIMEOUT} s"):
        outliving(shop, body)
    assert refusals and stock.committed == {}


def test_caller_gets_deadline_error_not_late_call_error(shop: Coordinator, stock: Memory) -> None:
    second = shop.transactional(lambda: stock.blocking.put("second", 1))

    def body() -> None:
        outlive_the_deadline()
        second()

    with pytest.raises(TransactionAborted, match="deadline") as aborted:
        in_a_function(shop, body)
    assert aborted.value.retryable and stock.committed == {}


def test_retry_starts_new_transaction(shop: Coordinator, stock: Memory) -> None:
    tries: list[int] = []

    @shop.transactional
    def second(number: int) -> None:
        stock.blocking.put("second", number)

    @shop.transactional(timeout=TIMEOUT, attempts=2)
    def body() -> None:
        tries.append(len(tries))
        if len(tries) == 1:
            outlive_the_deadline()
        second(len(tries))

    body()
    assert tries == [0, 1] and stock.committed == {"second": 2}


def test_explicitly_independent_call_still_runs(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional(propagation="requires_new")
    def note() -> None:
        stock.blocking.put("note", 1)

    @shop.transactional(propagation="not_supported")
    def outside() -> None:
        with shop.blocking.transaction():
            stock.blocking.put("outside", 1)

    def body() -> None:
        stock.blocking.put("first", 1)
        outlive_the_deadline()
        note()
        outside()

    with pytest.raises(TransactionAborted, match="deadline"):
        in_a_function(shop, body)
    assert stock.committed == {"note": 1, "outside": 1}


def test_thread_that_outlives_body_is_independent(shop: Coordinator, stock: Memory) -> None:
    """Its transaction has returned to the caller, so its later work belongs to no transaction."""
    left = threading.Event()
    write = shop.transactional(lambda: stock.blocking.put("later", 1))

    def stray() -> None:
        assert left.wait(PATIENCE)
        write()

    with shop.blocking.transaction():
        thread = threading.Thread(target=contextvars.copy_context().run, args=(stray,))
        thread.start()
    left.set()
    thread.join()
    assert stock.committed == {"later": 1}
