"""The engine that owns the running transactions of one open coordinator.

An engine runs on one event loop from `start` to `stop`. It generates ids, keeps a driver for each
transaction, writes completion records in batches, and sends heartbeats that list its in-flight
transactions.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
import time
from collections.abc import Collection, Coroutine, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from uuid_utils import uuid7

from syncpoint.coordinator import tracing
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.engine import transaction_log
from syncpoint.coordinator.engine.checked_clock import CheckedClock
from syncpoint.coordinator.engine.driver import Driver, Surroundings
from syncpoint.coordinator.engine.gate import Gate
from syncpoint.coordinator.engine.measures import Measures
from syncpoint.coordinator.engine.sweep import Case
from syncpoint.coordinator.engine.unlisted import UnlistedParticipant
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogFull,
    LogUnavailable,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.events import AbortRequested, Published
from syncpoint.coordinator.log.base import CarriedLog, Log, LogIdentity, Mark, Stands
from syncpoint.coordinator.log.lowered_horizon import tag_id
from syncpoint.coordinator.members.base import Beat, DrainOrder, InFlight, Members
from syncpoint.coordinator.model import (
    BranchId,
    Claim,
    MemberId,
    Outcome,
    Phase,
    TransactionId,
    id_floor,
    id_time_ms,
)
from syncpoint.coordinator.participant import Bounded, Carrier, Participant, Prompt
from syncpoint.coordinator.protocol import Transaction
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.logs import log_event, log_transaction, retry_level
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.retry import Patience

logger = logging.getLogger("syncpoint.engine")

MARKS_INTERVAL_SECONDS = 0.2
PUBLISHED_AFTER_SECONDS = 1.0
GATE_MOST = 1000
"""The concurrency limit if no participant sets one."""
UNRECORDED_MOST = 1000
ASKED_AGAIN_SECONDS = 5.0
"""How long the list of members is cached when no change is signaled."""
AWAITED_MOST = 100
"""The maximum number of lock waits in a heartbeat."""


def draw_member_id() -> MemberId:
    """Generate a member id for one opening of a coordinator."""
    return MemberId(secrets.token_hex(8))


def _draw_branch_ids() -> Iterator[BranchId]:
    """Yield random branch ids, fetching randomness in batches to save system calls."""
    while True:
        digits = os.urandom(8 * 64).hex()
        for offset in range(0, len(digits), 16):
            yield BranchId(digits[offset : offset + 16])


def now_ms() -> int:
    """Return the wall clock in Unix milliseconds. For ids and display, never for safety."""
    return int(time.time() * 1000)


UNANSWERED = LogUnavailable, ConfigurationError
"""The errors raised when the log does not respond or no longer accepts this process."""


_goes_on: ContextVar[bool] = ContextVar("syncpoint_goes_on", default=False)


def go_on() -> None:
    """Let the calling task start transactions on a drained member, to finish earlier work."""
    _goes_on.set(True)


class Duty:
    """The drain order that this member follows, and the orders that it has issued to others.

    An order is repeated in the issuer's heartbeats until the target acknowledges it in its own.
    Orders therefore reach members on any machine, and nothing is persisted: a restarted process is
    a new member.
    """

    def __init__(self, member: MemberId) -> None:
        self._member = member
        self.obeys = DrainOrder()
        self.given: dict[MemberId, DrainOrder] = {}

    def hear(self, alive: Mapping[MemberId, Beat]) -> bool:
        """Process the members' heartbeats. Return True if this member received a new order."""
        self.given = {
            member: order
            for member, order in self.given.items()
            if member in alive and alive[member].obeys.number < order.number
        }
        orders = (heartbeat.orders.get(self._member, self.obeys) for heartbeat in alive.values())
        latest = max(orders, key=lambda candidate: candidate.number, default=self.obeys)
        if latest.number <= self.obeys.number:
            return False
        self.obeys = latest
        return True

    def refuse_new_work(self, operation: str) -> None:
        """Raise a retryable `TransactionAborted` naming `operation` if this member is drained."""
        if self.obeys.drains and not _goes_on.get():
            raise TransactionAborted(
                f"{operation} cannot begin here: {self.obeys.by} has drained this process "
                f"({self.obeys.reason}); another one can run it",
                retryable=True,
            )


