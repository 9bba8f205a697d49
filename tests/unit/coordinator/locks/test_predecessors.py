"""Which unfinished commits delay a lock's next holder, and what the check costs."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from uuid import uuid4

import pytest

from syncpoint import (
    Coordinator,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    SagaLock,
    Sagas,
    TransactionAborted,
)
from syncpoint._operations.admin.locks import force_release, list_held_locks
from syncpoint.coordinator.description import UNNAMED, encode_description
from syncpoint.coordinator.locks import predecessors
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Branch, Decision, Verdict, Xid
from syncpoint.saga.core import marks
from syncpoint.saga.journal.store import intervene
from tests.support.coordinator.stalled_memory import StalledMemory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

NAME = "account/alice"


class Bank:
    """A lock holder whose second phase stalls, and another process that wants the lock."""

    def __init__(self):
        log = f"memory:{uuid4()}"
        self.accounts = StalledMemory("accounts")
        self.holder = Coordinator(log, cluster="bank", participants=[self.accounts])
        self.next = Coordinator(log, cluster="bank")

    async def withdraw(self):
        """Commit, and return at the deadline although the row is only prepared."""
        async with self.holder.transaction(timeout=1, key="with two phases"):
            await self.put_balance()

    async def put_balance(self):
        await self.accounts.put("balance", 70)

    async def read_under_lock(self, coordinator=None, wait=0):
        async with (coordinator or self.next).lock(NAME, wait=wait):
            return self.accounts.committed.get("balance", 100)

    async def check_next_holder_waits(self, coordinator=None):
        for _ in range(2):  # a waiter that gives up must not clear the way for another
            with pytest.raises(LockTimeout, match="previous holder, which waits for transaction"):
                await self.read_under_lock(coordinator)
        reading = asyncio.create_task(self.read_under_lock(coordinator, wait=60))
        await asyncio.sleep(10)
        self.accounts.may_commit.set()
        assert await reading == 70


@pytest.fixture
async def bank():
    bank = Bank()
    async with bank.holder, bank.next:
        yield bank
        bank.accounts.may_commit.set()


@pytest.mark.parametrize("process", ["holder", "next"])
async def test_next_holder_waits_after_release(bank, process):
    async with bank.holder.lock("another", NAME):
        await bank.withdraw()
    await bank.check_next_holder_waits(getattr(bank, process))


async def test_next_holder_waits_after_decorated_function(bank):
    await bank.holder.transactional(timeout=1, lock=lambda *_: NAME)(bank.put_balance)()
    await bank.check_next_holder_waits()


async def test_next_holder_waits_after_forced_release(bank):
    engine = bank.next._require_engine()
    with pytest.raises(LockLost):
        async with bank.holder.lock(NAME):
            await bank.withdraw()
            (view,) = await list_held_locks(engine.log, engine.members)
            assert await force_release(engine.log, view)
            await bank.check_next_holder_waits()


async def test_next_holder_waits_while_release_is_retried(bank, monkeypatch):
    log = bank.holder._require_engine().log
    name_attempt = log.name_attempt

    async def hang_once(*_):
        monkeypatch.setattr(log, "name_attempt", name_attempt)
        await bank.accounts.may_commit.wait()
        return await name_attempt(*_)

    async with bank.holder.lock(NAME):
        await bank.withdraw()
        monkeypatch.setattr(log, "name_attempt", hang_once)
    await bank.check_next_holder_waits(bank.holder)


async def test_next_holder_waits_after_unknown_outcome(bank, monkeypatch):
    log = bank.holder._require_engine().log
    propose = log.propose

    async def withhold_response(proposal):
        result = await propose(proposal)
        await bank.accounts.may_commit.wait()
        return result

    monkeypatch.setattr(log, "propose", withhold_response)
    with pytest.raises(OutcomeUnknown):
        async with bank.holder.lock(NAME):
            await bank.withdraw()
    await bank.check_next_holder_waits()


async def test_release_waits_for_one_phase_commit(bank, monkeypatch):
    commit_one_phase = bank.accounts.commit_one_phase

    async def stall(branch):
        await bank.accounts.may_commit.wait()
        return await commit_one_phase(branch)

    monkeypatch.setattr(bank.accounts, "commit_one_phase", stall)
    with pytest.raises(OutcomeUnknown):
        async with bank.holder.lock(NAME) as lock, bank.holder.transaction(timeout=1) as running:
            running.contents.depend_on_lock(lock, compared_by="accounts")  # as PostgreSQL does
            await bank.put_balance()
    with pytest.raises(LockTimeout):
        await bank.read_under_lock(wait=5)
    bank.accounts.may_commit.set()
    assert await bank.read_under_lock(wait=5) == 70


async def test_next_holder_waits_for_last_resource(bank):
    engine = bank.holder._require_engine()
    transaction = engine.ids.generate()
    last = Branch(Xid(engine.identity.id, engine.member, transaction, "a" * 16), "legacy")
    with pytest.raises(LockLost):
        async with bank.holder.lock(NAME, ttl=1):
            decision = Decision(Verdict.DELEGATED, last_resource=last)
            description = encode_description(UNNAMED, locks=[NAME])
            await engine.log.propose(Proposal(transaction, decision, description=description))
            with pytest.raises(LockTimeout, match=transaction):
                await bank.read_under_lock(wait=5)
            await engine.log.record_answer(transaction, Verdict.COMMIT)
            await bank.read_under_lock()


@pytest.mark.parametrize("other_lock", ["account/bob", None])
async def test_unrelated_commit_of_same_process_does_not_delay_takeover(bank, other_lock):
    async with AsyncExitStack() as stack:
        if other_lock:
            await stack.enter_async_context(bank.holder.lock(other_lock))
        await bank.withdraw()
    with pytest.raises(LockLost):
        async with bank.holder.lock(NAME, ttl=1):
            assert await bank.read_under_lock(wait=5) == 100


async def test_released_lock_is_acquired_with_one_read_and_one_write(bank):
    bank.accounts.may_commit.set()
    await bank.read_under_lock()
    async with bank.holder.lock(NAME):
        await bank.withdraw()
    requests = []
    bank.next._require_engine().log.watch = lambda kind, request: requests.append(kind) or request
    async with bank.next.lock(NAME):
        assert requests == ["read", "decide"]


@pytest.mark.parametrize("is_related", [True, False])
@pytest.mark.parametrize("lists_locks", [True, False])
async def test_next_holder_waits_for_step_of_terminated_saga(
    bank, monkeypatch, is_related, lists_locks
):
    if not lists_locks:  # as in the records of 0.9.0
        monkeypatch.setattr(predecessors, "decode_locks", lambda _: None)
    sagas = Sagas(bank.holder, service="bank")

    @sagas.step(transactional=True, pivot=True)
    async def debit() -> None:
        await bank.accounts.put("balance", 70)

    @sagas.saga
    async def close_account(name: str, has_step: bool) -> None:
        await sagas.lock(name)
        if has_step:
            await debit()

    await close_account.with_id("close-1").start(NAME if is_related else "account/bob", True)
    await until(lambda: bank.accounts.is_committing)
    log = bank.next._require_engine().log
    (run,) = (await log.sagas(None, 10)).runs
    await intervene(log, run.start.saga, lambda state: marks.terminate(state, "ada", "stuck"))
    if is_related:
        await bank.check_next_holder_waits()
    else:
        await close_account(NAME, False)
        assert await bank.read_under_lock() == 100


@pytest.mark.parametrize("is_related", [True, False])
async def test_next_holder_waits_for_transaction_in_plain_step(bank, is_related):
    sagas = Sagas(bank.holder, service="bank")

    @sagas.step(pivot=True)
    async def debit() -> None:
        await bank.withdraw()

    @sagas.saga
    async def close_account(name: str, has_step: bool) -> None:
        await sagas.lock(name)
        if has_step:
            await debit()

    await close_account(NAME if is_related else "account/bob", True)
    if is_related:
        await bank.check_next_holder_waits()
    else:
        await close_account(NAME, False)
        assert await bank.read_under_lock() == 100


async def test_step_of_terminated_saga_cannot_commit_behind_the_check(bank, monkeypatch):
    sagas = Sagas(bank.holder, service="bank")
    locks = []

    @sagas.step(harmless=True)
    async def hang(lock: SagaLock) -> None:
        locks.append(lock)
        await bank.accounts.may_commit.wait()

    @sagas.saga
    async def close_account() -> None:
        await hang(await sagas.lock(NAME))

    await close_account.with_id("close-1").start()
    await until(lambda: locks)
    log = bank.next._require_engine().log
    (run,) = (await log.sagas(None, 10)).runs
    await intervene(log, run.start.saga, lambda state: marks.terminate(state, "ada", "stuck"))
    list_commits = predecessors.list_saga_commits

    async def commit_after_listing(*arguments):
        commits = await list_commits(*arguments)
        with pytest.raises(TransactionAborted, match=NAME):
            async with bank.holder.transaction(timeout=1) as running:
                running.contents.depend_on_lock(locks[0])
                await bank.put_balance()
        return commits

    monkeypatch.setattr(predecessors, "list_saga_commits", commit_after_listing)
    assert await bank.read_under_lock() == 100


async def test_saga_waits_for_commit_of_previous_holder(bank):
    sagas = Sagas(bank.next, service="audit")

    @sagas.step(harmless=True)
    async def read_balance() -> int:
        return bank.accounts.committed.get("balance", 100)

    @sagas.saga
    async def audit(wait: float) -> int | None:
        try:
            await sagas.lock(NAME, wait=wait)
        except LockTimeout:
            return None
        return await read_balance()

    async with bank.holder.lock(NAME):
        await bank.withdraw()
    assert await audit(5) is None
    auditing = asyncio.ensure_future(audit(60))
    await asyncio.sleep(10)
    bank.accounts.may_commit.set()
    assert await auditing == 70
