"""Transactional steps commit at most once, across workers and crashes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack

import pytest

from syncpoint import Coordinator, OutcomeUnknown, Sagas, TransactionAborted
from syncpoint.coordinator.log.base import CompletionRecord, Proposal
from syncpoint.coordinator.log.journal import step_claim
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    RunId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.saga.worker.steps.transactional import CommittedAttempt, TransactionalOperation
from syncpoint.testing import FAST_SETTINGS, Memory, MemoryStore, lose_response, unreachable
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

CLAIM = step_claim(RunId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11"), "book", "work")
FAR_FUTURE_MS = 1 << 47


class Worker:
    """One of several processes that share a log and a store."""

    def __init__(self, name: str, store: MemoryStore) -> None:
        self.stock = Memory("stock", store)
        participants = [self.stock]
        self.coordinator = Coordinator(
            f"memory:{name}", cluster="shop", participants=participants, settings=FAST_SETTINGS
        )
        self.book = TransactionalOperation(self.coordinator, CLAIM)

    def new_attempt_id(self) -> TransactionId:
        return self.coordinator._require_engine().ids.generate()

    async def run_attempt(self, attempt: TransactionId, value: str) -> None:
        async with self.book.attempt(attempt) as transaction:
            await self.stock.put("booked", value)
            transaction.contents.attach(value.encode())


@pytest.fixture
async def workers(request: pytest.FixtureRequest) -> AsyncIterator[tuple[Worker, Worker]]:
    store = MemoryStore()
    both = Worker(request.node.name, store), Worker(request.node.name, store)
    async with AsyncExitStack() as stack:
        for worker in both:
            await stack.enter_async_context(worker.coordinator)
        yield both


async def purge_log(worker: Worker) -> None:
    """Purge all finished transactions, as if their retention had expired."""
    log = worker.coordinator._require_engine().log
    for record in (await log.scan(None, 10)).records:
        await log.finish(
            [CompletionRecord(record.transaction, branch.id) for branch in record.decision.branches]
        )
    await log.raise_horizon(id_floor(FAR_FUTURE_MS))
    await log.forget(10)
    await log.forget_keys(10, since_ms=0, before_ms=FAR_FUTURE_MS)


async def test_operation_commits_once_with_its_result(workers: tuple[Worker, Worker]) -> None:
    one, other = workers
    first, second = one.new_attempt_id(), other.new_attempt_id()
    await one.run_attempt(first, "by one")
    with pytest.raises(TransactionAborted, match="is held by") as caught:
        await other.run_attempt(second, "by another")
    assert not caught.value.retryable
    happened = CommittedAttempt(first, b"by one")
    for worker in workers:
        assert [await worker.book.decide(attempt) for attempt in (first, second)] == [happened] * 2
    assert one.stock.committed == {"booked": "by one"}


async def test_next_attempt_runs_after_failure(
    workers: tuple[Worker, Worker],
) -> None:
    one, other = workers
    first, second = one.new_attempt_id(), other.new_attempt_id()
    with pytest.raises(LookupError):
        async with one.book.attempt(first):
            await one.stock.put("booked", "by one")
            raise LookupError
    assert await other.book.decide(first) is None
    await other.run_attempt(second, "by another")
    assert await one.book.decide(first) == CommittedAttempt(second, b"by another")


async def test_takeover_aborts_stalled_attempt(
    workers: tuple[Worker, Worker],
) -> None:
    one, other = workers
    first, second = one.new_attempt_id(), other.new_attempt_id()
    with pytest.raises(TransactionAborted):
        async with one.book.attempt(first) as transaction:
            await one.stock.put("slept", "by one")
            transaction.contents.attach(b"by one")
            assert await other.book.decide(first) is None
            await other.run_attempt(second, "by another")
    assert one.stock.committed == {"booked": "by another"}


@pytest.mark.parametrize("stands", [True, False])
async def test_unknown_outcome_is_resolved(workers: tuple[Worker, Worker], stands: bool) -> None:
    one, other = workers
    attempt = one.new_attempt_id()
    if stands:
        cut = lose_response(one.coordinator, "propose", times=1_000)
    else:
        cut = unreachable(one.coordinator)
    with cut:  # the other worker has its own connection to the log
        with pytest.raises(OutcomeUnknown):
            async with one.book.attempt(attempt, timeout=1) as transaction:
                await one.stock.put("booked", "by one")
                transaction.contents.attach(b"by one")
        outcome = await other.book.decide(attempt)
    assert outcome == (CommittedAttempt(attempt, b"by one") if stands else None)


async def test_claim_gives_outcome_after_record_is_purged(workers: tuple[Worker, Worker]) -> None:
    one, other = workers
    never, done = one.new_attempt_id(), one.new_attempt_id()
    await one.run_attempt(done, "by one")
    await purge_log(one)
    assert (await one.coordinator._require_engine().log.read(done)).record is None
    assert await other.book.decide(done) == CommittedAttempt(done, b"by one")
    other.book = TransactionalOperation(other.coordinator, step_claim(RunId(never), "book", "work"))
    assert await other.book.decide(never) is None, "it never committed and never can"


async def test_attempt_below_horizon_never_commits(workers: tuple[Worker, Worker]) -> None:
    """The attempt stalls before its decision until the log's horizon has passed it."""
    one, other = workers
    attempt = one.new_attempt_id()
    with pytest.raises(OutcomeUnknown):
        async with one.book.attempt(attempt):
            await one.stock.put("booked", "by one")
            await purge_log(other)
            assert await other.book.decide(attempt) is None
    assert await one.book.decide(attempt) is None
    assert one.stock.committed == {}


