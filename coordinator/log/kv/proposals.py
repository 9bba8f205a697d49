"""Write decisions and saga journals to a key-value store in batches, to save requests.

A *proposal* asks the log to record a decision unless the transaction already has one. Proposals and
journal writes that queue during one request share the next one.

Each is an independent conditional write within the batch. A request's cost grows with its
operations, so the *horizon*, the transaction id below which the log rejects new decisions, is
compared once, against the oldest proposal. Rejections are rare, so their reason is read afterwards.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Collection, Coroutine, Sequence
from itertools import chain
from typing import Any

from ...errors import LogFull, LogUnavailable, ProtocolError
from ...model import CarriedEntry, TransactionId
from ...runtime.retry import Backoff
from ...stores.base import (
    INITIAL_BACKOFF,
    MAX_BACKOFF,
    REQUEST_SECONDS,
    KeysLocked,
    is_transient,
    retry_until_timeout,
)
from ...stores.evaluation import collect_access_set
from ...stores.operations import KVOperation, KVTransaction, KVTransactionResult, Put, PutIfAbsent
from ..base import (
    BelowHorizon,
    ClaimHeld,
    LockNotHeld,
    Proposal,
    ProposalResult,
    ProposalUnstorable,
    Recorded,
    RecordUnreadable,
)
from ..group_commit import CommitDelay
from ..rows import AWAITED, EncodedProposal, encode_proposal, pack_id, record_from_proposal
from . import journals
from .store import (
    HorizonPassed,
    Keyspace,
    LogStore,
    begins_with,
    claim_name,
    is_absent,
    is_present,
    parse_claim_holder,
    parse_horizon,
    pending_value,
    record_value,
    require_record,
)

RECORD_OVERHEAD_BYTES = 1024
"""Upper bound of the size of a record's keys and its pending value."""
MIN_PIPELINED_BATCH = 24
"""Number of queued proposals that are sent without waiting for the previous batch."""


def build_proposal_step(encoded: EncodedProposal, layout: Keyspace) -> KVTransaction:
    """Build the write that records a proposal unless a record, claim or lock blocks it.

    The enclosing request compares the horizon.
    """
    record = layout.records.key(encoded.id)
    compares = [is_absent(record)]
    changes = [Put(record, record_value(encoded.answer, encoded.decision))]
    if encoded.unfinished:
        changes.append(
            Put(
                layout.pending.key(encoded.id),
                pending_value(encoded.answer, encoded.pending_branches),
            )
        )
    for claim in dict.fromkeys(encoded.claims):
        name = claim_name(claim)
        key = layout.claims.key(name)
        compares.append(is_absent(key))
        changes.append(Put(key, record_value(encoded.answer, encoded.id + encoded.attachment)))
        changes.append(Put(layout.claims_by_age.key(encoded.id + name), b""))
    if encoded.sagas:
        awaits = encoded.id if encoded.answer == AWAITED else b""
        free, puts_for_sagas = journals.build_starts(encoded.sagas, awaits, layout)
        compares += free
        changes += puts_for_sagas
    if entry := encoded.entry:
        previous, key = _entry_keys(entry, layout)
        compares += is_present(previous), is_absent(key)  # a purge frees the number again
        changes.append(Put(key, entry.data))
    for lock in encoded.locks:
        compares += begins_with(layout.attempts.key(claim_name(lock.claim)), pack_id(lock.ticket))
    return KVTransaction(tuple(compares), tuple(changes))


def _entry_keys(entry: CarriedEntry, layout: Keyspace) -> list[bytes]:
    """Return the keys of an entry's predecessor and of the entry."""
    return [journals.entry_key(pack_id(entry.run), entry.number + n, layout) for n in (-1, 0)]


