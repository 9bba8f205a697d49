"""Concurrency and rate limits on steps, shared by all processes of a log.

A limit from `Sagas.limit` bounds the calls of steps across all workers, so they must agree through
the log on which of them may make a call.

Each limit, or each key of one, is stored like a lock: as the attempt of a key that no commit
claims, changed by compare-and-set and purged by age. In place of one holder it has a `Ledger`, so
that a large limit costs no more than a small one.

*Concurrency.* A process with calls has a *share* in the ledger, and admits its queued calls in
order while the share has room, without a write. It stops using permits before it writes that it
returns them, and uses new ones only after that write is confirmed. Processes get equal shares as
far as they need them, and take turns with the remainder. A share is removed when its process has
certainly ended, or has not renewed it for `LEASE_SECONDS` by the observer's clock. Its holder stops
admitting calls before then, so a paused process exceeds the limit only by calls already admitted.

*Rate.* The ledger has the time of the next free start. A process reserves evenly spaced starts, at
most `WINDOW_MS` of them at a time, and loses those that it cannot use promptly. The rate thus
depends on the clocks: one that is ahead by a second can add a second's calls.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from contextvars import Context
from math import ceil, inf
from uuid import UUID

import msgspec
from msgspec.structs import replace
from uuid_utils import uuid7

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.locks.acquire import ticket_after
from syncpoint.coordinator.log.base import KeyAttempt
from syncpoint.coordinator.model import Claim, MemberId, TransactionId
from syncpoint.coordinator.runtime.log_setup import (
    describe_error_type,
    emit,
    retry_level,
)
from syncpoint.coordinator.runtime.retry import exponential_delay, jitter
from syncpoint.coordinator.runtime.scheduling import run_background_job

from ...definition.options import Limit
from ...definition.step import StepDefinition
from ..clock import CancellableTimer, WorkerClock
from .backlog import derive_due_time
from .priority import WaiterQueue

logger = logging.getLogger("syncpoint.sagas")

LIMITS = "limit"
"""The key space of ledgers."""

LEASE_SECONDS = 30.0
RENEW_SECONDS = 10.0
ADMIT_SECONDS = 20.0
"""For how long after it began to renew its share a process admits calls."""
TURN_SECONDS = 1.0
POLL_SECONDS = 0.1
MAX_POLL_SECONDS = 5.0
MAX_PROMPT_QUEUES = 20
"""With more limits and keys in use, each is polled less often."""
MAX_REQUESTS = 16

WINDOW_MS = 250
MAX_LATE_MS = 100
MAX_SKEW_MS = 10_000


class Share(msgspec.Struct, frozen=True, array_like=True):
    """The part of a concurrency limit that one queue has.

    Attributes:
        concurrency: The limit in its process's code. The lowest one applies to all shares.
        wanted: Its running and waiting calls, up to `concurrency`.
        held: The permits that no other queue may use.
        version: Rises with each write, which renews the lease.
    """

    queue: str
    member: MemberId
    concurrency: int
    wanted: int = 0
    held: int = 0
    version: int = 0


class Ledger(msgspec.Struct, frozen=True, array_like=True):
    """The shares of a limit in order of precedence, and the time of its next free start."""

    shares: tuple[Share, ...] = ()
    next_ms: float = 0.0


def divide_permits(shares: Sequence[Share]) -> list[int]:
    """Return the permits that each share is due: equal numbers, and the remainder to the first."""
    left = min(share.concurrency for share in shares)
    due = [0] * len(shares)
    while left and (short := [i for i, share in enumerate(shares) if due[i] < share.wanted]):
        each = max(left // len(short), 1)
        for index in short:
            added = min(each, shares[index].wanted - due[index], left)
            due[index] += added
            left -= added
    return due


def count_usable(shares: Sequence[Share], own: int) -> int:
    """Return the permits that share `own` may use now. Earlier shares get free permits first."""
    due = divide_permits(shares)
    taken = sum(max(share.held, due[index]) for index, share in enumerate(shares[:own]))
    taken += sum(share.held for share in shares[own + 1 :])
    return max(min(due[own], min(share.concurrency for share in shares) - taken), 0)


def is_favored(shares: Sequence[Share], own: int) -> bool:
    """Return whether share `own` is due more than another one that needs more."""
    due = divide_permits(shares)
    return any(due[index] < min(share.wanted, due[own]) for index, share in enumerate(shares))


def derive_key(step: StepDefinition, arguments: bytes) -> str:
    """Return a digest of a call's limit key, which may be personal data, or an empty string.

    Raises:
        ConfigurationError: `limit_key` failed.
        TransactionError: The arguments no longer match the annotations.
    """
    if step.options.limit_key is None:
        return ""
    args, kwargs = step.arguments_codec.decode(arguments)
    try:
        key: object = step.options.limit_key(*args, **kwargs)
    except Exception as error:
        raise ConfigurationError(
            f"the limit_key of {step.display_name} raised {describe_error_type(error)}: give a "
            "function that takes the same arguments as the step and returns a string"
        ) from error
    if not isinstance(key, str | int | UUID):
        raise ConfigurationError(
            f"the limit_key of {step.display_name} returned {type(key).__name__}: return a "
            "string, an integer or a UUID"
        )
    return hashlib.sha256(str(key).encode(errors="surrogatepass")).hexdigest()[:32]


class StepLimiter:
    """Admits the calls of one saga engine that have a limit. Used on the coordinator's loop."""

    def __init__(self, engine: TransactionEngine, clock: WorkerClock) -> None:
        self.engine = engine
        self.clock = clock
        self.queues: dict[tuple[Limit, str], LimitQueue] = {}
        self.requests = asyncio.Semaphore(MAX_REQUESTS)
        self.failures = 0
        self._ended: dict[MemberId, tuple[float, bool]] = {}

    def get_queue(self, limit: Limit, key: str) -> LimitQueue:
        """Return the queue of a limit and key, which the caller must join immediately."""
        queue = self.queues.get((limit, key))
        if queue is None:
            queue = self.queues[limit, key] = LimitQueue(self, limit, key)
            Context().run(self.engine.run_until_closed, queue.run())
        return queue

    async def has_ended(self, member: MemberId) -> bool:
        """Return whether a member has certainly ended, by the rule for holders of locks."""
        if member == self.engine.member or member in await self.engine.cluster.live_member_ids():
            return False
        now = self.engine.loop.time()
        self._ended = {name: seen for name, seen in self._ended.items() if seen[0] > now}
        if member not in self._ended:
            has_ended = await self.engine.members.find_holder(member) is None
            self._ended[member] = self.engine.loop.time() + TURN_SECONDS, has_ended
        return self._ended[member][1]