async def test_prepare_waits_until_attempt_is_recorded(
    workers: tuple[Worker, Worker],
) -> None:
    one, _ = workers
    prepared, named = [], asyncio.Event()

    async def started() -> None:
        await named.wait()
        prepared.append(len(one.stock.store.prepared))

    async def name_it() -> None:
        await asyncio.sleep(0)
        named.set()

    async with (
        one.book.attempt(one.new_attempt_id()) as transaction,
        asyncio.TaskGroup() as group,
    ):
        transaction.before_commit(started)
        await one.stock.put("booked", "by one")
        group.create_task(name_it())
    assert prepared == [0] and one.stock.committed == {"booked": "by one"}

    async def overtaken() -> None:
        raise LookupError("another worker has taken over")

    attempt = one.new_attempt_id()
    with pytest.raises(LookupError):
        async with one.book.attempt(attempt) as transaction:
            transaction.before_commit(overtaken)
            await one.stock.put("booked", "late")
    assert one.stock.committed == {"booked": "by one"}


@pytest.mark.parametrize("answer", [Verdict.COMMIT, Verdict.ABORT])
async def test_decide_waits_for_last_resource(
    workers: tuple[Worker, Worker], answer: Verdict
) -> None:
    one, other = workers
    engine, attempt = one.coordinator._require_engine(), one.new_attempt_id()
    xid = Xid(engine.identity.id, engine.member, attempt, BranchId("1" * 16))
    delegated = Decision(Verdict.DELEGATED, (), Branch(xid, "elsewhere"))
    await engine.log.propose(Proposal(attempt, delegated, (CLAIM,), b"by one"))
    deciding = asyncio.create_task(other.book.decide(attempt))
    done, _ = await asyncio.wait({deciding}, timeout=0.05)
    assert not done, "nobody knows yet"
    await engine.log.record_answer(attempt, answer)
    outcome = await deciding
    assert outcome == (CommittedAttempt(attempt, b"by one") if answer is Verdict.COMMIT else None)


async def test_attempt_is_joinable_and_independent_of_outer_transaction(
    workers: tuple[Worker, Worker],
) -> None:
    one, _ = workers
    attempt = one.new_attempt_id()

    @one.coordinator.transactional
    async def sell() -> None:
        await one.stock.put("booked", "by one")

    with pytest.raises(LookupError):
        async with one.coordinator.transaction():
            async with one.book.attempt(attempt) as transaction:
                await sell()
                assert one.stock.committed == {}
                assert transaction.id == attempt
            raise LookupError("the outer one aborts alone")
    assert one.stock.committed == {"booked": "by one"}


async def test_sync_attempt_runs_in_its_thread(
    workers: tuple[Worker, Worker],
) -> None:
    one, other = workers
    attempt = one.new_attempt_id()

    def work() -> None:
        with one.book.attempt_blocking(attempt) as transaction:
            one.stock.blocking.put("booked", "by a thread")
            transaction.contents.attach(b"by a thread")

    await asyncio.to_thread(work)
    assert await other.book.decide(attempt) == CommittedAttempt(attempt, b"by a thread")


@pytest.mark.parametrize(("timeout", "expected"), [(None, 32), (5, 7), (1000, 300)])
async def test_transaction_deadline_follows_step_timeout(
    timeout: int | None, expected: int
) -> None:
    coordinator = Coordinator("memory:", cluster="shop", participants=[Memory("stock")])
    sagas = Sagas(coordinator)

    @sagas.step(transactional=True, pivot=True, timeout=timeout)
    async def read_time_left() -> float:
        async with coordinator.transaction() as transaction:
            return transaction.deadline - asyncio.get_running_loop().time()

    @sagas.saga
    async def measure() -> float:
        return await read_time_left()

    async with coordinator:
        assert await measure() == pytest.approx(expected, abs=0.1)


async def test_next_step_sees_the_writes_of_a_step_with_an_unknown_outcome() -> None:
    """The log reveals the commit while the step's branch is still prepared."""
    stock = Memory("stock")
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock])
    sagas = Sagas(coordinator)

    @sagas.step(transactional=True, pivot=True, timeout=1)
    async def book() -> None:
        await stock.put("booked", "chair")

    @sagas.step(harmless=True)
    async def read_booking() -> str | None:
        return stock.committed.get("booked")

    @sagas.saga
    async def order() -> str | None:
        await book()
        return await read_booking()

    async with coordinator:
        with ExitStack() as outage:
            with lose_response(coordinator, "propose", times=1_000) as fault:
                handle = await order.start()
                await until(lambda: fault.struck)
                outage.enter_context(unreachable(stock))
                await asyncio.sleep(10)  # beyond the deadline of the step's transaction
            await asyncio.sleep(15)  # the worker learns of the commit
            assert stock.store.prepared
        assert await handle.result() == "chair"
