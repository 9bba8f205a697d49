"""`SlotAdmission`: how one transaction gets and returns its slot of the concurrency limiter.

A *slot* permits a transaction to use the databases. A transaction has none until a participant
calls `GlobalTransaction.admit` before taking a connection. These sources are then tried in order:

1. A saga's transactional step takes over the slot that its worker has reserved, unless that brief
   reservation has expired. The step owns the slot even if a transaction nested in it asks first.
2. A nested transaction (`requires_new`) shares the slot of the one directly around it. If that has
   none, the nested one tries 3 and 4, and owns the slot that it gets.
3. The limiter has a free slot.
4. The transaction waits in `wait_for_slot`, and aborts with `Overloaded` if none becomes free
   before its deadline, or if the limiter rejects it earlier.

Only the owner returns a slot, at the first of these moments:

- `RunningTransaction.conclude` ends, after a commit or a rollback. That is the normal end, and also
  follows the deadline of an asynchronous body, which is cancelled.
- The deadline of a body in a thread passes, because that thread may never return; see
  `RunningTransaction.schedule_expiry`. A called service has the same timer.
- A step has committed, but its second phase is slow; see `saga.worker.steps.commit_watch`.
- A called service has voted, in `remote.CalleeTransaction.vote`. It has used its own process's
  limiter, and its prepared branches need no slot while they wait for the caller's decision.
"""

from __future__ import annotations

from collections.abc import Callable
from logging import DEBUG

from ..engine.driver import TransactionDriver
from ..engine.limiter import ConcurrencyLimiter, ConcurrencySlot
from ..engine.overload import LONG_WAIT_FRACTION
from ..errors import Overloaded, TransactionError
from ..model import Phase
from ..runtime.scheduling import Mutex

TakeSlot = Callable[[], ConcurrencySlot | None]


class SlotAdmission:
    """The concurrency slot that all tasks of one transaction share. Use it on the event loop."""

    slot: ConcurrencySlot | None = None
    """The slot, once admitted. It stays set after its release, which may be repeated."""
    seconds_after = 0.0
    """In a called service, the time that its caller needs after the response."""
    _owns_slot = False
    _waited = 0.0
    _outer: SlotAdmission | None = None
    _take_reserved: TakeSlot | None = None
    _mutex: Mutex | None = None
    """Held by the task that waits for the slot."""

    def __init__(self, limiter: ConcurrencyLimiter, driver: TransactionDriver) -> None:
        self._limiter = limiter
        self._driver = driver

    def nest_in(self, outer: SlotAdmission) -> None:
        """Share the slot of the suspended transaction that waits for this one."""
        self._outer = outer

    def use_reserved(self, take_slot: TakeSlot | None) -> None:
        """Prefer the slot for which a saga's step has already waited, if it still has one."""
        self._take_reserved = take_slot

    def leave_time(self, seconds_after: float) -> None:
        """Under overload, wait only so long that the caller has this much time afterwards."""
        self.seconds_after = seconds_after

    def try_admit(self) -> bool:
        """Get a slot if that needs no wait, and return True if the transaction has one."""
        holder = self._outer or self
        if holder._take_reserved is not None and holder.slot is None and not holder._is_over:
            holder.slot = holder._take_reserved()
            holder._owns_slot = holder.slot is not None
        if self.slot is None:
            self.slot = holder.slot
        if self.slot is not None:
            return True
        driver = self._driver
        if self._mutex is None and driver.core.phase is Phase.ACTIVE:
            self.slot = self._limiter.try_acquire(driver.core.id, driver.name.description.name)
            self._owns_slot = self.slot is not None
        return self._owns_slot

    async def wait_for_slot(
        self, deadline: float, doom: Callable[[Overloaded], None], *, has_connection: bool
    ) -> None:
        """Wait for a slot. `has_connection` refers to the application's own pool.

        Raises:
            Overloaded: It got no slot in time to finish by `deadline`. Also passed to `doom`,
                since a body that catches it must not commit the rest of its work.
            TransactionError: The transaction ended during the wait.
        """
        self._mutex = self._mutex or Mutex()
        async with self._mutex:
            if self.slot is None:
                try:
                    self.slot = await self._acquire(deadline, has_connection)
                except Overloaded as error:
                    error.transaction_id = self._driver.core.id
                    self._driver.event_logger.log(
                        DEBUG, "not-admitted", "{reason}", reason=str(error)
                    )
                    doom(error)
                    raise
                self._owns_slot = True

    async def _acquire(self, deadline: float, has_connection: bool) -> ConcurrencySlot:
        driver = self._driver
        transaction_id = driver.core.id
        started = self._limiter.clock()
        try:
            slot = await self._limiter.acquire(
                transaction_id,
                deadline,
                driver.name.description.name,
                has_connection=has_connection,
                seconds_after=self.seconds_after,
            )
        except TimeoutError as error:
            raise Overloaded(str(error), timed_out=True) from error
        self._waited = slot.acquired_at - started
        # If the transaction ended during the wait, nothing else will release this slot.
        if self._is_over:
            slot.release()
            raise TransactionError(f"transaction {transaction_id} is over: nothing can enlist")
        return slot

    def describe_long_wait(self, timeout: float) -> str:
        """Describe the wait for the slot if it took much of `timeout`, or else return ""."""
        if self._waited <= LONG_WAIT_FRACTION * timeout:
            return ""
        return f"it spent {self._waited:.3g} s waiting for a transaction slot in this busy process"

    @property
    def _is_over(self) -> bool:
        return self._driver.core.phase is not Phase.ACTIVE

    def get_lendable_slot(self) -> ConcurrencySlot | None:
        """Return the transaction's slot, or else the outer one's. May be called in any thread."""
        return self.slot or (self._outer.slot if self._outer else None)

    def release(self) -> None:
        """Return the slot to the limiter, unless it belongs to the outer transaction."""
        if self._owns_slot and self.slot is not None:
            self.slot.release()
