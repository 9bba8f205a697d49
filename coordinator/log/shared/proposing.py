"""Batching of one process's proposals: those that queue during a request share the next one.

Each proposal is an independent conditional write within the batch. A request's cost grows with its
operations, so the horizon is compared once, against the oldest id. Rejections are rare, so their
reason is read afterwards.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Coroutine, Sequence

from syncpoint.coordinator.errors import LogFull, LogUnavailable, ProtocolError
from syncpoint.coordinator.log.base import (
    Answer,
    BelowHorizon,
    ClaimHeld,
    LockGone,
    Proposal,
    RecordUnreadable,
    Stands,
)
from syncpoint.coordinator.log.commit_delay import CommitDelay
from syncpoint.coordinator.log.rows import AWAITED, Insertion, insertion, key_of, recorded
from syncpoint.coordinator.log.shared import journals
from syncpoint.coordinator.log.shared.layout import (
    Layout,
    begins_with,
    claim_name,
    holder_of,
    horizon_of,
    is_absent,
    left_value,
    readable,
    record_value,
)
from syncpoint.coordinator.log.shared.store import HasPassed, Store
from syncpoint.coordinator.stores.base import ANSWER_SECONDS, PAUSE_FIRST, PAUSE_MOST, is_passing
from syncpoint.coordinator.stores.operations import Conditional, Operation, Put, Register
from syncpoint.coordinator.stores.retrying import KeysLocked, keep_trying

BYTES_BESIDE = 1024
"""Upper bound of the size of a record's keys and its pending value."""
MANY = 24
"""Number of queued proposals that are sent without waiting for the previous batch."""


def step_of(encoded: Insertion, layout: Layout) -> Conditional:
    """Build the write that records a proposal unless a record, claim or lock blocks it.

    The enclosing request compares the horizon.
    """
    record = layout.records.key(encoded.id)
    compares = [is_absent(record)]
    changes = [Put(record, record_value(encoded.answer, encoded.decision))]
    if encoded.unfinished:
        changes.append(
            Put(layout.left.key(encoded.id), left_value(encoded.answer, encoded.unmarked))
        )
    for claim in dict.fromkeys(encoded.claims):
        name = claim_name(claim)
        key = layout.claims.key(name)
        compares.append(is_absent(key))
        changes.append(Put(key, record_value(encoded.answer, encoded.id + encoded.attachment)))
        changes.append(Put(layout.claims_by_age.key(encoded.id + name), b""))
    if encoded.sagas:
        awaits = encoded.id if encoded.answer == AWAITED else b""
        free, puts_for_sagas = journals.starting(encoded.sagas, awaits, layout)
        compares += free
        changes += puts_for_sagas
    for lock in encoded.locks:
        compares += begins_with(layout.attempts.key(claim_name(lock.claim)), key_of(lock.ticket))
    return Conditional(tuple(compares), tuple(changes))


class Job:
    """A queued proposal and the future of its caller, who waits until `deadline` at most."""

    def __init__(self, proposal: Proposal, store: Store, deadline: float) -> None:
        """Encode the proposal. Raises `ProtocolError` if it cannot be stored."""
        try:
            encoded = insertion(proposal, store.identity.id)
            self.value = record_value(encoded.answer, encoded.decision)
            pending = left_value(encoded.answer, encoded.unmarked) if encoded.unfinished else b""
            step = step_of(encoded, store.layout) if encoded.takes_keys else None
        except ValueError as error:
            raise ProtocolError(f"the log cannot record this decision: {error}") from error
        self.step: Operation
        self.keys: Sequence[bytes] = ()
        """The keys that it writes besides its record, such as claims and saga ids."""
        self.bytes = BYTES_BESIDE + len(encoded.decision)
        if step is None:  # fast path for the common case
            layout = store.layout
            self.step = Register(
                layout.records.key(encoded.id), self.value, layout.left.key(encoded.id), pending
            )
            self.operations = 1 + bool(pending)
        else:
            self.step = step
            self.operations = len(step.then) + len(encoded.locks)
            self.keys = [operation.key for operation in step.then[1:] if isinstance(operation, Put)]
            puts = (operation for operation in step.then[1:] if isinstance(operation, Put))
            self.bytes += sum(len(operation.key) + len(operation.value) for operation in puts)
        self.id = encoded.id
        self.new = encoded
        self.proposal = proposal
        self.give_up_at = deadline
        self.future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self.tried = False
        self.same: list[Job] = []
        """Later proposals for the same id that arrived before this one was sent."""
        limits = store.limits
        is_too_wide = self.operations > limits.operations // 2
        # Keys that are only compared take operations too.
        self.operations = max(self.operations, limits.size_of(self.step))
        if self.bytes > limits.value_bytes or is_too_wide or not limits.fits(self.operations):
            raise ProtocolError(
                f"the log cannot record this decision: with {len(encoded.claims)} claims and "
                f"{len(encoded.sagas)} sagas it has {self.bytes} bytes, more than fits in one "
                "request: attach less"
            )


