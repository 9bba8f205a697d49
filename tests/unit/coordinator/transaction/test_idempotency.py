"""Idempotency keys: a key commits once, duplicates are reported, and failures free the key."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from syncpoint import (
    AlreadyDecided,
    ConfigurationError,
    Coordinator,
    LogUnavailable,
    Outcome,
    Settings,
    Status,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.log.base import KeyAttempt, KeyState, Proposal
from syncpoint.coordinator.model import ABORT, Claim, MemberId, TransactionId
from syncpoint.coordinator.transaction import idempotency
from syncpoint.coordinator.transaction.idempotency import KEY_SPACE
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


def by_order(order: str, *_: object) -> str:
    return order


async def test_duplicate_call_gets_id_and_outcome(shop: Coordinator, stock: Memory) -> None:
    ids = []

    @shop.transactional(idempotency_key=by_order)
    async def place(order: str) -> None:
        ids.append(order)
        await stock.put(order, len(ids))

    await place("a")
    with pytest.raises(AlreadyDecided, match="'a' is committed") as raised:
        await place("a")
    assert raised.value.key == "a" and raised.value.outcome is Outcome.COMMITTED
    assert await shop.status(raised.value.transaction_id) is Status.COMMITTED
    await place("b")
    assert ids == ["a", "b"] and stock.committed == {"a": 1, "b": 2}


async def test_concurrent_callers_share_one_log_query(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, attempts, go = shop._require_engine(), [], asyncio.Event()
    name_attempt = engine.log.name_attempt

    async def counted(
        claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        attempts.append(attempt)
        return await name_attempt(claim, attempt, expected)

    monkeypatch.setattr(engine.log, "name_attempt", counted)

    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: str) -> int:
        await stock.put(order, 1)
        await go.wait()
        return 7

    placing = [asyncio.create_task(place("a")) for _ in range(50)]
    async with asyncio.timeout(10):
        await until(lambda: len(attempts) >= 2 and idempotency._queues[engine]["a"].callers >= 49)
    go.set()
    assert await asyncio.gather(*placing) == [7] * 50
    assert len(attempts) == 3, "who commits, who waits for him, and who finds that he has"
    assert not idempotency._queues[engine]


async def test_call_after_abort_runs_again(shop: Coordinator, stock: Memory) -> None:
    with pytest.raises(ZeroDivisionError):
        async with shop.transaction(key="a") as transaction:
            await stock.put("a", 1)
            raise ZeroDivisionError
    assert await shop.status(transaction.id) is Status.ABORTED
    async with shop.transaction(key="a"):
        await stock.put("a", 2)
    assert stock.committed == {"a": 2}


@pytest.mark.parametrize("fails", [False, True])
async def test_second_caller_waits_for_first(shop: Coordinator, stock: Memory, fails: bool) -> None:
    inside, go = asyncio.Event(), asyncio.Event()

    async def first() -> None:
        async with shop.transaction(key="a"):
            await stock.put("first", 1)
            inside.set()
            await go.wait()
            if fails:
                raise LookupError

    async def second() -> None:
        async with shop.transaction(key="a"):
            await stock.put("second", 1)

    one = asyncio.create_task(first())
    await inside.wait()
    two = asyncio.create_task(second())
    done, _ = await asyncio.wait({two}, timeout=0.1)
    assert not done
    go.set()
    outcomes = await asyncio.gather(one, two, return_exceptions=True)
    if fails:
        assert isinstance(outcomes[0], LookupError) and outcomes[1] is None
        assert stock.committed == {"second": 1}
    else:
        assert outcomes[0] is None and isinstance(outcomes[1], AlreadyDecided)
        assert stock.committed == {"first": 1}


async def test_concurrent_callers_commit_once(shop: Coordinator, stock: Memory) -> None:
    calls = []

    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: str) -> int:
        calls.append(order)
        await stock.put(order, len(calls))
        await asyncio.sleep(0)
        return len(calls)

    assert set(await asyncio.gather(*(place("a") for _ in range(20)))) == {1}
    assert calls == ["a"]


async def test_timed_out_caller_learns_key_holder(shop: Coordinator) -> None:
    async with shop.transaction(key="a", timeout=20) as transaction:
        with pytest.raises(TransactionAborted, match=f"'a' is in use by {''}") as raised:
            async with shop.transaction(key="a", timeout=0.05, propagation="requires_new"):
                pytest.fail("two attempts under one key")
        assert raised.value.retryable and transaction.id in str(raised.value)


async def test_unresponsive_log_blocks_only_until_deadline(
    shop: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(idempotency, "GRACE_SECONDS", 0.0)
    monkeypatch.setattr(engine_of(shop).log, "name_attempt", never)
    with pytest.raises(LogUnavailable, match=r"within 0\.05 s.* nothing was started .* key 'a'"):
        async with shop.transaction(key="a", timeout=0.05):
            pytest.fail("it began")


async def test_key_is_free_after_its_registration_lost_the_response(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    name_attempt = engine_of(shop).log.name_attempt

    async def lose_response(*args: Any) -> None:
        await name_attempt(*args)
        raise LogUnavailable("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(engine_of(shop).log, "name_attempt", lose_response)
        with pytest.raises(LogUnavailable):
            async with shop.transaction(key="a", timeout=60):
                pytest.fail("it began")
    async with shop.transaction(key="a", timeout=1):
        await stock.put("a", 1)
    assert stock.committed == {"a": 1}


def engine_of(shop: Coordinator) -> TransactionEngine:
    return shop._require_engine()


async def test_attempt_of_vanished_owner_is_aborted_after_its_deadline(
    shop: Coordinator, stock: Memory
) -> None:
    engine = engine_of(shop)
    lost = engine.ids.generate()
    await engine.log.name_attempt(Claim(KEY_SPACE, "a"), KeyAttempt(lost, 100, engine.member), None)
    async with shop.transaction(key="a"):
        await stock.put("a", 1)
    assert stock.committed == {"a": 1}
    assert await shop.status(lost) is Status.ABORTED


async def test_attempt_of_dead_owner_is_aborted_immediately(
    shop: Coordinator, stock: Memory
) -> None:
    engine = engine_of(shop)
    lost, dead = engine.ids.generate(), MemberId("d" * 16)
    await engine.log.name_attempt(Claim(KEY_SPACE, "a"), KeyAttempt(lost, 3_600_000, dead), None)
    async with shop.transaction(key="a", timeout=1):
        await stock.put("a", 1)
    assert stock.committed == {"a": 1}
    assert await shop.status(lost) is Status.ABORTED


async def test_previous_attempt_below_horizon_is_resolved_by_claim(
    shop: Coordinator, stock: Memory
) -> None:
    engine = engine_of(shop)
    lost = engine.ids.generate()
    await engine.log.name_attempt(
        Claim(KEY_SPACE, "a"), KeyAttempt(lost, 60_000, engine.member), None
    )
    await engine.log.raise_horizon(engine.ids.generate())
    async with shop.transaction(key="a"):
        await stock.put("a", 1)
    assert stock.committed == {"a": 1}


async def test_recovery_purges_only_keys_older_than_key_retention(
    stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log's conformance suite checks that a purge keeps the keys after this cutoff."""
    monkeypatch.setattr("syncpoint.coordinator.engine.recovery.sweeps.HOUSEKEEPING_SECONDS", 0.0)
    settings = Settings(key_retention=7_200)
    shop = Coordinator("memory:", cluster="shop", participants=[stock], settings=settings)
    async with shop:
        engine, cutoffs = shop._require_engine(), []
        forget = engine.log.forget_keys
        now_ms = (
            engine.ids.clock.expiry_ms() - 3_600_000
        )  # recovery uses the earliest of all clocks

        async def record_cutoff(limit: int, *, since_ms: int, before_ms: int) -> int:
            cutoffs.append(before_ms)
            return await forget(limit, since_ms=since_ms, before_ms=before_ms)

        monkeypatch.setattr(engine.ids.clock, "expiry_ms", lambda: now_ms)
        monkeypatch.setattr(engine.log, "forget_keys", record_cutoff)
        await shop.recover()
    assert now_ms - 7_200_000 in cutoffs


