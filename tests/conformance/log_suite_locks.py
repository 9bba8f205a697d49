"""The suite's part on locks: a commit that names some is recorded only while it has them."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.log.base import (
    PERMANENT_TIMEOUT_MS,
    ClaimHeld,
    KeyAttempt,
    LockNotHeld,
    Proposal,
    Recorded,
)
from syncpoint.coordinator.model import ABORT, Claim, HeldLock, TransactionId, Verdict, id_time_ms
from tests.conformance.log_suite import KEY, MEMBER, Place, check, stands


def named_by(lock: HeldLock, ttl_ms: int = 1_000) -> KeyAttempt:
    return KeyAttempt(lock.ticket, ttl_ms, MEMBER)


def under(place: Place, transaction: TransactionId, *locks: HeldLock) -> Proposal:
    return Proposal(transaction, place.commit(transaction, "orders"), locks=locks)


@check
async def a_commit_is_recorded_only_while_its_locks_are_held(place: Place) -> None:
    one, other = await place.open(), await place.open()
    first, second = HeldLock("stock/é", place.draw()), HeldLock("stock/é", place.draw())
    beside = HeldLock("stock", place.draw())
    transaction = place.draw()
    assert await one.propose(under(place, transaction, first)) == LockNotHeld(first.claim), (
        "no name"
    )
    await one.name_attempt(first.claim, named_by(first), None)
    await one.name_attempt(beside.claim, named_by(beside), None)
    assert stands(await other.propose(under(place, transaction, first, beside))).created
    await other.name_attempt(second.claim, named_by(second), first.ticket)
    late = place.draw()
    for locks in ((first,), (beside, first)):
        assert await one.propose(under(place, late, *locks)) == LockNotHeld(first.claim)
    assert (await one.read(late)).record is None
    again = stands(await one.propose(under(place, transaction, first)))
    assert not again.created, "a standing record is returned to a former holder too"
    assert stands(await one.propose(under(place, late, second))).created
    delegated = place.draw()
    decision = place.delegated(delegated, "orders")
    refused = Proposal(delegated, decision, (KEY,), locks=(first,))
    assert await one.propose(refused) == LockNotHeld(first.claim)
    assert (await one.read_key(KEY)).holder is None, "a refused commit takes no claim"


@check
async def an_abort_needs_no_lock(place: Place) -> None:
    log = await place.open()
    lost = HeldLock("stock", place.draw())
    answer = stands(await log.propose(Proposal(place.draw(), ABORT, locks=(lost,))))
    assert answer.record.decision.verdict is Verdict.ABORT


@check
async def a_held_claim_is_told_before_a_lost_lock(place: Place) -> None:
    log = await place.open()
    holder, second = place.draw(), place.draw()
    await log.propose(Proposal(holder, place.commit(holder, "orders"), (KEY,)))
    lost = HeldLock("stock", place.draw())
    proposal = Proposal(second, place.commit(second, "orders"), (KEY,), locks=(lost,))
    assert await log.propose(proposal) == ClaimHeld(KEY, holder)


@check
async def locks_are_compared_in_the_write(place: Place) -> None:
    """Of a commit and a change of hands at the same time one comes first, for everybody."""
    one, other = await place.open(), await place.open()
    for number in range(10):
        lock = HeldLock(f"{number}", place.draw())
        following = HeldLock(lock.name, place.draw())
        await one.name_attempt(lock.claim, named_by(lock), None)
        transactions = [place.draw() for _ in range(3)]
        proposing = [
            asyncio.ensure_future(one.propose(under(place, each, lock))) for each in transactions
        ]
        await asyncio.sleep(0)
        await other.name_attempt(lock.claim, named_by(following), lock.ticket)
        seen = [(await other.read(each)).record for each in transactions]
        for answer, found in zip(await asyncio.gather(*proposing), seen, strict=True):
            assert isinstance(answer, Recorded) == (found is not None)


@check
async def a_lasting_name_is_not_forgotten(place: Place) -> None:
    log = await place.open()
    lasting, passing = HeldLock("lasting", place.draw()), HeldLock("passing", place.draw())
    await log.name_attempt(lasting.claim, named_by(lasting, PERMANENT_TIMEOUT_MS), None)
    await log.name_attempt(passing.claim, named_by(passing), None)
    later = place.draw()
    await log.raise_horizon(later)
    await log.forget(10, claims_before_ms=id_time_ms(later))
    assert list(await log.attempts("lock", "", 10)) == ["lasting"]
    freed = HeldLock("lasting", place.draw())
    await log.name_attempt(freed.claim, named_by(freed, 0), lasting.ticket)
    latest = place.draw()
    await log.raise_horizon(latest)
    await log.forget(10, claims_before_ms=id_time_ms(latest))
    assert await log.attempts("lock", "", 10) == {}


@check
async def the_names_of_a_space_are_listed_in_order(place: Place) -> None:
    log = await place.open()
    keys = sorted(["a", "a\0b", "ab", "b", "é", "\U0001f600"])
    for space, key in [*(("lock", each) for each in keys), ("key", "a"), ("locks", "a")]:
        attempt = KeyAttempt(place.draw(), len(key), MEMBER)
        await log.name_attempt(Claim(space, key), attempt, None)
    found = await log.attempts("lock", "", 10)
    assert list(found) == keys
    assert [each.timeout_ms for each in found.values()] == [len(key) for key in keys]
    assert list(await log.attempts("lock", "", 2)) == keys[:2]
    assert list(await log.attempts("lock", keys[1], 2)) == keys[2:4]
    assert list(await log.attempts("lock", keys[-1], 2)) == []
    assert await log.attempts("loc", "", 10) == {}