class Without:
    """A `DriverContext` in which some participants are replaced by circuit breakers."""

    def __init__(self, context: Surroundings, unlisted: Mapping[str, UnlistedParticipant]) -> None:
        self.participants: Mapping[str, Any] = {**context.participants, **unlisted}
        self.prompt: Mapping[str, Prompt] = {
            name: participant
            for name, participant in context.prompt.items()
            if name not in unlisted
        }
        self.carriers: Mapping[str, Carrier] = {}
        self.log = context.log
        self.measures = context.measures
        self.retry_first = context.retry_first
        self.retry_most = context.retry_most
        self.mark = context.mark
        self.ended = context.ended


class Engine:
    """The running transactions of one open coordinator."""

    def __init__(
        self,
        log: Log,
        identity: LogIdentity,
        members: Members,
        member: MemberId,
        participants: Mapping[str, Participant],
        settings: Settings,
        stats: Measures | None = None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.log = log
        self.identity = identity
        self.members = members
        self.member = member
        self.participants: Mapping[str, Participant] = {}
        self.prompt: Mapping[str, Prompt] = {}
        self.carriers: Mapping[str, Carrier] = {}
        for participant in participants.values():
            self.join(participant)
        self.settings = settings
        self.measures = stats or Measures()
        self.payloads = Payloads()
        self.retry_first = settings.retry_first
        self.retry_most = settings.retry_most
        self.gate = Gate(settings.active_most, most=self._at_once())
        self.members_seen = 1
        self.known: Mapping[MemberId, Beat] = {}
        """The live members and their heartbeats, as last read."""
        self._asked = float("-inf")
        self.sweeps = False
        """True if this process runs periodic recovery sweeps."""
        self.is_daemon = False
        """True if this process only recovers for others and starts no transactions."""
        self.duty = Duty(member)
        self.drivers: dict[TransactionId, Driver] = {}
        self._answered: dict[TransactionId, tuple[float, float]] = {}
        self._unrecorded: dict[TransactionId, Transaction] = {}
        self.branch_ids = _draw_branch_ids()
        self.newest = id_floor(identity.created_ms)
        self.horizon = id_floor(identity.created_ms)
        self.clock = CheckedClock(now_ms)
        self._latest_clock_ms = 0
        self._marks: list[Mark] = []
        self._is_marked = asyncio.Event()
        self._beats = 0
        self._closing = False
        self.awaited_locks: dict[object, tuple[str, float]] = {}
        """For each task that waits for a lock, the lock's name and the wait's start in loop time.
        """
        self.releasing: set[tuple[str, TransactionId]] = set()
        """The names and tickets of the locks whose release the log has not confirmed yet."""
        self._retries: set[asyncio.Task[None]] = set()
        self._unheard: LogUnavailable | None = None
        """The error of the last heartbeat. Decisions would fail too, leaving branches prepared."""
        self._idle = asyncio.Event()
        self._background: list[asyncio.Task[None]] = []

    def join(self, participant: Participant) -> None:
        """Make an open participant available to transactions."""
        self.participants = {**self.participants, participant.name: participant}
        if isinstance(participant, Prompt):
            self.prompt = {**self.prompt, participant.name: participant}
        location = self.log.home if isinstance(self.log, CarriedLog) else None
        if (
            location
            and isinstance(participant, Carrier)
            and participant.identity == location.identity
        ):
            self.carriers = {**self.carriers, participant.name: participant}

    async def start(self) -> None:
        """Join the cluster, and start the heartbeat and completion tasks."""
        await self.members.join(self.member, self._beat())
        # Read after joining, so that from here on our clock holds the horizon back.
        self.horizon = (await self.log.read(self.newest)).horizon
        await self.refresh_clock()
        self._background = [
            self.loop.create_task(self._keep_beating()),
            self.loop.create_task(self._keep_marking()),
        ]

    async def refresh_clock(self) -> None:
        """Compare the local clock with the servers' clocks, unless that was done recently."""
        await self.clock.refresh(self.log, self.participants.values(), id_time_ms(self.horizon))

    async def stop(self) -> None:
        """Reject new transactions, abort active ones, wait for phase two, and leave the cluster."""
        self._closing = True
        for driver in list(self.drivers.values()):
            if driver.core.phase is Phase.ACTIVE:
                reason = "the coordinator is closing"
                driver.story.abort_requested(logging.INFO, reason)
                driver.post(AbortRequested(reason, retryable=True))
        await self._drain()
        tasks = [*self._background, *self._retries]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        try:
            await self.write_marks()
            await self.members.leave()
        except UNANSWERED as error:
            message = "closing before the last completion records are written: %s"
            log_event(logger, logging.WARNING, "marks-late", message, error, error=str(error))

    async def _drain(self) -> None:
        if self.drivers:
            count = len(self.drivers)
            message = "waiting for %d transactions to end"
            log_event(logger, logging.INFO, "draining", message, count, count=count)
            self._idle.clear()
            try:
                async with asyncio.timeout(self.settings.drain_timeout):
                    await self._idle.wait()
            except TimeoutError:
                for driver in self.drivers.values():
                    message = "has not ended before closing; recovery will end it"
                    log_transaction(logger, logging.WARNING, driver.core.id, "left", message)
        for driver in list(self.drivers.values()):
            self._count(driver)
            driver.abandon()

    # Transactions.

    def draw(self) -> TransactionId:
        """Generate an id for a new transaction.

        Raises:
            TransactionError: The coordinator is closing.
            LogUnavailable: The log is unreachable or full, or the clock is so far behind the
                horizon that the log would reject the decision.
        """
        if self._closing:
            raise TransactionError("the coordinator is closing: no transaction can begin")
        if self.log.full:
            raise LogFull(f"no transaction can begin: {self.log.full}")
        if self._unheard is not None:
            kind = LogFull if isinstance(self._unheard, LogFull) else LogUnavailable
            raise kind(f"no transaction can begin: {self._unheard}")
        transaction = tag_id(TransactionId(str(uuid7())), self.identity.former_horizon_ms)
        self._refuse_near_horizon(transaction)
        self.newest = max(self.newest, transaction)
        return transaction

    def begin(
        self,
        timeout: float,
        claims: tuple[Claim, ...] = (),
        transaction: TransactionId | None = None,
    ) -> Driver:
        """Start driving a transaction with a deadline `timeout` seconds from now.

        Unless a freshly generated id is given, this calls `generate_id` and raises its errors.
        """
        transaction = transaction or self.draw()
        deadline = self.loop.time() + timeout
        driver = Driver(self, Transaction(transaction, claims=claims), deadline=deadline)
        if transaction_log.logger.isEnabledFor(logging.DEBUG):
            driver.tell_in_full(timeout, claims)
        tracing.watch(driver)
        self.drivers[transaction] = driver
        return driver

    def _refuse_near_horizon(self, transaction: TransactionId) -> None:
        """Raise `LogUnavailable` if the id's timestamp is too close to the log's horizon."""
        # A horizon that has never moved is the log's creation time, which may be very recent.
        id_ms, horizon_ms = id_time_ms(transaction), id_time_ms(self.horizon)
        moved = horizon_ms > self.identity.created_ms
        margin_ms = int(self.settings.retention * 500)
        if id_ms < self._latest_clock_ms - margin_ms:
            # Heartbeats sent before the clock was set back may have raised the horizon.
            raise LogUnavailable(
                f"this clock says {_shown(id_ms)}, but it has said "
                f"{_shown(self._latest_clock_ms)} before: correct it and begin again"
            )
        if id_ms < horizon_ms + (margin_ms if moved else 0):
            raise LogUnavailable(
                f"this clock says {_shown(id_ms)}, but the log has forgotten everything before "
                f"{_shown(horizon_ms)}: one of the cluster's clocks is wrong; correct it and begin "
                "again. If a clock was ahead, run `syncpoint log restored --clock-was-ahead`"
            )

    def remember_unrecorded(self, core: Transaction) -> None:
        """Remember a transaction whose id became known too late for its outcome to be recorded."""
        self._unrecorded[core.id] = core
        if len(self._unrecorded) > UNRECORDED_MOST:
            del self._unrecorded[next(iter(self._unrecorded))]

    def unrecorded(self, transaction: TransactionId) -> Outcome | None:
        """Return the locally known outcome of a transaction without a record, or None for others.

        The outcome is UNKNOWN during a one-phase commit, and after the database has lost track of
        it. Recording an abort for any of these transactions could contradict what happened.
        """
        driver = self.drivers.get(transaction)
        if driver is not None and driver.core.phase is Phase.ONE_PHASE:
            return Outcome.UNKNOWN
        core = self._unrecorded.get(transaction)
        return None if core is None else core.outcome or Outcome.UNKNOWN

    async def recover(
        self,
        case: Case,
        unlisted: Mapping[str, UnlistedParticipant] | None = None,
        *,
        seconds: float | None = None,
    ) -> Driver:
        """Drive a transaction found by a sweep as far as is possible now.

        Requests to the participants in `unlisted` use their circuit breakers. After `seconds`
        (default: `timeout_max`) the call returns, and the driver continues in the background.
        """
        core = Transaction.in_doubt(case.transaction, case.branches)
        context = Without(self, unlisted) if unlisted else self
        driver = Driver(context, core, patience=Patience.ONCE)
        if case.record is not None:
            driver.stands = Stands(case.record, ours=False)
        if transaction_log.logger.isEnabledFor(logging.DEBUG):
            driver.tell_in_full()
        self.drivers[case.transaction] = driver
        try:
            driver.post(AbortRequested("found by recovery"))
        except BaseException:
            self.ended(driver)
            raise
        await driver.until_over(self.settings.timeout_max if seconds is None else seconds)
        return driver

    def answered(self, transaction: TransactionId, deadline: float) -> None:
        """List another member's transaction in heartbeats, after preparing branches for it.

        This lasts until that member's own heartbeats list it, so that no sweep treats the branches
        as abandoned.
        """
        publish_at = self.loop.time() + PUBLISHED_AFTER_SECONDS
        self._answered[transaction] = publish_at + 2 * self.settings.beat_interval, deadline

    def told(self, transaction: TransactionId) -> None:
        """Stop listing a transaction whose owner has reported its outcome."""
        self._answered.pop(transaction, None)

    def _at_once(self) -> int:
        """Return the smallest participant limit, so admitted transactions never wait on a pool."""
        bounds = [
            participant.at_once
            for participant in self.participants.values()
            if isinstance(participant, Bounded)
        ]
        return min(bounds, default=GATE_MOST)

    def mark(self, mark: Mark) -> None:
        if not self._marks:
            self._is_marked.set()
        self._marks.append(mark)

    def ended(self, driver: Driver) -> None:
        if self.drivers.get(driver.core.id) is driver:
            del self.drivers[driver.core.id]
            self._count(driver)
        if not self.drivers:
            self._idle.set()

    def _count(self, driver: Driver) -> None:
        if driver.patience is Patience.FOR_EVER:
            self.measures.ended[driver.outcome] += 1
            self.measures.took.add(self.loop.time() - driver.born)
        elif driver.core.phase is Phase.ENDED:  # otherwise the next sweep retries
            self.measures.recovered[driver.outcome] += 1

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Beat]:
        """Read the live members' heartbeats, and apply any drain order addressed to this member."""
        self.known, self._asked = await self.members.alive(promptly=promptly), self.loop.time()
        if self.duty.hear(self.known):
            order = self.duty.obeys
            message = "%s, as ordered by %s: %s"
            arguments = (
                "drained" if order.drains else "resumed",
                order.by,
                order.reason,
            )
            fields = {"drains": order.drains, "by": order.by, "reason": order.reason}
            log_event(logger, logging.WARNING, "ordered", message, *arguments, **fields)
        return self.known

    async def living(self) -> Collection[MemberId]:
        """Return the live members, from the cache unless it is stale or a change was signaled."""
        if self.members.has_news() or self.loop.time() - self._asked > ASKED_AGAIN_SECONDS:
            await self.alive(promptly=True)
        return self.known.keys()

    # Background work.

    @property
    def is_heartbeat_failing(self) -> bool:
        """True from a failed heartbeat until the next successful one. No transaction can start."""
        return self._unheard is not None

    def run_until_closed(self, work: Coroutine[object, None, None]) -> None:
        """Run `work` in a task that is cancelled when the engine stops."""
        task = self.loop.create_task(work)
        self._retries.add(task)
        task.add_done_callback(self._retries.discard)
        if self._closing:
            task.cancel()

    async def _keep_beating(self) -> None:
        failures = 0
        while True:
            await asyncio.sleep(self.settings.beat_interval)
            self.gate.most = self._at_once()
            try:
                await self.members.beat(self._beat())
                if not self.sweeps:  # sweeps refresh the members themselves
                    await self.living()
                self._unheard, failures = None, 0
            except UNANSWERED as error:
                if isinstance(error, ConfigurationError):
                    error = LogUnavailable(str(error))
                self._unheard = error
                failures += 1
                message = "this process could not report that it is alive: %s"
                log_event(
                    logger, retry_level(failures), "no-beat", message, error, error=str(error)
                )

    def _beat(self) -> Beat:
        now = self.loop.time()
        clock_ms = now_ms()
        self._latest_clock_ms = max(self._latest_clock_ms, clock_ms)
        self._beats += 1
        in_flight = []
        for driver in self.drivers.values():
            if now - driver.born < PUBLISHED_AFTER_SECONDS or driver.core.phase is Phase.ONE_PHASE:
                continue
            if driver.core.private and not driver.core.decided:
                # Anyone who can read the id may request an abort, so the commit must be recorded.
                driver.post(Published())
            branches = tuple(branch.participant for branch in driver.core.branches)
            remaining = max(driver.deadline - now, 0.0)
            phase = driver.core.phase.value
            in_flight.append(InFlight(driver.core.id, remaining, phase, branches, driver.locks))
        self._answered = {name: entry for name, entry in self._answered.items() if entry[0] > now}
        for name, (_, deadline) in self._answered.items():
            in_flight.append(InFlight(name, max(deadline - now, 0.0), Phase.PREPARING.value))
        swept = tuple(self.participants) if self.sweeps else ()
        return Beat(
            clock_ms,
            self._beats,
            in_flight,
            swept,
            self.measures.tally(),
            self.duty.obeys,
            self.duty.given,
            sum(entry.patience is Patience.FOR_EVER for entry in self.drivers.values()),
            socket.gethostname(),
            os.getpid(),
            self.is_daemon,
            reads_notes=True,
            awaits=self._awaits(now),
            failure_detection_timeout=float(self.settings.failure_detection_timeout),
        )

    def _awaits(self, now: float) -> dict[str, float]:
        """Return the longest current wait, in seconds, for each awaited lock."""
        waits = sorted(self.awaited_locks.values(), key=lambda wait: -wait[1])
        return {name: now - since for name, since in waits[-AWAITED_MOST:]}

    async def _keep_marking(self) -> None:
        failures = 0
        while True:
            await self._is_marked.wait()
            await asyncio.sleep(MARKS_INTERVAL_SECONDS)
            try:
                await self.write_marks()
                failures = 0
            except UNANSWERED as error:
                failures += 1
                message = "completion records are delayed: %s"
                log_event(
                    logger, retry_level(failures), "marks-late", message, error, error=str(error)
                )

    async def write_marks(self) -> None:
        """Write the queued completion records. On `LogUnavailable` they stay queued."""
        completions, self._marks = self._marks, []
        self._is_marked.clear()
        if not completions:
            return
        failpoint.reach("forget:before", self)
        try:
            await self.log.finish(completions)
        except UNANSWERED:
            self._marks = completions + self._marks
            self._is_marked.set()
            raise
        failpoint.reach("forget:after", self)


def _shown(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(unix_ms / 1000))
