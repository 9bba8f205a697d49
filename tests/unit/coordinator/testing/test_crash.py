"""`crash_at` kills a coordinator at a named point, and its transactions are recovered."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from unittest.mock import Mock

import pytest

from syncpoint import ConfigurationError, Coordinator, Settings
from syncpoint.testing import (
    FAST_SETTINGS,
    POINTS,
    Crashed,
    Memory,
    assert_atomic,
    assert_atomic_blocking,
    crash_at,
)
from tests.support.coordinator.memory_shop import Shop
from tests.support.lost_cancellation import LosesCancellation
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import PATIENCE, until

pytestmark = virtual_clock

BEFORE_DECISION = ["prepare:before", "prepare:after", "decide:before"]
AFTER_DECISION = ["decide:after", "commit:before", "commit:after", "forget:before", "forget:after"]


@pytest.fixture
def shop() -> Iterator[Shop]:
    shop = Shop()
    yield shop
    shop.coordinator.blocking.close()


@pytest.mark.parametrize("point", BEFORE_DECISION + AFTER_DECISION)
async def test_crash_at_each_point_is_recovered_atomically(shop: Shop, point: str) -> None:
    async with shop.coordinator:
        async with crash_at(shop.coordinator, point) as crash:
            await shop.sell()
        assert crash.happened
        assert shop.coordinator.loop is None
    await assert_atomic(shop.coordinator)
    assert shop.sold is (point in AFTER_DECISION)
    async with shop.coordinator:
        await shop.sell()
    assert shop.sold


async def test_crash_stops_task_that_loses_the_cancellation(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with shop.coordinator:
        request = LosesCancellation()
        monkeypatch.setattr(shop.coordinator._require_engine().members, "send_heartbeat", request)
        await until(lambda: request.callers)
        async with asyncio.timeout(PATIENCE), crash_at(shop.coordinator, "decide:after"):
            await shop.sell()
        assert all(task.cancelled() for task in request.callers)


async def test_crash_at_second_occurrence(shop: Shop) -> None:
    async with shop.coordinator:
        async with crash_at(shop.coordinator, "commit:before", occurrence=2):
            await shop.sell()
        assert len(shop.stock.store.prepared) + len(shop.ledger.store.prepared) == 1
    await assert_atomic(shop.coordinator)
    assert shop.sold


async def test_crash_is_recovered_by_another_process(shop: Shop) -> None:
    stock, ledger = Memory("stock", shop.stock.store), Memory("ledger", shop.ledger.store)
    other = Coordinator(
        shop.coordinator.log_url,
        cluster="testing",
        participants=[stock, ledger],
        settings=FAST_SETTINGS,
    )
    async with other, shop.coordinator:
        async with crash_at(shop.coordinator, "decide:after"):
            await shop.sell()
        assert not ledger.committed
        await assert_atomic(other)
    assert shop.sold


async def test_crash_at_ignores_other_coordinators(shop: Shop) -> None:
    other = Shop()
    async with other.coordinator, shop.coordinator:
        async with crash_at(shop.coordinator, "commit:before"):
            await other.sell()
            await shop.sell()
        assert other.sold
        assert shop.coordinator.loop is None


async def test_two_coordinators_crash_in_one_block(shop: Shop) -> None:
    other = Shop()
    async with shop.coordinator, other.coordinator:
        async with crash_at(shop.coordinator, "decide:after") as crash:
            async with crash_at(other.coordinator, "decide:before") as another:
                await other.sell()
            await shop.sell()
        assert crash.happened and another.happened
    await assert_atomic(shop.coordinator)
    await assert_atomic(other.coordinator)
    assert (shop.sold, other.sold) == (True, False)


async def test_crash_stops_all_transactions() -> None:
    """One transaction runs and one waits for a slot: neither commits or waits for its deadline."""
    shop = Shop(settings=Settings(timeout=60))
    stock, coordinator = shop.stock, shop.coordinator
    inside, proceed = asyncio.Event(), asyncio.Event()

    async def works() -> None:
        async with coordinator.transaction():
            await stock.put("works", 1)
            inside.set()
            await proceed.wait()

    async def waits() -> None:
        async with coordinator.transaction():
            await stock.put("waits", 1)

    async def crashes() -> None:
        async with coordinator.transaction():
            await stock.put("crashes", 1)
            await inside.wait()
            await until(lambda: coordinator._require_engine().limiter._queue)

    async with coordinator:
        coordinator._require_engine().limiter.max_slots = 2
        async with crash_at(coordinator, "one-phase:before") as crash:
            tasks = [asyncio.create_task(body()) for body in (works, crashes, waits)]
            await until(lambda: crash.happened)
            proceed.set()
            ends = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(end) for end in ends] == [Crashed, Crashed, Crashed]
    assert stock.committed == {}
    await assert_atomic(coordinator)


async def test_transaction_cannot_start_after_crash(shop: Shop) -> None:
    async with crash_at(shop.coordinator, "prepare:before"), shop.coordinator:
        with pytest.raises(Crashed):
            await shop.sell()
        await shop.sell()
    await assert_atomic(shop.coordinator)
    assert not shop.sold


def test_crash_with_sync_api(shop: Shop) -> None:
    with crash_at(shop.coordinator, "commit:before") as crash:
        shop.sell_blocking()
    assert crash.happened
    assert_atomic_blocking(shop.coordinator)
    assert shop.sold
    with shop.coordinator.blocking:
        shop.sell_blocking()


async def test_crash_in_thread_that_uses_application_loop(shop: Shop) -> None:
    def crash() -> None:
        with crash_at(shop.coordinator, "decide:after"):
            shop.sell_blocking()

    async with shop.coordinator:
        await asyncio.to_thread(crash)
        assert shop.coordinator.loop is None
    await assert_atomic(shop.coordinator)
    assert shop.sold


async def test_unreached_crash_point_fails_test(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.testing.crash.REACH_TIMEOUT_SECONDS", 0.05)
    async with shop.coordinator:
        with pytest.raises(AssertionError, match=r"3x in the block; .*commit:before 2x"):
            async with crash_at(shop.coordinator, "commit:before", occurrence=3):
                await shop.sell()
        with pytest.raises(LookupError):
            async with crash_at(shop.coordinator, "commit:before"):
                raise LookupError("the test's own reason")
        await shop.sell()
    assert shop.sold


async def test_invalid_crash_point_is_rejected(shop: Shop) -> None:
    with pytest.raises(ConfigurationError, match="decide:before"):
        crash_at(shop.coordinator, "decided")
    with pytest.raises(ConfigurationError, match="async with"):
        crash_at(shop.coordinator, "decide:before").__enter__()
    assert len(POINTS) == len(set(POINTS)) >= 18


async def test_unreached_crash_point_is_not_hidden_by_another_crash(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.testing.crash.REACH_TIMEOUT_SECONDS", 0.05)
    other = Shop()
    async with shop.coordinator, other.coordinator:
        with pytest.raises(AssertionError, match="rollback:before was not reached"):
            async with (
                crash_at(shop.coordinator, "decide:after"),
                crash_at(other.coordinator, "rollback:before"),
            ):
                await shop.sell()


@pytest.mark.parametrize("occurrence", [0, -1, "2"])
def test_invalid_crash_occurrence_is_rejected(shop: Shop, occurrence: int) -> None:
    with pytest.raises(ConfigurationError, match="occurrence is"):
        crash_at(shop.coordinator, "decide:after", occurrence=occurrence)


@pytest.mark.parametrize("write", ["finish", "send_heartbeat", "raise_horizon"])
async def test_crashed_engine_writes_no_completion_heartbeat_or_horizon(
    shop: Shop, write: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job can run again between the crash and its cancellation."""
    async with shop.coordinator:
        engine = shop.coordinator._require_engine()
        target, job = {
            "finish": (engine.log, engine.completions.flush),
            "send_heartbeat": (engine.members, engine._send_heartbeat),
            "raise_horizon": (engine.log, partial(engine.ids.raise_horizon, engine.ids.generate())),
        }[write]
        request = Mock(wraps=getattr(target, write))
        monkeypatch.setattr(target, write, request)
        async with crash_at(shop.coordinator, "decide:after", occurrence=2):
            await shop.sell()
            await until(lambda: engine.completions.unwritten)
            await shop.sell()
        assert engine.completions.unwritten
        request.reset_mock()
        with pytest.raises(Crashed):
            await job()
        request.assert_not_called()