async def refusal(store: Store, encoded: Insertion, tried: bytes | None = None) -> Answer | None:
    """Return what blocks a proposal, in the order of `DecisionLog.propose`, or None.

    A record whose value equals `tried` was written by this proposal, whose response was lost.
    """
    layout, claims = store.layout, dict.fromkeys(encoded.claims)
    keys = (layout.claims.key(claim_name(claim)) for claim in claims)
    record, pending, horizon, *held = await store.read_ones(
        layout.records.key(encoded.id), layout.left.key(encoded.id), layout.horizon, *keys
    )
    if record is not None:
        ours = record.value == tried
        return Stands(readable(encoded.id, record, pending, store.identity.id), ours)
    horizon_id = horizon_of(horizon)
    if encoded.id < key_of(horizon_id):
        return BelowHorizon(horizon_id)
    for claim, holder in zip(claims, held, strict=True):
        if holder is not None:
            return ClaimHeld(claim, holder_of(holder))
    for start in encoded.sagas:
        run = await journals.holder_of(store, start)
        if run is not None:
            return ClaimHeld(start.claim, run)
    for lock in encoded.locks:
        (attempt,) = await store.read_ones(layout.attempts.key(claim_name(lock.claim)))
        if attempt is None or not attempt.value.startswith(key_of(lock.ticket)):
            return LockGone(lock.claim)
    return None


