"""Locks on an in-memory log: tokens only increase, and a holder learns when it loses its lock."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    LockLost,
    LockTimeout,
    ProtocolError,
    Settings,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.engine import ids
from syncpoint.coordinator.locks import acquire
from syncpoint.coordinator.log.base import KeyAttempt
from syncpoint.coordinator.model import MemberId, TransactionId, id_floor, id_time_ms
from syncpoint.testing import Memory, lose_response
from tests.support.round_trips import count_calls
from tests.support.system_clock import follow_patched_time
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

HOUR_MS = 3_600_000


@pytest.fixture
async def pair() -> AsyncIterator[tuple[Coordinator, Coordinator]]:
    """Two coordinators that share a log, like two processes."""
    name = f"memory:locks{time.monotonic_ns()}"
    async with Coordinator(name, cluster="a") as one, Coordinator(name, cluster="a") as other:
        yield one, other


async def test_lock_is_exclusive_and_waiters_learn_holder(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    one, other = pair
    async with one.lock("stock/17") as lock:
        token = lock.token
        with pytest.raises(LockTimeout, match=f"process {os.getpid()}") as refused:
            async with other.lock("stock/17"):
                pass
        assert refused.value.retryable and refused.value.since_ms == lock.token
        with pytest.raises(ProtocolError, match="pass the lock object on"):
            async with one.lock("a", "stock/17", wait=5):
                pass
        waiting = asyncio.create_task(_token(other, "stock/17"))
        await until(lambda: other._require_engine().reporter.awaited_locks)
    assert await waiting > token
    with pytest.raises(LockLost, match="block has ended"):
        _ = lock.token


async def _token(coordinator: Coordinator, name: str, wait: float = 5) -> int:
    async with coordinator.lock(name, wait=wait) as lock:
        return lock.token


async def test_multiple_names_are_acquired_in_fixed_order(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    """Otherwise two callers that list them in different orders would deadlock."""

    async def work(coordinator: Coordinator, *names: str) -> None:
        for _ in range(20):
            async with coordinator.lock(*names, wait=5) as lock:
                assert list(lock.tokens) == ["a", "b"]
                await asyncio.sleep(0)

    await asyncio.gather(work(pair[0], "a", "b"), work(pair[1], "b", "a"))


async def test_expired_lock_is_taken_over_unless_renewed(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    one, other = pair
    with pytest.raises(LockLost, match="taken over"):
        async with one.lock("a", ttl=0.05) as lock:
            taking_over = asyncio.create_task(_token(other, "a"))
            until = time.monotonic() + 0.2
            while time.monotonic() < until:  # renewed for longer than its ttl
                await lock.renew()
                await asyncio.sleep(0.01)
            assert not taking_over.done()
            token = lock.token
            assert await taking_over > token
            with pytest.raises(LockLost):
                await lock.renew()
            with pytest.raises(LockLost):
                async with one.transaction():
                    pass


def test_constant_renewal_does_not_extend_lock_beyond_ttl() -> None:
    now = 1_800_000_000_000
    held = KeyAttempt(TransactionId(id_floor(now)), 50, MemberId("a"))
    for number in range(10_000):
        held = acquire.build_renewal(
            held, TransactionId(id_floor(now + number // 100)), 50, HOUR_MS
        )
    assert acquire.seconds_remaining(held, now + 99) == 0.05
    before = acquire.build_renewal(held, TransactionId(id_floor(now - 1000)), 50, HOUR_MS)
    assert before.timeout_ms == held.timeout_ms + 1, "whoever waits sees that it was renewed"


async def test_exception_in_block_propagates(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    one, other = pair
    with pytest.raises(KeyError):
        async with one.lock("a", ttl=0.001):
            await _token(other, "a")
            raise KeyError


async def test_tokens_increase_despite_clock_skew(
    pair: tuple[Coordinator, Coordinator], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if the holder changes more than a thousand times per second."""
    draw, tokens = ids.uuid7, []
    for number in range(1_000):
        skew = (-5, 5, 0)[number % 3] * HOUR_MS

        def skewed(skew: int = skew) -> TransactionId:
            generated = TransactionId(str(draw()))
            return TransactionId(id_floor(id_time_ms(generated) + skew)[:19] + generated[19:])

        monkeypatch.setattr(ids, "uuid7", skewed)
        monkeypatch.setattr(ids.IdSource, "_check_clock", lambda *_: None)
        tokens.append(await _token(pair[number % 2], "a"))
    assert tokens == sorted(set(tokens))


