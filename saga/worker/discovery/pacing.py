"""Decide when a worker polls the queue; see `queue`.

While the queue is empty, only a few elected processes poll it regularly. The others do so in
occasional short periods, their *turns*; see `coordinator.members.duties`. The elected ones call on
the others through the roster, which those read anyway. The first of them also listens for wake-ups,
once another process has enqueued.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.members.duties import CALL
from syncpoint.coordinator.members.jobs import ElectedJob, Pause, RoundResult
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit, retry_level

from ...log_records import logger
from ...registry import SagaRegistry
from ..election import WorkerElection

MIN_POLL_INTERVAL = 0.01
FULL_POLL_INTERVAL = 0.05
"""Seconds between checks, without I/O, whether a full or draining worker may claim again."""
CALL_SWEEPS = 10
"""Sweep intervals after the last work for which all processes keep polling."""
FREQUENT_POLL_SWEEPS = 50
"""Sweep intervals after the last work for which the first elected process polls frequently."""
FREQUENT_POLLS_PER_SWEEP = 10
"""The first elected process polls twice as often while it has had work within `CALL_SWEEPS`."""
OWN_ENQUEUE_SECONDS = 5.0
"""For this time after an enqueue, a claimed saga is assumed to come from this process."""


class QueuePacer:
    """Paces the polls of one engine, by its recent work and its place in the election."""

    def __init__(
        self, transactions: TransactionEngine, registry: SagaRegistry, election: WorkerElection
    ) -> None:
        self._engine = transactions
        self._registry = registry
        self._election = election
        self._job = ElectedJob(transactions.duties, "saga-queue", self._list_duties)
        self._call = ""
        """The duty that an elected process offers in order to make the others poll."""
        self._worked_at = -inf
        self._enqueued_at = -inf
        self._has_other_senders = False
        self._is_listening = False
        self.is_full = False
        """The last poll had no room for any saga."""
        self._has_more = False
        self._poll_seconds = 0.0

    @property
    def is_busy(self) -> bool:
        """True if this process has recently had work, or an elected one has called on it."""
        return self._is_active or self._call in (self._engine.duties.calls or ())

    @property
    def polls_alone(self) -> bool:
        """True if this is the first elected process, and the others have not been called."""
        duties = self._engine.duties
        return duties.leads(self._call.removeprefix(CALL)) and not duties.is_called(self._call)

    def note_work(self) -> None:
        """Keep polls frequent, also in the other processes."""
        self._worked_at = self._engine.loop.time()

    def note_first_claim(self) -> None:
        """Listen for wake-ups from now on, if another process must have enqueued this saga."""
        self._has_other_senders |= self._worked_at > self._enqueued_at + OWN_ENQUEUE_SECONDS

    def on_room(self) -> None:
        """Claim more immediately if the bound has held sagas back."""
        if self.is_full:
            self._job.wake()

    def on_work(self) -> None:
        """Look at the queue without waiting for the next poll, even if others are elected."""
        self._worked_at = self._engine.loop.time()
        self._job.wake()

    def on_enqueued(self, function: str) -> None:
        """Look at the queue, or wake the processes that run this saga function."""
        self.on_work()
        if self._registry.runs_sagas and function in self._registry.functions:
            self._enqueued_at = self._worked_at
        else:
            self._engine.wakeups.announce(_name_channel(function))

    def on_due_time_set(self) -> None:
        """Look at the queue, into which this process has put a saga."""
        self._job.note(RoundResult.PROGRESS)
        self._job.wake()

    async def run(self, poll: Callable[[], Awaitable[bool]]) -> None:
        """Call `poll` until cancelled, less often the longer it has found nothing.

        It returns whether more sagas may be due, and is then called again immediately.
        """
        try:
            await self._job.run(
                partial(self._run_round, poll),
                self._choose_pause,
                has_own_work=lambda: self._is_active or self._engine.duties.is_called(self._call),
                stand_by=self._stand_by,
                report=_report_failed_poll,
                is_urgent=True,
            )
        finally:
            self._set_listening(False)

    def _set_listening(self, is_listening: bool) -> None:
        self._is_listening = is_listening
        wakeups = self._engine.wakeups
        change = wakeups.subscribe if is_listening else wakeups.unsubscribe
        for name in self._registry.functions:
            change(_name_channel(name), self._on_wakeup)

    def _on_wakeup(self, _: str) -> None:
        self._job.wake()

    @property
    def _is_active(self) -> bool:
        idle_seconds = self._engine.loop.time() - self._worked_at
        return idle_seconds < CALL_SWEEPS * self._engine.settings.sweep_interval

    def _list_duties(self) -> list[str]:
        duty = self._election.name_duty("sagas")
        self._call = CALL + duty
        return [duty, self._call] if self._is_active and self._engine.duties.holds(duty) else [duty]

    async def _run_round(self, poll: Callable[[], Awaitable[bool]]) -> None:
        started_at = self._engine.loop.time()
        self._has_more = False
        try:
            self._has_more = await poll()
        finally:
            self._poll_seconds = self._engine.loop.time() - started_at

    async def _stand_by(self) -> None:
        self._has_more = False
        self._poll_seconds = 0.0

    def _choose_pause(self) -> Pause:
        if self._has_more:
            return Pause(0.0)
        is_first = self._engine.duties.leads(self._call.removeprefix(CALL))
        if self._is_listening != (is_first and self._has_other_senders):
            self._set_listening(not self._is_listening)
        idle_seconds = self._engine.loop.time() - self._worked_at
        interval = self._engine.settings.sweep_interval
        is_standby = self._job.is_holder and not (is_first or self._is_active)
        delay = choose_poll_delay(idle_seconds, interval, is_first=is_first, is_standby=is_standby)
        delay = FULL_POLL_INTERVAL if self.is_full else max(delay, self._poll_seconds)
        # The minimum lets a batch collect, and keeps a stream of wake-ups from spinning.
        return Pause(delay, MIN_POLL_INTERVAL)


def choose_poll_delay(
    idle_seconds: float, sweep_interval: float, *, is_first: bool, is_standby: bool = False
) -> float:
    """Return the pause of a job that last had work `idle_seconds` ago."""
    is_active = idle_seconds < CALL_SWEEPS * sweep_interval
    longest = sweep_interval if is_standby else sweep_interval / 2
    if is_active or (is_first and idle_seconds < FREQUENT_POLL_SWEEPS * sweep_interval):
        longest = sweep_interval / FREQUENT_POLLS_PER_SWEEP
    if is_active and is_first:
        longest /= 2
    return min(max(idle_seconds / 8, MIN_POLL_INTERVAL), longest)


def _name_channel(function: str) -> str:
    return f"queue/{function}"


def _report_failed_poll(error: Exception, failures: int) -> None:
    if not isinstance(error, LogUnavailable):  # scans report an outage
        kind = describe_error_type(error)
        message = "cannot claim sagas now: {error}"
        emit(logger, retry_level(failures), "not-looked", message, error=kind)
