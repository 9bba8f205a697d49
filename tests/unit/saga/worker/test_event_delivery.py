"""An event that is sent inside a transaction is delivered if and only if that commits."""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from contextvars import Context
from datetime import timedelta

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    IdempotencyKeyConflict,
    NoSuchSaga,
    SagaEnded,
    Sagas,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.model import Verdict, Vote, VoteKind
from syncpoint.coordinator.transaction.context import enter_blocking, reset_current
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.testing import Memory, crash_at, lose_response, vote_no
from tests.support.saga.tally import Tally
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture
async def tally() -> AsyncIterator[Tally]:
    tally = Tally(f"memory:{secrets.token_hex(4)}", Memory("stock"), Memory("ledger"))
    async with tally.coordinator:
        await tally.collect.with_id("t").start()
        yield tally


async def outside(coroutine) -> None:
    """Run a coroutine outside the current transaction."""
    await asyncio.create_task(coroutine, context=Context())


async def test_events_arrive_in_order_with_the_commit(tally: Tally) -> None:
    other = await tally.collect.with_id("other").start()
    async with tally.coordinator.transaction():
        await tally.sagas.send("t", "number", 3)
        await other.send("number", 9)
        await tally.sagas.handle("t").send("number", 1)
        await tally.sagas.send("t", "number", 3)
        await asyncio.sleep(3)
        assert await tally.read_sent("t") == []
    assert await tally.finish("t") == [3, 1, 3]
    assert await tally.finish("other") == [9]
    assert tally.counts == {"delivered": 4, "dropped": 0}
    assert {saga.id for saga in await tally.sagas.list()} == {"t", "other"}


async def test_aborted_transaction_sends_nothing(tally: Tally) -> None:
    stock, _ = tally.coordinator.participants
    with pytest.raises(LookupError):
        async with tally.coordinator.transaction():
            await tally.sagas.send("t", "number", 1)
            raise LookupError
    with pytest.raises(TransactionAborted), vote_no(stock):
        async with tally.coordinator.transaction():
            await stock.put("apples", 1)
            await tally.sagas.send("t", "number", 2)
    await asyncio.sleep(10)
    assert await tally.finish("t") == []


async def test_retried_and_repeated_transaction_sends_once(tally: Tally) -> None:
    attempts = []

    @tally.coordinator.transactional(attempts=2, idempotency_key=lambda id: id, record_result=True)
    async def webhook(id: str) -> None:
        attempts.append(id)
        await tally.sagas.send("t", "number", len(attempts))
        if len(attempts) == 1:
            raise TransactionAborted("a conflict", retryable=True)

    with lose_response(tally.coordinator, "propose"):
        await webhook("first")
    await webhook("first")
    assert await tally.finish("t") == [2]


async def test_key_is_checked_against_the_saga_and_the_transaction(tally: Tally) -> None:
    await tally.sagas.send("t", "number", 1, key="a")
    async with tally.coordinator.transaction():
        for number, key in [(1, "a"), (2, "b"), (2, "b")]:
            await tally.sagas.send("t", "number", number, key=key)
        for key in "ab":
            with pytest.raises(IdempotencyKeyConflict):
                await tally.sagas.send("t", "number", 3, key=key)
    assert await tally.finish("t") == [1, 2]


async def test_transaction_sends_to_the_saga_that_it_starts(tally: Tally) -> None:
    async with tally.coordinator.transaction():
        unnamed = await tally.collect.start()
        await tally.collect.with_id("new").start()
        await unnamed.send("number", 1)
        await tally.sagas.send("new", "number", 2)
        await tally.sagas.send("new@shop", "number", 3)
    assert await tally.finish(unnamed.id) == [1]
    assert await tally.finish("new") == [2, 3]


async def test_event_does_not_start_an_enqueued_saga_early(tally: Tally) -> None:
    async with tally.coordinator.transaction():
        handle = await tally.sagas.enqueue("collect", {}, id="later", at=timedelta(seconds=100))
        await handle.send("number", 1)
        await tally.sagas.send("later", "number", 0)
    result = asyncio.create_task(handle.result())
    await asyncio.sleep(90)
    assert not result.done()
    assert await result == [1]


async def test_transactional_step_needs_no_key(tally: Tally) -> None:
    sagas, attempts = tally.sagas, []

    @sagas.step(transactional=True, pivot=True, attempts=2)
    async def notify() -> None:
        attempts.append(1)
        await sagas.send("t", "number", len(attempts))
        await sagas.send("self", "echo", len(attempts))
        if len(attempts) == 1:
            raise ConnectionError

    @sagas.saga
    async def notifier() -> int:
        await notify()
        return await sagas.event("echo", int)

    assert await notifier.with_id("self")() == 2
    assert await tally.finish("t") == [2]


async def test_own_transaction_of_a_plain_step_needs_a_key(tally: Tally) -> None:
    @tally.sagas.step(harmless=True)
    async def notify() -> None:
        async with tally.coordinator.transaction():
            await tally.sagas.send("t", "number", 1)

    @tally.sagas.saga
    async def notifier() -> None:
        await notify()

    with pytest.raises(TransactionError, match="give it a key"):
        await notifier()