async def test_purged_name_never_gives_smaller_token(
    pair: tuple[Coordinator, Coordinator], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The name is purged between being read and being acquired."""
    one, other = pair
    log = one._require_engine().log
    former = await _token(one, "a")
    much_later = id_floor(former + 2 * HOUR_MS)

    async def forget() -> None:
        await log.raise_horizon(much_later)
        await log.forget(10)
        await log.forget_keys(10, since_ms=0, before_ms=former + 2 * HOUR_MS)

    name_ours = acquire.LockAcquisition._try_claim

    async def forgotten_before(self: acquire.LockAcquisition, *arguments: object) -> object:
        monkeypatch.undo()
        await forget()
        return await name_ours(self, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(acquire.LockAcquisition, "_try_claim", forgotten_before)
    assert await _token(other, "a") > former + 2 * HOUR_MS


async def test_lock_held_for_days_is_renewed_or_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = Settings(key_retention=86_400)
    async with Coordinator("memory:", cluster="a", settings=settings) as coordinator:
        with pytest.raises(ConfigurationError, match="43200"):
            coordinator.lock("a", ttl=43_201)
        follow_patched_time(monkeypatch)
        real = time.time
        with pytest.raises(LockLost, match="not renewed"):
            async with coordinator.lock("a", ttl=43_200) as lock:
                tokens = [lock.token]
                for hours in (5, 11, 18):
                    monkeypatch.setattr(time, "time", lambda hours=hours: real() + hours * 3600)
                    draw = id_floor(tokens[0] + hours * HOUR_MS + 1)
                    monkeypatch.setattr(ids, "uuid7", lambda draw=draw: draw)
                    await lock.renew()
                    tokens.append(lock.token)
                assert tokens[0] == tokens[1] < tokens[2] < tokens[3], "it may be forgotten else"
                monkeypatch.setattr(time, "time", lambda: real() + 40 * 3600)
                _ = lock.token


@pytest.mark.parametrize("when", ["take", "take over", "release"])
async def test_lost_log_response_changes_nothing(
    when: str, pair: tuple[Coordinator, Coordinator]
) -> None:
    one, other = pair
    if when == "take over":
        await one.lock("a", ttl=0.001).__aenter__()
    if when == "release":
        with ExitStack() as faults:
            async with other.lock("a"):
                faults.enter_context(lose_response(other, "name_attempt"))
    else:
        with lose_response(other, "name_attempt"), pytest.raises(TransactionError):
            await _token(other, "a")
    assert await _token(other, "a", wait=1), "nobody holds it"


async def test_cancelled_waiter_leaves_no_state(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    one, other = pair
    for turns in range(12):
        taking_it = asyncio.create_task(_token(one, "a"))
        for _ in range(turns):
            await asyncio.sleep(0)
        taking_it.cancel()
        await asyncio.gather(taking_it, return_exceptions=True)
        assert await _token(other, "a", wait=1)
    assert one._require_engine().reporter.awaited_locks == {}


async def test_transactional_function_runs_under_its_lock() -> None:
    store = Memory("store")
    async with Coordinator("memory:", cluster="a", participants=[store]) as coordinator:
        inside: list[str] = []

        @coordinator.transactional(lock=lambda sku: (f"stock/{sku}", "all"))
        async def take(sku: str) -> None:
            await inner(sku)
            inside.append(sku)
            assert inside == [sku]
            await asyncio.sleep(0)
            inside.remove(sku)

        @coordinator.transactional(lock=lambda sku: f"stock/{sku}")
        async def inner(sku: str) -> None:
            """Join the transaction, since the lock is held."""

        await asyncio.gather(*(take(sku) for sku in "abc"))
        with pytest.raises(TransactionError, match="needs the lock 'stock/a'"):
            async with coordinator.transaction():
                await inner("a")
        with pytest.raises(TransactionError, match="inside a transaction"):
            async with coordinator.transaction(), coordinator.lock("a"):
                pass
        runs = []

        @coordinator.transactional(lock=lambda: "a", attempts=2)
        async def loses_it_once() -> None:
            runs.append(1)
            if len(runs) == 1:
                state = await _state(coordinator, "a")
                await acquire.try_release(coordinator._require_engine().log, "a", state)

        await loses_it_once()
        assert len(runs) == 2
        for wrong in ({"lock": "a"}, {"lock": lambda: "a", "propagation": "supports"}):
            with pytest.raises(ConfigurationError):
                coordinator.transactional(**wrong)  # type: ignore[call-overload]


async def _state(coordinator: Coordinator, name: str) -> acquire.KeyAttempt:
    attempts = await coordinator._require_engine().log.attempts("lock", "", 10)
    return attempts[name]


@pytest.mark.parametrize("name", ["", " a", "a\n", "a\tb", "a" * 513, "\ud800", 17, None])
async def test_invalid_name_is_rejected_early(name: object) -> None:
    coordinator = Coordinator("memory:", cluster="a")
    with pytest.raises(ConfigurationError):
        coordinator.lock(name)  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="needs a name"):
        coordinator.lock()


async def test_name_is_unicode_normalized(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    async with pair[0].lock("caf\u00e9"):
        with pytest.raises(LockTimeout):
            await _token(pair[1], "cafe\u0301", wait=0)


async def test_transaction_started_under_lock_commits_only_while_held(
    pair: tuple[Coordinator, Coordinator],
) -> None:
    one, _ = pair
    async with one.lock("a"):
        scope = one.transaction()
        await scope.__aenter__()
    with pytest.raises(TransactionAborted, match="block has ended"):
        await scope.__aexit__(None, None, None)


@pytest.mark.parametrize("earlier", ["unused", "released", "renewed"])
async def test_later_name_is_not_taken_on_an_outdated_read(pair, earlier):
    one, other = pair
    if earlier == "released":
        await _token(other, "b")

    async def lock_all():
        async with one.lock("1", "a", "b", wait=60):
            pass

    async with AsyncExitStack() as stack:
        if earlier == "renewed":
            second = await stack.enter_async_context(other.lock("b", ttl=10))
        async with other.lock("a"):
            waiting = asyncio.create_task(lock_all())
            await asyncio.sleep(1)
            if earlier != "renewed":
                second = await stack.enter_async_context(other.lock("b", ttl=10))
        while not waiting.done():
            await second.renew()
            await asyncio.sleep(1)
        with pytest.raises(LockTimeout, match="'b'"):
            await waiting


async def test_waiters_for_one_and_for_several_names_keep_their_order(pair):
    one, _ = pair
    served = []

    async def take(number):
        async with one.lock(*"abc"[: 1 if number % 2 else 3], wait=60):
            served.append(number)

    await asyncio.gather(*map(take, range(8)))
    assert served == list(range(8))


async def test_many_names_are_read_a_few_at_a_time(pair):
    one, other = pair
    names = [f"account/{number:04}" for number in range(1000)]
    async with other.lock(names[1]):
        reads = count_calls(one._require_engine().log, "read_key")
        with pytest.raises(LockTimeout):
            async with one.lock(*names):
                pass
    assert reads.total() < 2 * acquire.MAX_CONCURRENT_READS