class Proposals:
    """The proposal queue of one open log, and the tasks that send it in batches."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._queue: deque[Job] = deque()
        self._steps = 0
        self._delay = CommitDelay()
        self._tasks: set[asyncio.Task[None]] = set()
        self._horizon = b""
        """A lower bound of the log's horizon."""

    def submit(self, proposal: Proposal) -> asyncio.Future[Answer]:
        """Queue a proposal. It is proposed even if the returned future is cancelled."""
        job = Job(proposal, self._store, asyncio.get_running_loop().time() + ANSWER_SECONDS)
        if job.id < self._horizon:
            self._start(self._explain(job))
        else:
            self._queue.append(job)
            self._run()
        return job.future

    async def drained(self) -> None:
        """Wait until every submitted proposal has a result."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _run(self) -> None:
        if self._may_leave(beside=self._steps):
            self._steps += 1
            self._start(self._empty_queue())

    def _may_leave(self, *, beside: int) -> bool:
        if beside:
            return beside < self._store.limits.steps and len(self._queue) >= MANY
        return bool(self._queue)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _empty_queue(self) -> None:
        backoff = PAUSE_FIRST
        try:
            while self._may_leave(beside=self._steps - 1):
                ready = asyncio.Event()
                self._delay.wait(ready.set)
                await ready.wait()
                if not self._queue:
                    return  # a concurrent batch took them all
                jobs = self._next_step()
                oldest = min(job.id for job in jobs)
                try:
                    outcomes = await self._store.write_once(
                        [job.step for job in jobs], oldest=oldest
                    )
                except HasPassed:
                    for job in jobs:
                        self._start(self._explain(job))
                    continue
                except KeysLocked:
                    for job in jobs:
                        self._start(self._propose_separately(job))
                    continue
                except Exception as error:
                    self._failed(jobs, error)
                    await asyncio.sleep(random.uniform(backoff / 2, backoff))
                    backoff = min(backoff * 2, PAUSE_MOST)
                    continue
                backoff = PAUSE_FIRST
                for job, outcome in zip(jobs, outcomes, strict=True):
                    if outcome.succeeded:
                        self._answered(job, Stands(recorded(job.proposal), ours=True))
                    else:
                        self._start(self._explain(job))
        finally:
            self._steps -= 1

    async def _propose_separately(self, job: Job) -> None:
        """Retry one job of a step that met a lock, so that it delays no other proposal."""
        error: Exception = LogUnavailable("timed out waiting for a lock in the decision log")

        async def attempt(_: float) -> bool:
            nonlocal error
            try:
                (outcome,) = await self._store.write_once([job.step], oldest=job.id)
            except HasPassed:
                return False
            except KeysLocked as locked:
                error = locked
                raise
            except BaseException:
                job.tried = True
                raise
            return outcome.succeeded

        seconds = max(job.give_up_at - asyncio.get_running_loop().time(), PAUSE_MOST)
        try:
            async with asyncio.timeout(seconds):
                is_recorded = await keep_trying(seconds, attempt)
        except Exception as failure:
            for waiting in (job, *job.same):
                _tell(waiting, error if isinstance(failure, TimeoutError) else failure)
            return
        if is_recorded:
            self._answered(job, Stands(recorded(job.proposal), ours=True))
        else:
            await self._explain(job)

    def _next_step(self) -> list[Job]:
        """Dequeue the next jobs that fit in one request, which may write each key only once."""
        jobs: dict[bytes, Job] = {}
        deferred: list[Job] = []
        taken: set[bytes] = set()
        limits = self._store.limits
        size, largest, total = 0, 0, 0
        while self._queue:
            job = self._queue[0]
            size += job.bytes
            largest, total = max(largest, job.operations), total + job.operations
            # A large value costs one more operation.
            operations = total + 1 if limits.each_counts else len(jobs) + largest
            if jobs and (size > limits.bytes or operations + 1 >= limits.operations):
                break
            self._queue.popleft()
            if job.id in jobs:
                jobs[job.id].same.append(job)
            elif job.id in taken or not taken.isdisjoint(job.keys):
                deferred.append(job)
                taken.add(job.id)
            else:
                jobs[job.id] = job
            taken.update(job.keys)
        self._queue.extendleft(reversed(deferred))
        # Jobs that remain queued have already waited.
        self._delay.siblings = 0 if self._queue else len(jobs) - 1
        return list(jobs.values())

    async def _explain(self, job: Job) -> None:
        """Find out why a job was rejected. If nothing blocks it any more, queue it again."""
        try:
            answer = await refusal(self._store, job.new, job.value if job.tried else None)
        except Exception as error:
            for waiter in (job, *job.same):
                _tell(waiter, error)
            return
        if isinstance(answer, BelowHorizon):
            self._horizon = max(self._horizon, key_of(answer.horizon))
        if answer is None:
            self._queue.append(job)
            self._run()
        else:
            self._answered(job, answer)

    def _answered(self, job: Job, answer: Answer) -> None:
        duplicates, job.same = job.same, []
        _settle(job, answer)
        if isinstance(answer, ClaimHeld | LockGone):
            # This does not apply to the duplicates, which may abort or have other claims.
            self._queue.extendleft(reversed(duplicates))
            self._run()
            return
        for duplicate in duplicates:
            _settle(
                duplicate, Stands(answer.record, False) if isinstance(answer, Stands) else answer
            )

    def _failed(self, jobs: list[Job], error: Exception) -> None:
        """Requeue jobs after a transient error, and fail those that cannot be retried in time."""
        waiting = [waiter for job in jobs for waiter in (job, *job.same)]
        for job in waiting:
            job.tried, job.same = True, []
        if not is_passing(error):
            for job in waiting:
                _tell(job, error)
            return
        now = asyncio.get_running_loop().time()
        waiting += self._queue
        self._queue = deque(job for job in waiting if now < job.give_up_at)
        for job in waiting:
            if now >= job.give_up_at:
                _tell(job, error)


def _settle(job: Job, answer: Answer) -> None:
    if not job.future.done():  # its caller was cancelled
        job.future.set_result(answer)


def _tell(job: Job, error: Exception) -> None:
    """Fail a job with its own copy of the error, because each caller adds a traceback to it.

    `nothing_written` is never copied: an earlier attempt may have been written.
    """
    if not job.future.done():
        kind = type(error) if isinstance(error, LogFull | RecordUnreadable) else LogUnavailable
        copy = kind(str(error))
        copy.__cause__ = error
        job.future.set_exception(copy)
