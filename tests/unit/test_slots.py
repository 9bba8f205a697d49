"""Slots for prepared branches: each member's share, order, deadlines and cancellation."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.model import BranchId
from syncpoint.participants.postgres.twophase.slots import PreparedSlots

FOR_EVER = 1e12
A, B, C, D = (BranchId(letter * 16) for letter in "abcd")


def names(slots: PreparedSlots) -> list[BranchId]:
    return [branch for branch, _ in slots.holders()]


def queued(slots: PreparedSlots, branch: BranchId) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(slots.acquire(branch, FOR_EVER))


async def settle() -> None:
    """Run all ready tasks."""
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("slots", "sharers", "share"),
    [(64, 1, 58), (64, 4, 14), (10, 1, 9), (2, 1, 1), (1, 1, 1), (10, 100, 1), (10, 0, 9)],
)
def test_the_share_leaves_a_reserve_and_is_at_least_one(
    slots: int, sharers: int, share: int
) -> None:
    assert PreparedSlots(slots, lambda: sharers).share == share


async def test_who_finds_a_slot_is_not_suspended() -> None:
    slots = PreparedSlots(3)
    with pytest.raises(StopIteration):
        slots.acquire(A, FOR_EVER).send(None)
    assert slots.try_acquire(B) and not slots.try_acquire(C)
    assert names(slots) == [A, B]


async def test_a_branch_that_asks_again_has_one_slot() -> None:
    slots = PreparedSlots(2)
    assert slots.try_acquire(A) and slots.try_acquire(A)
    await slots.acquire(A, FOR_EVER)
    slots.release(A)
    assert names(slots) == []


async def test_a_slot_goes_to_the_first_who_waits() -> None:
    slots = PreparedSlots(2)
    await slots.acquire(A, FOR_EVER)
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


async def test_a_wait_ends_at_its_deadline_and_names_setting_share_and_holders() -> None:
    slots = PreparedSlots(8, lambda: 4)
    await slots.acquire(A, FOR_EVER)
    with pytest.raises(
        TimeoutError,
        match=rf"max_prepared_transactions = 8 the share of this process is 1, held by {A} for .* "
        "s. Raise max_prepared_transactions",
    ):
        await slots.acquire(B, asyncio.get_running_loop().time())
    slots.release(A)
    assert names(slots) == []


@pytest.mark.parametrize("served_first", [False, True])
async def test_a_cancelled_wait_loses_no_slot(served_first: bool) -> None:
    slots = PreparedSlots(2)
    await slots.acquire(A, FOR_EVER)
    gone, next_one = queued(slots, B), queued(slots, C)
    await settle()
    if served_first:
        slots.release(A)
        assert names(slots) == [B]
    gone.cancel()
    slots.release(A)
    await next_one
    assert gone.cancelled() and names(slots) == [C]


async def test_a_share_that_grew_serves_who_waits_before_who_comes() -> None:
    members = 4
    slots = PreparedSlots(8, lambda: members)
    await slots.acquire(A, FOR_EVER)
    waiting = queued(slots, B)
    await settle()
    members = 2  # a share of three
    assert slots.try_acquire(C)
    await waiting
    assert names(slots) == [A, B, C] and not slots.try_acquire(D)


async def test_a_share_that_shrank_is_respected_as_slots_come_back() -> None:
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