async def test_undeliverable_event_raises_in_the_transaction(tally: Tally) -> None:
    await tally.collect.with_id("ended").start()
    await tally.finish("ended")
    await until(tally.sagas.handle("t").doing)
    async with tally.coordinator.transaction():
        with pytest.raises(NoSuchSaga):
            await tally.sagas.send("unknown", "number", 1)
        with pytest.raises(SagaEnded):
            await tally.sagas.send("ended", "number", 1)
        with pytest.raises(TransactionError, match="expects a different value"):
            await tally.sagas.send("t", "number", "one")
        with pytest.raises(TransactionError, match="too large for the log"):
            for _ in range(20):
                await tally.sagas.send("t", "text", "x" * 60_000)
    assert await tally.finish("t") == []


async def test_event_for_a_saga_that_ends_before_the_commit_is_dropped(tally, caplog) -> None:
    async with tally.coordinator.transaction():
        await tally.sagas.send("t", "number", 1)
        await outside(tally.finish("t"))
    assert tally.counts == {"delivered": 0, "dropped": 1}
    assert "event number of a committed transaction is dropped: the saga has ended" in caplog.text
    assert await tally.sagas.list(include_ended=False) == []


async def test_value_that_proves_invalid_after_the_commit_is_recorded(tally: Tally) -> None:
    @tally.sagas.saga
    async def late() -> int:
        await asyncio.sleep(1)
        return await tally.sagas.event("number", int)

    handle = await late.start()
    async with tally.coordinator.transaction():
        await handle.send("number", "one")
        await asyncio.sleep(2)
    await handle.send("number", 1)
    assert await handle.result() == 1
    assert await tally.read_sent(handle.id) == ["one", 1]


async def test_transaction_of_another_coordinator_is_refused(tally: Tally) -> None:
    async with Coordinator("memory:", cluster="other") as other, other.transaction():
        with pytest.raises(ConfigurationError, match="another coordinator"):
            await tally.sagas.send("t", "number", 1)


async def test_transaction_of_a_calling_service_is_refused(tally: Tally) -> None:
    engine = tally.coordinator._require_engine()
    call = CalleeTransaction(engine, engine.ids.generate(), 10)
    token = enter_blocking(call)
    with pytest.raises(ConfigurationError, match="service that began the transaction"):
        await tally.sagas.send("t", "number", 1)
    reset_current(token)
    await call.vote(None)


class Broker(Memory):
    """A last resource that gives a fixed answer."""

    verdict = Verdict.COMMIT

    async def prepare(self, xid) -> Vote:
        return Vote(VoteKind.PREPARED)

    async def ask(self, branch, *, commit: bool) -> Verdict:
        return self.verdict


@pytest.mark.parametrize("point", [None, "ask:after"])
@pytest.mark.parametrize("verdict", [Verdict.COMMIT, Verdict.ABORT])
async def test_last_resource_decides_the_delivery(verdict: Verdict, point: str | None) -> None:
    stock, broker = Memory("stock"), Broker("broker")
    broker.verdict = verdict
    tally = Tally(f"memory:{secrets.token_hex(4)}", stock, broker)
    async with tally.coordinator, crash_at(tally.coordinator, point) if point else nullcontext():
        await tally.collect.with_id("t").start()
        with suppress(TransactionAborted):
            async with tally.coordinator.transaction() as transaction:
                await stock.put("apples", 1)
                await transaction.enlist(broker, last_resource=True)
                await tally.sagas.send("t", "number", 1)
        assert await tally.read_sent("t") == [1] * (verdict is Verdict.COMMIT)
    async with tally.coordinator:
        await asyncio.sleep(60)
        assert await tally.finish("t") == list(stock.committed.values())
        assert bool(stock.committed) == (verdict is Verdict.COMMIT)


class Reverse:
    def encode(self, data: bytes) -> bytes:
        return data[::-1]

    decode = encode


class Base64:
    encode, decode = staticmethod(base64.b64encode), staticmethod(base64.b64decode)


async def test_size_limit_applies_to_the_encoded_events() -> None:
    tally, count = Tally(f"memory:{secrets.token_hex(4)}", payload_codec=Base64()), 0
    async with tally.coordinator:
        await tally.collect.with_id("t").start()
        async with tally.coordinator.transaction():
            with pytest.raises(TransactionError, match="too large for the log"):
                for _ in range(20):
                    await tally.sagas.send("t", "text", "x" * 60_000)
                    count += 1
        assert tally.counts == {"delivered": count, "dropped": 0}
        assert count > 10


@pytest.mark.parametrize(
    ("codec", "other_codec"), [(None, None), (None, Reverse()), (Reverse(), Reverse())]
)
async def test_other_service_delivers_after_a_crash(codec, other_codec) -> None:
    url = f"memory:{secrets.token_hex(4)}"
    tally = Tally(url, payload_codec=codec)
    async with tally.coordinator, crash_at(tally.coordinator, "decide:after"):
        await tally.collect.with_id("t").start()
        async with tally.coordinator.transaction():
            await tally.sagas.send("t", "number", 1)
    other = Coordinator(url, cluster="shop", payload_codec=other_codec)
    sagas = Sagas(other, service="other")

    @sagas.saga
    async def unrelated() -> None:
        pass

    async with other:
        assert len(await sagas.list(function="syncpoint:send")) == 1
        await until(lambda: other._require_engine().stats.sagas.committed_events["delivered"])
    async with tally.coordinator:
        assert await tally.finish("t") == [1]
