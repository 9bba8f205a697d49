"""The current transaction, as `syncpoint.adapter` offers it."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import adapter, testing
from syncpoint.participants.conformance import binding, trial
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

MEMBERS = {
    name
    for name in (*vars(adapter.Transaction), *adapter.Transaction.__annotations__)
    if not name.startswith("_")
}


async def test_real_and_trial_transactions_have_every_member() -> None:
    assert {"enlist", "has_external_connection"} < MEMBERS
    async with testing.coordinator() as coordinator, coordinator.transaction():
        assert not MEMBERS - set(dir(adapter.require_transaction("stock.put()")))
    async with trial(binding()):
        assert not MEMBERS - set(dir(adapter.require_transaction("stock.put()")))


async def test_require_transaction_names_the_method() -> None:
    with pytest.raises(adapter.TransactionError, match=r"stock\.put\(\) was called outside"):
        adapter.require_transaction("stock.put()")


async def test_after_end_with_first_precedes_earlier_callbacks() -> None:
    calls = []
    async with testing.coordinator() as coordinator, coordinator.transaction():
        transaction = adapter.require_transaction("stock.put()")
        transaction.after_end(lambda _: calls.append("earlier"))
        transaction.after_end(lambda _: calls.append("first"), first=True)
        transaction.after_end(lambda _: calls.append("later"))
    assert calls == ["first", "earlier", "later"]


async def test_create_handle_supports_await_and_async_with() -> None:
    async with testing.coordinator() as coordinator, coordinator.transaction():
        transaction = adapter.require_transaction("stock.connection()")
        handle = adapter.create_handle(
            transaction, "stock.connection()", lambda: asyncio.sleep(0, "connection")
        )
        async with handle as connection:
            assert connection == await handle == "connection"


async def test_missing_await_aborts_and_names_the_method() -> None:
    coroutine = asyncio.sleep(0)
    async with testing.coordinator() as coordinator:
        with pytest.raises(adapter.TransactionAborted) as raised:
            async with coordinator.transaction():
                transaction = adapter.require_transaction("stock.put()")
                adapter.require_await(transaction, "stock.put()", coroutine)
                adapter.create_handle(transaction, "stock.connection()", lambda: coroutine)
    coroutine.close()
    assert "stock.put(), stock.connection() was called without `await`" in str(raised.value)


async def test_participant_of_another_coordinator_is_rejected() -> None:
    stock = testing.Memory("stock")
    async with testing.coordinator(stock), testing.coordinator() as other:
        with pytest.raises(adapter.ConfigurationError, match="not a participant of this"):
            async with other.transaction():
                await stock.put("sold", 1)