async def test_previous_attempt_cannot_overtake_its_successor(
    shop: Coordinator, stock: Memory
) -> None:
    """The previous attempt was paused. Its abort was recorded before the next one started."""
    engine = engine_of(shop)
    with pytest.raises(TransactionAborted):
        async with shop.transaction(key="a", timeout=20) as former:
            await stock.put("former", 1)
            await engine.log.propose(Proposal(former.id, ABORT))
            async with shop.transaction(key="a", propagation="requires_new"):
                await stock.put("next", 1)
    assert stock.committed == {"next": 1}


async def test_key_requires_own_transaction(shop: Coordinator) -> None:
    async with shop.transaction():
        with pytest.raises(TransactionError, match="requires_new"):
            async with shop.transaction(key="a"):
                pass


@pytest.mark.parametrize("key", ["o'neill", 'a"b', "a\nb\0c", "ключ", "x" * 512, " "])
async def test_any_string_is_valid_key(shop: Coordinator, key: str) -> None:
    async with shop.transaction(key=key):
        pass
    with pytest.raises(AlreadyDecided):
        async with shop.transaction(key=key):
            pass


@pytest.mark.parametrize(
    ("key", "says"),
    [
        (17, "text, not int"),
        (b"a", "text, not bytes"),
        ("", "1 to 512 bytes"),
        ("x" * 513, "this one 513"),
        ("\ud800", "is not valid text"),
    ],
)
async def test_invalid_key_is_rejected_before_transaction_starts(
    shop: Coordinator, key: Any, says: str
) -> None:
    with pytest.raises(ConfigurationError, match=says):
        shop.transaction(key=key)

    @shop.transactional(idempotency_key=lambda: key)
    async def place() -> None:
        pytest.fail("it began")

    with pytest.raises(ConfigurationError, match=says):
        await place()
