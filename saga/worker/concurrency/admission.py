"""Acquire the resources that one call of a step or compensation needs before it begins.

`driver` passes calls through this *admission*, so that they respect retry delays and concurrency
limits.

A call waits for the rows of the commit that started its saga, its backoff, the threads of its
step's earlier attempts, its limit, the worker's capacity, a thread and a transaction slot, in that
order, and can be cancelled throughout. A call that gets them without a wait just begins. One that
has to wait tells the state machine, which treats it as not made, and begins only when the state
machine agrees. A saga's first call may also have to let newer sagas pass; see `start_gate`.

A long wait is recorded, so that operators and later owners know about it. Its end is then durable
before the call begins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.engine.limiter import ConcurrencySlot
from syncpoint.coordinator.model import RunId, TransactionId, id_time_ms
from syncpoint.coordinator.runtime.scheduling import get_deadline_timer
from syncpoint.coordinator.runtime.workloads import background_workload

from ...core.events import CallAdmitted, CallStep, CallWaiting
from ...core.model import CHILD_STEP_PREFIX, LOCK_STEP, THREAD_WAIT, OperationKind
from ...definition.options import Limit
from ..clock import WorkerClock
from ..row_waits import NOTE_INTERVAL, RowWaits, noting
from ..thread_waits import record_wait, wait_for_threads
from .attempt_threads import find_job
from .capacity import SagaCapacity
from .limits import LimitQueue, StepLimiter
from .start_gate import StartGate
from .thread_pool import SagaThreadPool, StepThread

if TYPE_CHECKING:
    from ..driver import SagaDriver

NOTE_AFTER_SECONDS = 1.0
"""A shorter wait for a limit is not recorded in the journal."""
LOCAL_NOTE_AFTER_SECONDS = 30.0
"""The same for a resource of this process, for which every call of a busy worker waits."""
RENEWAL_INTERVAL = 120.0
"""Seconds between the heartbeats of a call in a long backoff."""
MAX_ATTEMPT_AGE = 30.0
"""A transactional call that has waited for longer gets a new id, which recovery will not abort."""
RESERVATION_SECONDS = 1.0
"""A step that uses no database for this long loses its slot: it may be waiting for another step."""


@dataclass(eq=False, repr=False)
class Admission:
    """Acquires and holds the resources of one call. Used on the coordinator's event loop.

    Attributes:
        call: The call, which gets a new transaction id after a long wait.
        queue: The queue of its limit, while it waits there.
        is_noted: The wait has been passed to the journal.
        is_admitted: It has all resources, so a stopping worker lets it run.
        thread: The thread of a synchronous function.
    """

    driver: SagaDriver
    call: CallStep
    _transactions: TransactionEngine
    _clock: WorkerClock
    _limiter: StepLimiter
    _capacity: SagaCapacity
    _threads: SagaThreadPool
    _row_waits: RowWaits
    _on_wait_ended: Callable[[RunId], None]

    def __post_init__(self) -> None:
        self.queue: LimitQueue | None = None
        self.is_noted = False
        self.is_admitted = False
        self.thread: StepThread | None = None
        self._is_backing_off = False
        self._is_reported = False
        self._is_urgent = False
        self._backoff: asyncio.Timeout | None = None
        self._consent: asyncio.Event | None = None
        self._release_permit: Callable[[], None] | None = None
        self._slot: ConcurrencySlot | None = None

    @property
    def is_idle(self) -> bool:
        """True in a backoff, or a wait for a limit or newer sagas. Those need no capacity slot."""
        gate = self.driver.start_gate
        return self._is_backing_off or self.queue is not None or (gate is not None and gate.is_held)

    async def acquire(
        self, backoff: float | None, limit: Limit | None, key: str, *, needs_thread: bool
    ) -> None:
        """Return when the call may begin. Call `release` afterwards, even if this raises."""
        # The call has its own context, so this also covers the transactions that a step begins.
        background_workload.set(f"saga {self.driver.function_name}")
        if self.driver.calls.starting_commit is not None:
            await self._wait_for_rows(self.driver.calls.starting_commit)
        if backoff is not None and not self._is_urgent:
            await self._back_off(backoff)
        if find_job(self.driver.run, self.call.started.step) is not None:
            self._report()
            note = partial(self._report, THREAD_WAIT)
            await wait_for_threads(self._row_waits, self.driver, self.call, note)
        if (gate := self.driver.start_gate) is None:
            await self._acquire_resources(limit, key, needs_thread)
        else:
            acquire = partial(self._acquire_resources, limit, key, needs_thread)
            await self._pass_gate(gate, acquire, key)
        if (hold := self.driver.calls.hold) is not None:
            await hold.wait()
        self.is_admitted = True
        # The state machine regards a waiting call as not made, and may have given it up.
        if self._is_reported:
            await self._wait_for_consent()
        if self._slot is not None:
            loop = self._transactions.loop
            get_deadline_timer(loop).set(
                self._slot, loop.time() + RESERVATION_SECONDS, self._release_slot
            )
        del self.driver.calls.admissions[self.call.started.step]

    def release(self) -> None:
        """Return the resources. A thread keeps its permit until it ends."""
        self._release_slot()
        if self.thread is not None:
            self.thread.dismiss()
        elif self._release_permit is not None:
            self._release_permit()

    async def wait_for_own_threads(self) -> None:
        """Wait for the threads that the call has left behind."""
        note = partial(record_wait, self.driver, self.call)
        await wait_for_threads(self._row_waits, self.driver, self.call, note)

    def take_slot(self) -> ConcurrencySlot | None:
        """Pass the reserved slot, if any, to the call's transaction, which must release it."""
        slot = self._slot
        self._slot = None
        if slot is not None:
            get_deadline_timer(self._transactions.loop).clear(slot)
            slot.name = self.call.attempt or slot.name
        return slot

    def end_backoff(self) -> None:
        """End or skip the backoff."""
        if self._backoff is not None and not self._is_urgent:
            self._backoff.reschedule(0)
        self._is_urgent = True

    def begin(self, call: CallStep) -> None:
        """Handle the state machine's `BeginCall`."""
        assert self._consent is not None
        self.call = call
        self._consent.set()

    def _report(self, note: str | None = None) -> None:
        self._is_reported = True
        self.driver.post(CallWaiting(self.call.started.step, self.call.operation, note))

    @contextmanager
    def _waiting(
        self, name: str | Callable[[], str], note_after: float = LOCAL_NOTE_AFTER_SECONDS
    ) -> Iterator[None]:
        """Report the wait in this block, and record it if it lasts."""

        def note() -> None:
            self.is_noted = True
            self._report(name if isinstance(name, str) else name())

        # A report would cost an early call a write. A fence finds out whether such a call was made.
        if not (self._is_reported or self.driver.has_early_call):
            self._report()
        with noting(note, min(note_after, self._max_attempt_age), NOTE_INTERVAL):
            yield

    async def _wait_for_rows(self, transaction: TransactionId) -> None:
        visibility = self._transactions.visibility
        with self._waiting(lambda: visibility.describe(transaction), NOTE_AFTER_SECONDS):
            await self.driver.wait_for_rows(transaction)
        self.driver.calls.starting_commit = None

    async def _back_off(self, seconds: float) -> None:
        self._is_backing_off = True
        self._report()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._backoff:
                    while seconds > RENEWAL_INTERVAL:
                        await self._clock.pause(RENEWAL_INTERVAL)
                        self.driver.renew(self.call)
                        seconds -= RENEWAL_INTERVAL
                    await self._clock.pause(seconds)
        finally:
            self._backoff = None
            self._is_backing_off = False

    async def _pass_gate(
        self, gate: StartGate, acquire: Callable[[], Awaitable[None]], key: str
    ) -> None:
        """Run `acquire`, and tell the gate what this call means for the saga's deadline."""
        call = self.call
        if call.operation is not OperationKind.STEP:
            gate.close()
        elif call.failures or call.started.name.startswith(CHILD_STEP_PREFIX):
            gate.discard()
        # A pivot that begins is in time, and the lock step passes the gate while it runs.
        may_be_held = not call.started.kind.pivot and call.started.name != LOCK_STEP
        if not (may_be_held and gate.is_pending and self.driver.machine.timers.is_first_turn):
            await acquire()
            if call.started.kind.pivot:
                gate.close(is_in_time=True)
            return
        while not await gate.try_pass(acquire, key):
            self.release()
            self.thread = None
            self._release_permit = None
            with self._waiting("overload"):
                await gate.hold(self.driver.update_idle)

    async def _acquire_resources(self, limit: Limit | None, key: str, needs_thread: bool) -> None:
        rate = None
        if limit is not None:
            queue = self._limiter.get_queue(limit, key)
            await self._acquire_permit(queue, limit.name)
            if limit.per_second:  # suspended meanwhile, so that no burst builds up behind the call
                rate = queue
                rate.count_delayed(1)
        try:
            await self._acquire_capacity()
            if needs_thread:
                await self._acquire_thread()
            if self.call.attempt is not None and self._transactions.participants:
                await self._acquire_slot(self.call.attempt)
        finally:
            if rate is not None:
                rate.count_delayed(-1)

    async def _acquire_permit(self, queue: LimitQueue, name: str) -> None:
        began = self._transactions.loop.time()
        waiter = queue.join(self.driver.ahead_ms)
        self.queue = queue
        try:
            if not waiter.done():
                with self._waiting(name, NOTE_AFTER_SECONDS):
                    self.driver.update_idle()
                    await asyncio.shield(waiter)
        except BaseException:
            queue.leave(waiter)
            raise
        finally:
            self.queue = None
        self._release_permit = queue.release
        queue.stats.waits.add(self._transactions.loop.time() - began)

    async def _acquire_capacity(self) -> None:
        call = self.call
        run = self.driver.run
        self._on_wait_ended(run)
        is_child = call.started.name.startswith(CHILD_STEP_PREFIX)
        if call.started.name == LOCK_STEP or (is_child and call.operation is OperationKind.STEP):
            return  # it only waits for another saga
        if self.driver.is_started_directly:
            self._capacity.take(run, is_direct=True)
        elif not self._capacity.try_acquire(run):
            with self._waiting("saga_concurrency"):
                await self._capacity.acquire(run, self.driver.ahead_ms)

    async def _acquire_thread(self) -> None:
        function = self.driver.function_name
        self.thread = self._threads.try_acquire_thread(function)
        if self.thread is None:
            with self._waiting("saga_threads"):
                self.thread = await self._threads.acquire_thread(function, self.driver.ahead_ms)
        self.thread.on_exit = self._release_permit

    async def _acquire_slot(self, name: str) -> None:
        limiter = self._transactions.limiter
        self._slot = limiter.try_acquire(name)
        if self._slot is None:
            with self._waiting("max_concurrency"):
                self._slot = await limiter.acquire(name, inf)

    def _release_slot(self) -> None:
        if (slot := self.take_slot()) is not None:
            slot.release()

    @property
    def _max_attempt_age(self) -> float:
        return min(MAX_ATTEMPT_AGE, self._transactions.settings.retention / 4)

    async def _wait_for_consent(self) -> None:
        """Wait for `begin`. The state machine may cancel the call instead."""
        call = self.call
        clock = self._transactions.ids.clock
        age_ms = clock.system_ms() - id_time_ms(call.attempt) if call.attempt else 0
        is_stale = age_ms > self._max_attempt_age * 1000
        self._consent = asyncio.Event()
        self.driver.post(
            CallAdmitted(call.started.step, call.operation, self._clock.now_ms(), is_stale)
        )
        await self._consent.wait()