class LimitQueue:
    """The calls of this process under one limit and key. It exists only while there are some."""

    def __init__(self, limiter: StepLimiter, limit: Limit, key: str) -> None:
        self._limiter = limiter
        self._engine = limiter.engine
        self._limit = limit
        self._key = key
        self._claim = Claim(LIMITS, f"{limit.name}/{key}")
        self.backlog_due_ms = derive_due_time(self._claim.key)
        self.stats = self._engine.stats.sagas.limits[limit.name]
        self._waiters: WaiterQueue[asyncio.Future[None]] = WaiterQueue()
        self._running = 0
        self._peak = 0
        """The most calls since the last poll. A steady stream of calls thus keeps its permits."""
        self._wake = asyncio.Event()
        self._stored: KeyAttempt | None = None
        self._share = Share(secrets.token_hex(8), self._engine.member, limit.concurrency or 0)
        self._usable: float = 0 if limit.concurrency else inf
        self._renewed_at = -inf if limit.concurrency else inf
        self._turn_ends_at = inf
        self._is_contended = False
        self._is_writing = False
        """Stays True after a write without a response, which only another write makes void."""
        self._seen: dict[Share, float] = {}
        """When each of the other shares was first seen in its present version."""
        self._starts: deque[float] = deque()
        self._used_starts = 0  # since the last reservation
        self._delayed = 0
        self._failures = 0
        self._timer: CancellableTimer | None = None

    # Calls.

    def join(self, ahead_ms: int = 0) -> asyncio.Future[None]:
        """Queue a call. The future completes once it has a permit."""
        waiter: asyncio.Future[None] = self._engine.loop.create_future()
        self._waiters.add(waiter, ahead_ms)
        self.stats.waiting += 1
        self._peak = max(self._peak, self._demand)
        self._admit()
        if self._demand > self._share.wanted:
            self._wake.set()
        return waiter

    def leave(self, waiter: asyncio.Future[None]) -> None:
        """Remove a cancelled call, which may just have been admitted."""
        if not waiter.done():
            self._waiters.remove(waiter)
            self.stats.waiting -= 1
        else:
            self.release()

    def release(self) -> None:
        """Return the permit of a call that has ended."""
        self._running -= 1
        self.stats.running -= 1
        self._admit()
        if self._is_eager and self._running < self._share.held:
            self._wake.set()

    def count_delayed(self, change: int) -> None:
        """Note that an admitted call begins or ends a wait for a thread or a slot."""
        self._delayed += change
        self._admit()

    @property
    def _demand(self) -> int:
        return min(self._running + len(self._waiters), self._share.concurrency)

    @property
    def _is_eager(self) -> bool:
        """True if idle permits are not kept: others wait, or the next poll is far off."""
        return self._is_contended or len(self._limiter.queues) > MAX_PROMPT_QUEUES

    def _admit(self, *, is_due: bool = False) -> None:
        """Admit calls in order. With `is_due`, the first start is valid however late this runs."""
        now = self._engine.loop.time()
        if self._delayed or now >= self._renewed_at + ADMIT_SECONDS:
            return
        while self._waiters and self._running < self._usable:
            if self._limit.per_second and not self._take_start(is_due=is_due):
                return
            is_due = False
            self._running += 1
            self.stats.running += 1
            self.stats.waiting -= 1
            self._turn_ends_at = min(self._turn_ends_at, now + TURN_SECONDS)
            self._waiters.pop().set_result(None)

    def _take_start(self, *, is_due: bool) -> bool:
        clock = self._limiter.clock
        if not is_due:
            self._drop_late_starts()
        if not self._starts:
            self._wake.set()
        elif self._starts[0] <= clock.now_ms():
            self._starts.popleft()
            self._used_starts += 1
            return True
        elif self._timer is None:
            self._timer = clock.call_at(ceil(self._starts[0]), self._on_timer)
        return False

    def _on_timer(self) -> None:
        self._timer = None
        self._admit(is_due=True)

    def _drop_late_starts(self) -> None:
        oldest_ms = self._limiter.clock.now_ms() - MAX_LATE_MS
        while self._timer is None and self._starts and self._starts[0] < oldest_ms:
            self._starts.popleft()

    # The ledger.

    async def run(self) -> None:
        """Keep the share and the reserved starts up to date, until no call is left."""
        await run_background_job(
            "limit",
            self._update_if_needed,
            self._wait_for_round,
            immediately=True,
            expected=(Exception,),
            report=self._note_failure,
            until=lambda: (
                not (self._waiters or self._running or self._share.wanted or self._starts)
            ),
        )
        del self._limiter.queues[self._limit, self._key]

    async def _wait_for_round(self) -> None:
        if self._failures:
            delay = exponential_delay(POLL_SECONDS, min(self._failures, 9), 2.0)
            await asyncio.sleep(jitter(delay))
            return
        seconds = POLL_SECONDS * max(len(self._limiter.queues) / MAX_PROMPT_QUEUES, 1)
        with suppress(TimeoutError):
            async with asyncio.timeout(jitter(min(seconds, MAX_POLL_SECONDS))):
                await self._wake.wait()

    async def _update_if_needed(self) -> None:
        self._wake.clear()
        self._drop_late_starts()
        if self._failures or self._needs_update():
            async with self._limiter.requests:
                await self._update()
            self._failures = 0
            self._limiter.failures = 0

    def _needs_update(self) -> bool:
        if not self._limit.concurrency:
            return bool(self._waiters) and not (self._starts or self._delayed)
        is_settled = self._running == self._share.held == self._share.wanted
        return bool(self._waiters) or not is_settled or self._is_renewal_due()

    def _is_renewal_due(self) -> bool:
        return self._is_writing or self._engine.loop.time() >= self._renewed_at + RENEW_SECONDS

    async def _update(self) -> None:
        """Write the ledger if it has to change, starting from the version that was last seen."""
        engine = self._engine
        is_fresh = False
        if self._limit.concurrency:
            await engine.members.register_holder(engine.settings.key_retention)
        while True:
            stored = self._stored
            ledger = msgspec.json.decode(stored.member, type=Ledger) if stored else Ledger()
            shares = await self._remove_lapsed(ledger.shares)
            shares, share, usable, has_yielded = self._plan_share(shares)
            self._usable = min(self._usable, usable)
            starts, next_ms = self._plan_starts(ledger.next_ms, usable)
            if Ledger(shares, next_ms) == ledger:
                if is_fresh:
                    break
                self._stored = (await engine.log.read_key(self._claim)).attempt
                is_fresh = True
                continue
            expected = stored.transaction if stored else None
            began = engine.loop.time()
            text = MemberId(msgspec.json.encode(Ledger(shares, next_ms)).decode())
            ticket = ticket_after(TransactionId(str(uuid7())), expected)
            written = KeyAttempt(ticket, int(LEASE_SECONDS * 1000), text)
            self._is_writing = True
            self._stored = (await engine.log.name_attempt(self._claim, written, expected)).attempt
            self._is_writing = False
            if self._stored == written:
                if share.version != self._share.version:
                    self._renewed_at = began
                break
            if is_fresh:  # lost a race
                await asyncio.sleep(jitter(POLL_SECONDS / 10))
            is_fresh = True
        self._peak = self._demand
        self._share = share
        self._usable = usable
        if has_yielded:
            self._turn_ends_at = inf
        if starts:
            self._starts = deque(starts)
            self._used_starts = 0
        self._admit(is_due=bool(starts))
        if self._demand > share.wanted:
            self._wake.set()

    async def _remove_lapsed(self, shares: Sequence[Share]) -> tuple[Share, ...]:
        """Return the shares without those of ended or silent processes."""
        now = self._engine.loop.time()
        others = [share for share in shares if share.queue != self._share.queue]
        self._seen = {share: self._seen.get(share, now) for share in others}
        is_short = sum(max(share.wanted, share.held) for share in others) + self._demand > min(
            share.concurrency for share in (*others, self._share)
        )
        lapsed = {
            share
            for share, since in self._seen.items()
            if now - since >= LEASE_SECONDS
            or (is_short and await self._limiter.has_ended(share.member))
        }
        return tuple(share for share in shares if share not in lapsed)

    def _plan_share(
        self, stored: tuple[Share, ...]
    ) -> tuple[tuple[Share, ...], Share, float, bool]:
        """Return the new shares, this queue's, its usable permits and whether its turn is over."""
        if not self._limit.concurrency:
            return stored, self._share, inf, False
        shares = [share for share in stored if share.queue != self._share.queue]
        self._is_contended = any(share.held < share.wanted for share in shares)
        wanted = self._demand if self._is_eager else max(self._peak, self._demand)
        if not wanted:
            return tuple(shares), replace(self._share, wanted=0, held=0), 0, True
        own = next((i for i, s in enumerate(stored) if s.queue == self._share.queue), len(shares))
        share = replace(self._share, wanted=wanted)
        shares.insert(own, share)
        is_over = self._engine.loop.time() >= self._turn_ends_at and not self._starts
        if has_yielded := is_over and is_favored(shares, own):
            shares.append(shares.pop(own))
            own = len(shares) - 1
        usable = count_usable(shares, own)
        share = replace(share, held=max(usable, self._running))
        if share not in stored or self._is_renewal_due():
            # The stored version is ahead if a response was lost.
            versions = (other.version for other in (*stored, share) if other.queue == share.queue)
            share = replace(share, version=max(versions) + 1)
        shares[own] = share
        return tuple(shares), share, usable, has_yielded

    def _plan_starts(self, next_ms: float, usable: float) -> tuple[list[float], float]:
        """Return the start times to reserve, and the next free one after them."""
        if not self._limit.per_second or self._starts or self._delayed or self._running >= usable:
            return [], next_ms
        interval_ms = 1000 / self._limit.per_second
        now_ms = self._limiter.clock.now_ms()
        likely = usable - self._running + self._used_starts
        count = int(min(len(self._waiters), likely, ceil(WINDOW_MS / interval_ms)))
        # A time beyond all possible reservations comes from a wrong clock or a former rate.
        ahead_ms = (
            2 * (self._engine.cluster.member_count + 1) * (interval_ms + WINDOW_MS) + MAX_SKEW_MS
        )
        first_ms = min(max(next_ms, now_ms), now_ms + ahead_ms)
        starts = [first_ms + index * interval_ms for index in range(count)]
        return starts, first_ms + count * interval_ms if count else next_ms

    def _note_failure(self, error: Exception, failures: int) -> None:
        self._failures = failures
        self._seen.clear()  # the others cannot renew their shares during an outage either
        self._limiter.failures += 1
        reason = str(error) if isinstance(error, TransactionError) else describe_error_type(error)
        level = retry_level(self._limiter.failures)
        name = self._limit.name
        message = "limit {limit} could not be updated in the log, so its calls may wait: {error}"
        emit(logger, level, "limit-not-updated", message, limit=name, error=reason)
