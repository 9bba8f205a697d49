"""Describe the work of this process in its heartbeats.

Other members read the list of in-flight transactions to tell a slow transaction from an abandoned
one. Operators read it too, with the counters, the lock waits and the saga workers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from ..config import Settings
from ..events import Published
from ..members.base import Heartbeat, InFlightTransaction
from ..model import Outcome, Phase, TransactionId
from ..runtime.retry import RetryMode
from ..runtime.scheduling import now_ms
from .branch_sessions import BranchSessionLister
from .deadlocks.detector import DeadlockDetector
from .driver import TransactionDriver
from .ids import IdSource
from .limiter import ConcurrencyLimiter
from .names import TransactionNames
from .participants import OpenParticipants
from .slow_transactions import SlowTransactionWatch
from .statistics.stats import CoordinatorStats, count_stalled

PUBLISH_AFTER_SECONDS = 1.0
MAX_REPORTED_LOCK_WAITS = 100
"""The maximum number of lock waits in a heartbeat."""


class WorkReporter:
    """Counts the outcomes of an engine's transactions, and adds its work to each heartbeat."""

    def __init__(
        self,
        settings: Settings,
        stats: CoordinatorStats,
        *,
        drivers: Mapping[TransactionId, TransactionDriver],
        participants: Callable[[], OpenParticipants],
        unreachable: Collection[str],
        ids: IdSource,
        names: TransactionNames,
        limiter: ConcurrencyLimiter,
        log_limiter: ConcurrencyLimiter,
        deadlocks: DeadlockDetector,
        slow: SlowTransactionWatch,
    ) -> None:
        self.is_daemon = False
        """True if this process only recovers for others and starts no transactions."""
        self.awaited_locks: dict[object, tuple[str, float]] = {}
        """For each task that waits for a lock, the lock's name and the wait's start in loop time.
        """
        self.remote_count = 0
        """How often this process has prepared branches for a caller."""
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._stats = stats
        self._drivers = drivers
        self._participants = participants
        self._unreachable = unreachable
        self._ids = ids
        self._names = names
        self._limiter = limiter
        self._log_limiter = log_limiter
        self._deadlocks = deadlocks
        self._slow = slow
        self._remote_prepared: dict[TransactionId, tuple[float, float]] = {}
        """For each caller's transaction, when to stop listing it and its deadline, in loop time."""
        # A reopened coordinator has already published its counts under another member id.
        is_unused = stats.heartbeat_counters() == CoordinatorStats().heartbeat_counters()
        self._counts_since_ms = now_ms() if is_unused else 0
        self._rejected_before_open = stats.rejected
        self._committed_at = float("-inf")

    @property
    def has_transactions(self) -> bool:
        """True while a transaction runs here, or a caller's transaction must be listed."""
        return bool(self._drivers or self._remote_prepared)

    def track_remote(self, transaction: TransactionId, deadline: float) -> None:
        """List another member's transaction in heartbeats, after preparing branches for it.

        This lasts until that member's own heartbeats list it, so that no sweep treats the branches
        as abandoned.
        """
        self.remote_count += 1
        publish_at = self._loop.time() + PUBLISH_AFTER_SECONDS
        self._remote_prepared[transaction] = (
            publish_at + 2 * self._settings.heartbeat_interval,
            deadline,
        )

    def untrack_remote(self, transaction: TransactionId) -> None:
        """Stop listing a transaction whose owner has reported its outcome."""
        self._remote_prepared.pop(transaction, None)

    def count_outcome(self, driver: TransactionDriver) -> None:
        """Add a transaction that has ended, or is being abandoned, to the statistics."""
        # Only the transactions that began here retry indefinitely.
        if driver.retry_policy is RetryMode.FOREVER:
            now = self._loop.time()
            outcome = driver.outcome
            self._stats.ended[outcome] += 1
            self._stats.durations.add(now - driver.started_at)
            if outcome is Outcome.COMMITTED:
                self._committed_at = now
            elif outcome is Outcome.ABORTED and driver.has_failed:
                self._stats.failed += 1
            if driver.is_internal:
                self._stats.internal.add(outcome, now - driver.started_at, driver.has_failed)
        elif driver.core.phase is Phase.ENDED:  # otherwise the next sweep retries
            self._stats.recovered[driver.outcome] += 1

    def describe(self, heartbeat: Heartbeat) -> Heartbeat:
        """Return the heartbeat with the current work, which publishes the ids that it lists."""
        now = self._loop.time()
        lister = BranchSessionLister(self._participants(), self._slow.identified)
        in_flight = self._publish_in_flight(now, lister)
        calls = [
            _describe_flight(each.driver, now, lister)
            for each in self._deadlocks.list_open(now - PUBLISH_AFTER_SECONDS)
            if each.is_callee and each.driver.core.branches
        ]
        running = [
            (now - driver.started_at, driver.deadline - driver.started_at)
            for driver in self._drivers.values()
            if driver.retry_policy is RetryMode.FOREVER
        ]
        self._stats.stalled = count_stalled(running, now - self._committed_at)
        self._stats.slot_wait = self._limiter.longest_wait
        rejected = self._limiter.rejected + self._log_limiter.rejected
        self._stats.rejected = self._rejected_before_open + rejected
        return replace(
            heartbeat,
            in_flight=in_flight,
            calls=calls,
            counters=self._stats.heartbeat_counters(),
            transaction_count=len(running),
            is_daemon=self.is_daemon,
            reports_waits=self._settings.deadlock_timeout > 0,
            service=self._names.service,
            awaited_locks=self._lock_waits(now),
            failure_detection_timeout=float(self._settings.failure_detection_timeout),
            stalled=self._stats.stalled,
            slot_wait=self._stats.slot_wait,
            newest_id=self._ids.newest,
            unreachable=tuple(sorted(self._unreachable)),
            counts_since_ms=self._counts_since_ms,
            saga_workers=tuple(describe() for describe in self._stats.sagas.workers.values()),
            saga_slots=self._settings.saga_concurrency * len(self._stats.sagas.used_slots),
            saga_slots_used=sum(count() for count in self._stats.sagas.used_slots.values()),
        )

    def _publish_in_flight(
        self, now: float, lister: BranchSessionLister
    ) -> list[InFlightTransaction]:
        in_flight = []
        participants = self._participants()
        activity = self._deadlocks.list_activity(now - PUBLISH_AFTER_SECONDS)
        for driver in self._drivers.values():
            # A listed id needs a recorded commit. Leave out the short transactions, which
            # would pay for a record, and those that cannot have one.
            if (
                now - driver.started_at < PUBLISH_AFTER_SECONDS
                or driver.core.phase is Phase.ONE_PHASE
                or participants.prepare_support.must_stay_private(driver.core)
            ):
                continue
            if driver.core.private and not driver.core.decided:
                # Anyone who can read the id may request an abort, so the commit must be recorded.
                driver.post(Published(by_heartbeat=True))
            flight = _describe_flight(driver, now, lister)
            in_flight.append(replace(flight, activity=activity.get(driver)))
        self._remote_prepared = {
            name: entry for name, entry in self._remote_prepared.items() if entry[0] > now
        }
        for name, (_, deadline) in self._remote_prepared.items():
            in_flight.append(
                InFlightTransaction(name, max(deadline - now, 0.0), Phase.PREPARING.value)
            )
        return in_flight

    def _lock_waits(self, now: float) -> dict[str, float]:
        """Return the longest current wait, in seconds, for each awaited lock."""
        waits = sorted(self.awaited_locks.values(), key=lambda wait: -wait[1])
        return {name: now - since for name, since in waits[-MAX_REPORTED_LOCK_WAITS:]}


def _describe_flight(
    driver: TransactionDriver, now: float, lister: BranchSessionLister
) -> InFlightTransaction:
    branches = driver.core.branches
    return InFlightTransaction(
        driver.core.id,
        max(driver.deadline - now, 0.0),
        driver.core.phase.value,
        tuple(branch.participant for branch in branches),
        driver.locks,
        description=driver.encode_description(),
        sessions=lister.list_sessions(branches),
        own_locks=driver.own_locks,
        called=tuple(each.participant for each in branches if each.id in driver.remote_branches),
    )