class PendingProposal:
    """A queued proposal and the future of its caller, who waits until `deadline` at most."""

    def __init__(self, proposal: Proposal, store: LogStore, deadline: float) -> None:
        """Encode the proposal. Raises `ProposalUnstorable` if it cannot be stored."""
        try:
            encoded = encode_proposal(proposal, store.identity.id)
            self.value = record_value(encoded.answer, encoded.decision)
            pending = (
                pending_value(encoded.answer, encoded.pending_branches)
                if encoded.unfinished
                else b""
            )
            step = build_proposal_step(encoded, store.layout) if encoded.involves_keys else None
        except (ValueError, ProtocolError) as error:
            raise ProposalUnstorable(error) from error
        self.step: KVOperation
        self.keys: Collection[bytes] = ()
        """The keys that it writes besides its record, such as claims and saga ids."""
        self.bytes = RECORD_OVERHEAD_BYTES + len(encoded.decision)
        if step is None:  # fast path for the common case
            layout = store.layout
            self.step = PutIfAbsent(
                layout.records.key(encoded.id), self.value, layout.pending.key(encoded.id), pending
            )
            self.operations = 1 + bool(pending)
        else:
            self.step = step
            self.operations = len(step.then) + len(encoded.locks)
            self.keys = [operation.key for operation in step.then[1:] if isinstance(operation, Put)]
            puts = (operation for operation in step.then[1:] if isinstance(operation, Put))
            self.bytes += sum(len(operation.key) + len(operation.value) for operation in puts)
        self.id = encoded.id
        self.encoded = encoded
        self.proposal = proposal
        self.deadline = deadline
        self.future: asyncio.Future[ProposalResult] = asyncio.get_running_loop().create_future()
        self.may_be_written = False
        """True after a request with an unknown outcome: a retry may then find its own record."""
        self.duplicates: list[PendingProposal] = []
        """Later proposals for the same id that arrived before this one was sent."""
        limits = store.limits
        # Keys in `due/` do not count, so that the index does not lower the number of sagas.
        width = self.operations - len(encoded.sagas)
        # Keys that are only compared take operations too.
        self.operations = max(self.operations, limits.count_operations(self.step))
        if width > limits.operations // 2:
            raise _too_large_error(encoded, width, limits.operations // 2, "operations")
        if not limits.fits(self.operations):
            raise _too_large_error(encoded, self.operations, limits.max_nested, "operations")
        if self.bytes > limits.value_bytes:
            raise _too_large_error(encoded, self.bytes, limits.value_bytes, "bytes")


def _too_large_error(
    encoded: EncodedProposal, size: int, limit: int, unit: str
) -> ProposalUnstorable:
    return ProposalUnstorable(
        f"it needs {size} {unit}, and this log's limit for one commit is {limit} (sagas: "
        f"{len(encoded.sagas)}, keys: {len(encoded.claims)}, locks: {len(encoded.locks)}). Split "
        "the work into several transactions, or start one saga that starts the others"
    )


class PendingWrite:
    """A write in a `JournalQueue`, with the attributes of a `PendingProposal` that batches use."""

    def __init__(self, step: KVTransaction, store: LogStore) -> None:
        loop = asyncio.get_running_loop()
        puts = (operation for operation in step.then if isinstance(operation, Put))
        self.id = object()  # writes of the same entry may differ, so none is a duplicate
        self.step = step
        self.keys = collect_access_set(step).keys
        self.bytes = RECORD_OVERHEAD_BYTES + sum(len(put.key) + len(put.value) for put in puts)
        self.operations = store.limits.count_operations(step)
        self.deadline = loop.time() + REQUEST_SECONDS
        self.future: asyncio.Future[bool] = loop.create_future()
        self.may_be_written = False
        self.duplicates: list[PendingWrite] = []


async def explain_rejection(
    store: LogStore, encoded: EncodedProposal, tried: bytes | None = None
) -> ProposalResult | None:
    """Return what blocks a proposal, in the order of `DecisionLog.propose`, or None.

    A record whose value equals `tried` was written by this proposal, whose response was lost.
    """
    layout = store.layout
    claims = dict.fromkeys(encoded.claims)
    keys = [layout.claims.key(claim_name(claim)) for claim in claims]
    if (entry := encoded.entry) is not None:
        keys += _entry_keys(entry, layout)
    record, pending, horizon, *held = await store.read_keys(
        layout.records.key(encoded.id), layout.pending.key(encoded.id), layout.horizon, *keys
    )
    # The record comes first: a decision still counts below the horizon, and holds its own claims.
    if record is not None:
        ours = record.value == tried
        return Recorded(require_record(encoded.id, record, pending, store.identity.id), ours)
    horizon_id = parse_horizon(horizon)
    if encoded.id < pack_id(horizon_id):
        return BelowHorizon(horizon_id)
    for claim, holder in zip(claims, held, strict=False):
        if holder is not None:
            return ClaimHeld(claim, parse_claim_holder(holder))
    if entry is not None:
        predecessor, existing = held[-2:]
        if predecessor is None or existing is not None:
            return ClaimHeld(encoded.claims[0], TransactionId(entry.run))
    for start in encoded.sagas:
        run = await journals.find_conflicting_run(store, start)
        if run is not None:
            return ClaimHeld(start.claim, run)
    for lock in encoded.locks:
        (attempt,) = await store.read_keys(layout.attempts.key(claim_name(lock.claim)))
        if attempt is None or not attempt.value.startswith(pack_id(lock.ticket)):
            return LockNotHeld(lock.claim)
    return None


class _WriteQueue[Job: (PendingProposal, PendingWrite)](ABC):
    """A queue of conditional writes, and the tasks that send it in batches."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._queue: deque[Job] = deque()
        self._batches_in_flight = 0
        self._delay = CommitDelay()
        self._tasks: dict[asyncio.Task[None], list[Job]] = {}
        """The running tasks, and the jobs that each has taken from the queue."""

    @abstractmethod
    def _write(self, jobs: list[Job]) -> Awaitable[Sequence[KVTransactionResult]]:
        """Send one request, without retries."""

    @abstractmethod
    def _on_written(self, job: Job, *, succeeded: bool) -> None:
        """Handle the outcome of a job's conditions."""

    def _enqueue(self, job: Job) -> None:
        self._queue.append(job)
        self._start_batch()

    async def drain(self) -> None:
        """Wait until every submitted job has a result."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def abandon(self) -> list[asyncio.Task[None]]:
        """Fail every job that has no result, and return the tasks for the caller to stop."""
        for job in chain(self._queue, *self._tasks.values()):
            for waiter in chain([job], job.duplicates):
                _set_exception(waiter, LogUnavailable("the decision log was closed"))
        self._queue.clear()
        return list(self._tasks)

    def _start_batch(self) -> None:
        if self._can_send(in_flight=self._batches_in_flight):
            self._batches_in_flight += 1
            jobs: list[Job] = []
            self._start(self._send_batches(jobs), jobs)

    def _can_send(self, *, in_flight: int) -> bool:
        if in_flight:
            return (
                in_flight < self._store.limits.concurrency
                and len(self._queue) >= MIN_PIPELINED_BATCH
            )
        return bool(self._queue)

    def _start(self, work: Coroutine[None, None, None], jobs: list[Job]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = jobs
        task.add_done_callback(self._tasks.pop)

    async def _send_batches(self, jobs: list[Job]) -> None:
        """Send batches while jobs are queued, and keep the current one in `jobs`."""
        backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        try:
            while self._can_send(in_flight=self._batches_in_flight - 1):
                ready = asyncio.Event()
                self._delay.wait(ready.set)
                await ready.wait()
                if not self._queue:
                    return  # a concurrent batch took them all
                jobs[:] = self._take_batch()
                try:
                    outcomes = await self._write(jobs)
                except HorizonPassed:
                    # Only the oldest id was compared. Jobs above the horizon will be queued again.
                    for job in jobs:
                        self._on_written(job, succeeded=False)
                    continue
                except KeysLocked:
                    for job in jobs:
                        self._start(self._write_separately(job), [job])
                    continue
                except Exception as error:
                    self._retry_or_fail(jobs, error)
                    await backoff.sleep()
                    continue
                backoff.reset()
                for job, outcome in zip(jobs, outcomes, strict=True):
                    self._on_written(job, succeeded=outcome.succeeded)
        finally:
            self._batches_in_flight -= 1

    async def _write_separately(self, job: Job) -> None:
        """Retry one job of a batch that met a lock, so that it delays no other job."""
        error: Exception = LogUnavailable("timed out waiting for a lock in the decision log")

        async def attempt(_: float) -> bool:
            nonlocal error
            try:
                (outcome,) = await self._write([job])
            except HorizonPassed:
                return False
            except KeysLocked as locked:
                error = locked
                raise
            except BaseException:
                job.may_be_written = True
                raise
            return outcome.succeeded

        seconds = max(job.deadline - asyncio.get_running_loop().time(), MAX_BACKOFF)
        try:
            async with asyncio.timeout(seconds):
                is_recorded = await retry_until_timeout(seconds, attempt)
        except Exception as failure:
            for waiting in (job, *job.duplicates):
                _set_exception(waiting, error if isinstance(failure, TimeoutError) else failure)
            return
        self._on_written(job, succeeded=is_recorded)

    def _take_batch(self) -> list[Job]:
        """Dequeue the next jobs that fit in one request, which may write each key only once."""
        jobs: dict[object, Job] = {}
        deferred: list[Job] = []
        taken: set[object] = set()
        limits = self._store.limits
        size = 0
        largest = 0
        total = 0
        while self._queue:
            job = self._queue[0]
            size += job.bytes
            largest = max(largest, job.operations)
            total += job.operations
            # A large value costs one more operation.
            operations = total + 1 if limits.counts_every_key else len(jobs) + largest
            if jobs and (size > limits.bytes or operations + 1 >= limits.operations):
                break
            self._queue.popleft()
            if job.id in jobs:
                jobs[job.id].duplicates.append(job)
            elif job.id in taken or not taken.isdisjoint(job.keys):
                deferred.append(job)
                taken.add(job.id)  # later proposals for this id must not overtake it
            else:
                jobs[job.id] = job
            taken.update(job.keys)
        self._queue.extendleft(reversed(deferred))
        # Jobs that remain queued have already waited.
        self._delay.siblings = 0 if self._queue else len(jobs) - 1
        return list(jobs.values())

    def _retry_or_fail(self, jobs: list[Job], error: Exception) -> None:
        """Requeue jobs after a transient error, and fail those that cannot be retried in time."""
        waiting = [waiter for job in jobs for waiter in chain([job], job.duplicates)]
        for job in waiting:
            job.may_be_written = True
            job.duplicates = []
        if not is_transient(error):
            for job in waiting:
                _set_exception(job, error)
            return
        now = asyncio.get_running_loop().time()
        # Queued jobs time out too, or an outage would fail only one batch per attempt.
        waiting += self._queue
        self._queue = deque(job for job in waiting if now < job.deadline)
        for job in waiting:
            if now >= job.deadline:
                _set_exception(job, error)


class ProposalQueue(_WriteQueue[PendingProposal]):
    """The queue of one open log's proposals."""

    _horizon = b""
    """A lower bound of the log's horizon."""

    def submit(self, proposal: Proposal) -> asyncio.Future[ProposalResult]:
        """Queue a proposal. It is proposed even if the returned future is cancelled."""
        job = PendingProposal(
            proposal, self._store, asyncio.get_running_loop().time() + REQUEST_SECONDS
        )
        if job.id < self._horizon:
            # In a batch, this id would fail the horizon check that all its proposals share.
            self._start(self._resolve_rejection(job), [job])
        else:
            self._enqueue(job)
        return job.future

    def _write(self, jobs: list[PendingProposal]) -> Awaitable[Sequence[KVTransactionResult]]:
        oldest = min(job.id for job in jobs)
        return self._store.write_once([job.step for job in jobs], oldest=oldest)

    def _on_written(self, job: PendingProposal, *, succeeded: bool) -> None:
        if succeeded:
            self._complete(job, Recorded(record_from_proposal(job.proposal), created=True))
        else:
            self._start(self._resolve_rejection(job), [job])

    async def _resolve_rejection(self, job: PendingProposal) -> None:
        """Find out why a job was rejected. If nothing blocks it any more, queue it again."""
        try:
            answer = await explain_rejection(
                self._store, job.encoded, job.value if job.may_be_written else None
            )
        except Exception as error:
            for waiter in (job, *job.duplicates):
                _set_exception(waiter, error)
            return
        if isinstance(answer, BelowHorizon):
            self._horizon = max(self._horizon, pack_id(answer.horizon))
        if answer is None:
            self._enqueue(job)
        else:
            self._complete(job, answer)

    def _complete(self, job: PendingProposal, answer: ProposalResult) -> None:
        duplicates, job.duplicates = job.duplicates, []
        _set_result(job, answer)
        if isinstance(answer, ClaimHeld | LockNotHeld):
            # This does not apply to the duplicates, which may abort or have other claims.
            self._queue.extendleft(reversed(duplicates))
            self._start_batch()
            return
        for duplicate in duplicates:
            _set_result(
                duplicate,
                Recorded(answer.record, False) if isinstance(answer, Recorded) else answer,
            )


class JournalQueue(_WriteQueue[PendingWrite]):
    """A queue of saga starts, entries and attempts, which would slow proposals down."""

    def submit(self, step: KVTransaction) -> asyncio.Future[bool]:
        """Queue an idempotent write. The result tells whether its conditions held."""
        job = PendingWrite(step, self._store)
        self._enqueue(job)
        return job.future

    def _write(self, jobs: list[PendingWrite]) -> Awaitable[Sequence[KVTransactionResult]]:
        return self._store.write_once([job.step for job in jobs])

    def _on_written(self, job: PendingWrite, *, succeeded: bool) -> None:
        _set_result(job, succeeded)


def _set_result(job: PendingProposal | PendingWrite, answer: Any) -> None:
    if not job.future.done():  # its caller was cancelled
        job.future.set_result(answer)


def _set_exception(job: PendingProposal | PendingWrite, error: Exception) -> None:
    """Fail a job with its own copy of the error, because each caller adds a traceback to it.

    `nothing_written` is never copied: an earlier attempt may have been written.
    """
    if not job.future.done():
        kind = type(error) if isinstance(error, LogFull | RecordUnreadable) else LogUnavailable
        copy = kind(str(error))
        copy.__cause__ = error
        job.future.set_exception(copy)
