"""Misplaced asynchronous methods raise when called, because they may never be awaited."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from syncpoint import Coordinator, TransactionError
from syncpoint.coordinator.transaction.unawaited import AwaitTracker, EnlistmentHandle
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

accounts = PostgreSQL("accounts", "postgresql://app@db1/accounts")
events = Kafka("events", "broker:9092", mode="prepared")
outbox = Kafka("outbox", "broker:9092", mode="outbox", outbox=accounts)
ASYNC_METHODS: list[Callable[[], Any]] = [
    lambda: accounts.connection(),
    lambda: accounts.session(),
    lambda: accounts.enlist("a connection"),
    lambda: events.send("orders", b"one"),
    lambda: events.send_batch(events.create_batch(), "orders", partition=0),
    lambda: events.send_offsets({}, "group"),
    lambda: outbox.send("orders", b"one"),
    lambda: outbox.send_offsets({}, "group"),
]


@pytest.mark.parametrize("verb", ASYNC_METHODS)
def test_async_method_aborts_sync_transaction(verb: Callable[[], Any]) -> None:
    coordinator = Coordinator("memory:", cluster="shop")

    @coordinator.transactional
    def sell() -> None:
        verb()  # an unawaited coroutine would do nothing, and the rest would commit

    try:
        with pytest.raises(
            TransactionError, match=r"is asynchronous.*use the methods of `blocking`"
        ):
            sell()
    finally:
        coordinator.blocking.close()


@pytest.mark.parametrize("verb", ASYNC_METHODS)
def test_async_method_outside_transaction_raises(verb: Callable[[], Any]) -> None:
    with pytest.raises(TransactionError, match="was called outside a transaction"):
        verb()


def test_missing_await_is_reported() -> None:
    async def ask() -> None: ...

    connection: Any = EnlistmentHandle("accounts.connection()", ask, AwaitTracker())
    with pytest.raises(AttributeError, match=r"'execute': write `await accounts.connection\(\)`"):
        connection.execute("SELECT 1")
    assert not hasattr(connection, "execute")
