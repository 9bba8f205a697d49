"""Slots for prepared branches: each member's share, order, deadlines and cancellation."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.model import BranchId
from syncpoint.participants.postgres.twophase.slots import PreparedSlots
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

FOREVER = 1e12
A, B, C, D = (BranchId(letter * 16) for letter in "abcd")


def names(slots: PreparedSlots) -> list[BranchId]:
    return [branch for branch, _ in slots.holders()]


def queued(slots: PreparedSlots, branch: BranchId) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(slots.acquire(branch, FOREVER))


async def settle() -> None:
    """Run all ready tasks."""
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("slots", "sharers", "share"),
    [(64, 1, 58), (64, 4, 14), (10, 1, 9), (2, 1, 1), (1, 1, 1), (10, 100, 1), (10, 0, 9)],
)
def test_share_leaves_reserve_and_is_at_least_one(slots: int, sharers: int, share: int) -> None:
    assert PreparedSlots(slots, lambda: sharers).share == share


async def test_acquire_with_free_slot_does_not_suspend() -> None:
    slots = PreparedSlots(3)
    with pytest.raises(StopIteration):
        slots.acquire(A, FOREVER).send(None)
    assert slots.try_acquire(B) and not slots.try_acquire(C)
    assert names(slots) == [A, B]


async def test_repeated_acquire_by_branch_uses_one_slot() -> None:
    slots = PreparedSlots(2)
    assert slots.try_acquire(A) and slots.try_acquire(A)
    await slots.acquire(A, FOREVER)
    slots.release(A)
    assert names(slots) == []


async def test_slot_goes_to_first_waiter() -> None:
    slots = PreparedSlots(2)
    await slots.acquire(A, FOREVER)
    waiting = [queued(slots, branch) for branch in (B, C)]
    await settle()
    slots.release(A)
    assert not slots.try_acquire(D)
    await settle()
    assert [task.done() for task in waiting] == [True, False]
    slots.release(A)
    await settle()
    assert names(slots) == [B] and not waiting[1].done()
    slots.release(B)
    await waiting[1]


async def test_wait_times_out_and_reports_setting_share_and_holders() -> None:
    slots = PreparedSlots(8, lambda: 4)
    await slots.acquire(A, FOREVER)
    with pytest.raises(
        TimeoutError,
        match=rf"max_prepared_transactions = 8 the share of this process is 1, held by {A} for .* "
        "s. Raise max_prepared_transactions",
    ):
        await slots.acquire(B, asyncio.get_running_loop().time())
    slots.release(A)
    assert names(slots) == []


@pytest.mark.parametrize("served_first", [False, True])
async def test_cancelled_wait_leaks_no_slot(served_first: bool) -> None:
    slots = PreparedSlots(2)
    await slots.acquire(A, FOREVER)
    gone, next_one = queued(slots, B), queued(slots, C)
    await settle()
    if served_first:
        slots.release(A)
        assert names(slots) == [B]
    gone.cancel()
    slots.release(A)
    await next_one
    assert gone.cancelled() and names(slots) == [C]


async def test_larger_share_serves_waiters_before_newcomers() -> None:
    members = 4
    slots = PreparedSlots(8, lambda: members)
    await slots.acquire(A, FOREVER)
    waiting = queued(slots, B)
    await settle()
    members = 2  # a share of three
    assert slots.try_acquire(C)
    await waiting
    assert names(slots) == [A, B, C] and not slots.try_acquire(D)


async def test_smaller_share_applies_as_slots_are_released() -> None:
    members = 1
    slots = PreparedSlots(4, lambda: members)
    for branch in (A, B, C):
        assert slots.try_acquire(branch)
    members = 2  # a share of one
    for branch in (A, B):
        slots.release(branch)
        assert not slots.try_acquire(D)
    slots.release(C)
    assert slots.try_acquire(D)
