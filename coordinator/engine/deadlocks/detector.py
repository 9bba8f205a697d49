"""Detect the deadlocks of one engine's transactions, and abort the victims that wait here.

While transactions are open, a task looks at their branches every `deadlock_timeout`, without I/O.
It queries a server only for a statement that it has seen twice. If a lasting wait leads out of the
process, it also publishes its report and reads those of the other members. `wait_graph` decides.

Servers and reports are read at different moments, so a cycle counts only if it is found again with
the same waits. If anything cannot be read, the transactions' timeouts still end the cycle.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from ...description import AbortCause, CycleMember, label_transaction, shorten_statement
from ...errors import PayloadCodecError, TransactionAborted
from ...events import AbortRequested
from ...members.base import Membership
from ...model import TransactionId
from ...participant import BranchActivity, CallReporter, LockWaitReporter, Participant
from ...runtime.log_setup import describe_error_type, emit
from ...runtime.payloads import Payloads
from ...runtime.scheduling import bind_clock, run_background_job
from ..branch_sessions import MAX_PUBLISHED_SESSIONS
from ..driver import BEFORE_PROPOSAL, TransactionDriver
from .wait_graph import Deadlock, Wait, Waiter, WaitReport, find_deadlocks

logger = logging.getLogger("syncpoint.engine")


MAX_POLL_SECONDS = 0.25
"""The interval between queries grows to this as the newest wait gets older."""
REQUEST_TIMEOUT = 1.0
FAILURE_PAUSE_SECONDS = 1.0
"""How long a source is left out after it failed, so that it does not delay the others."""
LOCAL_CONFIRM_SECONDS = 0.005
REMOTE_CONFIRM_SECONDS = 0.05
UNCLAIMED_CONFIRM_SECONDS = 0.3
"""The time for another member to claim a session of the cycle, which may change the victim."""
SERVER_CONFIRM_SECONDS = 2.0
"""The time for a server to end a cycle that it sees, with the error that applications expect."""
HANDOVER_SECONDS = 0.2
"""How long after an abort, while a survivor still waits, queued transactions get no delay.

The victim's lock has then passed to the next in its queue, which often closes a new cycle.
"""
VICTIM_GRACE_SECONDS = 0.25
"""How long the cancelled body of a deadlock's victim may keep its locks."""
MAX_STATEMENT_CHARACTERS = 200

_MEMBERS = "the other members"

_Activity = tuple["DeadlockCandidate", str, BranchActivity]
"""A branch or call of a transaction, with its participant's name."""


class _StoredReport(msgspec.Struct, frozen=True):
    """A report whose statements are kept apart, since a reader may lack the payload codec."""

    report: WaitReport
    statements: bytes = b""


class DeadlockDetector:
    """The deadlock detector of one engine. `delay` is the setting `deadlock_timeout`."""

    def __init__(self, members: Membership, payloads: Payloads, delay: float) -> None:
        self._members = members
        self._payloads = payloads
        self._delay = delay
        self._now = bind_clock(asyncio.get_running_loop())
        self._reporters: dict[str, LockWaitReporter] = {}
        self._callers: dict[str, CallReporter] = {}
        self._open: dict[DeadlockCandidate, None] = {}
        self._has_open = asyncio.Event()
        self._running_since: dict[_Activity, float] = {}
        self._waits_seen: set[tuple[str, int | None, str]] = set()
        self._cycles_since: dict[Hashable, float] = {}
        self._checked_at = self._aborted_at = 0.0
        self._survivors: set[_Activity] = set()
        self._have_waited: set[DeadlockCandidate] = set()
        self._paused_until: dict[str, float] = {}
        self._published: WaitReport | None = WaitReport()
        """None if a publication may or may not have been stored."""

    def add_participant(self, participant: Participant) -> None:
        """Use the participant's reports, if it makes any."""
        if self._delay and isinstance(participant, LockWaitReporter):
            self._reporters[participant.name] = participant
        if self._delay and isinstance(participant, CallReporter):
            self._callers[participant.name] = participant

    def watch(self, transaction: Abortable, driver: TransactionDriver) -> DeadlockCandidate:
        """Watch a transaction until `forget` or its deadline."""
        candidate = DeadlockCandidate(transaction, driver, time.time())
        self._open[candidate] = None
        if self._reporters or self._callers:
            self._has_open.set()
        return candidate

    def forget(self, candidate: DeadlockCandidate) -> None:
        """Stop watching a transaction."""
        candidate.transaction = None
        self._open.pop(candidate, None)
        self._have_waited.discard(candidate)

    def list_open(self, started_by: float) -> list[DeadlockCandidate]:
        """Return the watched transactions that had started by a time, even if detection is off."""
        self._forget_expired(self._now())
        return [each for each in self._open if each.driver.started_at <= started_by]

    def _forget_expired(self, now: float) -> None:
        for expired in [each for each in self._open if each.driver.deadline <= now]:
            del self._open[expired]

    def list_activity(self, started_by: float) -> dict[object, list[tuple[str, str, bool]]]:
        """Return `InFlightTransaction.activity` by driver, for the oldest transactions."""
        old = self.list_open(started_by) if self._reporters or self._callers else []
        return {
            each.driver: [(name, it.session, it.is_call) for _, name, it in self._describe(each)]
            for each in old[: MAX_PUBLISHED_SESSIONS // 2]
        }

    async def run(self) -> None:
        """Check periodically while there is anything to check, until cancelled."""
        pause = self._delay

        async def wait() -> None:
            await self._has_open.wait()
            await asyncio.sleep(pause)

        async def check() -> None:
            nonlocal pause
            pause = await self._ask("the detector", self._check) or self._delay
            if not self._open and self._published == WaitReport():
                pause = self._delay
                self._running_since = {}
                self._cycles_since = {}
                self._survivors = set()
                self._has_open.clear()

        await run_background_job("deadlock-detection", check, wait)

    async def _ask[T](
        self, source: str, request: Callable[[], Awaitable[T]], timeout: float | None = None
    ) -> T | None:
        """Return the result of a request, or None if it fails or `source` has failed recently."""
        if self._now() < self._paused_until.get(source, 0.0):
            return None
        if timeout is not None and source in self._paused_until:
            # A fixed timeout could expire just after each login, and close the new connection.
            timeout *= random.uniform(0.5, 2)
        try:
            async with asyncio.timeout(timeout):
                result = await request()
        except Exception as error:  # its text may quote a statement
            level = logging.DEBUG if source in self._paused_until else logging.WARNING
            message = "deadlocks may last until their timeout: no lock waits from {asked}: {error}"
            kind = describe_error_type(error)
            emit(logger, level, "waits-unread", message, asked=source, error=kind)
            self._paused_until[source] = self._now() + FAILURE_PAUSE_SECONDS
            return None
        self._paused_until.pop(source, None)
        return result

    def _describe(self, *candidates: DeadlockCandidate) -> Iterator[_Activity]:
        for candidate in candidates:
            for enlisted in candidate.driver.core.enlistments:
                name = enlisted.branch.participant
                reporter = self._reporters.get(name)
                if reporter and (activity := reporter.describe_branch(enlisted.branch.xid)):
                    yield candidate, name, activity
            for name, caller in self._callers.items():
                for activity in caller._describe_calls(candidate.transaction):
                    yield candidate, name, activity

    async def _check(self) -> float:
        """Look for deadlocks if a statement has lasted. Return the seconds until the next check."""
        now = self._now()
        self._forget_expired(now)
        self._running_since = {
            activity: self._running_since.get(activity, now)
            for activity in self._describe(*self._open)
            if activity[2].statement is not None and (activity[2].session or activity[2].is_call)
        }
        ages = {key: now - since for key, since in self._running_since.items()}
        is_recent = now < self._aborted_at + HANDOVER_SECONDS
        self._survivors = self._survivors & ages.keys() if is_recent else set()
        queued = self._have_waited if self._survivors else ()
        # A timer may fire slightly early.
        lasting = [key for key, age in ages.items() if age >= self._delay * 0.9 or key[0] in queued]
        if lasting and not (self._cycles_since or queued):
            interval = min(min(ages[key] for key in lasting) / 4, MAX_POLL_SECONDS)
            if now < self._checked_at + interval:
                return self._delay
        self._checked_at = now
        if not lasting and self._published == WaitReport():
            return self._abort_victims((), {})
        report, parts, leaves_process = await self._build_report(lasting)
        self._have_waited = self._open.keys() & {*self._have_waited, *parts.values()}
        shared = report if leaves_process else WaitReport()
        remote = None
        if leaves_process or self._published != shared:
            remote = await self._ask(_MEMBERS, partial(self._exchange, shared), REQUEST_TIMEOUT)
        return self._abort_victims(find_deadlocks(report, remote or ()), parts)

    async def _read_waits(self, name: str, sessions: Sequence[str]) -> list[Wait]:
        read = partial(self._reporters[name].read_lock_waits, sessions)
        return [
            Wait(
                wait.session,
                wait.sessions,
                tuple(map(label_transaction, wait.prepared)),
                name,
                wait.statement,
                wait.wait,
            )
            for wait in await self._ask(name, read, REQUEST_TIMEOUT) or ()
        ]

    async def _build_report(
        self, lasting: Sequence[_Activity]
    ) -> tuple[WaitReport, dict[Waiter, DeadlockCandidate], bool]:
        """Return the report, its transactions, and whether other members need to see it."""
        asked: dict[str, list[str]] = {}
        for _, name, activity in lasting:
            if not activity.is_call:
                asked.setdefault(name, []).append(activity.session)
        results = await asyncio.gather(*(self._read_waits(*each) for each in asked.items()))
        waits = {wait.session: wait for result in results for wait in result}
        repeated = self._note_waits(waits)
        callers = {candidate for candidate, _, activity in lasting if activity.is_call}
        blocked = {each for each, _, activity in self._running_since if activity.session in waits}
        if not (repeated or callers) and all(each.has_one_session for each in blocked):
            # As in a moving queue: nothing is published yet, and a server sees any local cycle.
            self._have_waited |= blocked
            return WaitReport(), {}, False
        sessions: dict[DeadlockCandidate, list[str]] = {}
        waiting: dict[DeadlockCandidate, None] = {}
        for candidate in self._open:
            own = sessions[candidate] = []
            for key in self._describe(candidate):
                _, name, activity = key
                if activity.session:
                    own.append(activity.session)
                wait = waits.pop(activity.session, None)
                # A statement that began during the query may belong to another transaction.
                if wait and key in self._running_since and candidate.error is None:
                    statement = activity.statement or wait.statement
                    token = f"{activity.number} {wait.token}"
                    waits[wait.session] = replace(
                        wait, participant=name, statement=statement, token=token
                    )
                    waiting[candidate] = None
            # A victim stays listed without its waits, so that its sessions do not look unclaimed.
            if candidate in callers or candidate.error is not None:
                waiting[candidate] = None
        parts = {}
        for candidate in waiting:
            for each in self._list_chain(candidate):
                outers = [outer.driver.core.id for outer in self._list_chain(each)[1:]]
                parts[each.build_waiter(sessions[each], outers)] = each
        local = {session for own in sessions.values() for session in own}
        has_callee = any(waiter.is_callee for waiter in parts)
        leaves_process = bool(callers) or any(
            has_callee or wait.prepared or not local.issuperset(wait.sessions)
            for wait in waits.values()
            if wait.session in repeated
        )
        return WaitReport(tuple(parts), tuple(waits.values())), parts, leaves_process

    def _note_waits(self, waits: Mapping[str, Wait]) -> set[str]:
        """Remember the waits. Return the sessions that were in the same wait at the last query."""
        numbers = {activity.session: activity.number for _, _, activity in self._running_since}
        earlier = self._waits_seen
        self._waits_seen = {(name, numbers.get(name), wait.token) for name, wait in waits.items()}
        return {session for session, _, _ in self._waits_seen & earlier}

    def _list_chain(self, candidate: DeadlockCandidate) -> list[DeadlockCandidate]:
        """Return a transaction and those that it suspends, innermost first."""
        chain = [candidate]
        while (outer := chain[-1].awaiting_outer) is not None and outer in self._open:
            chain.append(outer)
        return chain

    async def _exchange(self, report: WaitReport) -> list[WaitReport]:
        """Publish a changed report. Return those of the others, if a victim could be here."""
        if report != self._published:
            self._published = None
            await self._members.publish_waits(self._encode(report) if report.waiters else b"")
            self._published = report
        if not (report.waits or any(waiter.outers for waiter in report.waiters)):
            return []
        stored = await self._members.read_waits()
        return [self._decode(stored[member]) for member in sorted(stored)]

    def _encode(self, report: WaitReport) -> bytes:
        statements = b""
        with suppress(PayloadCodecError):
            texts = [_shorten_statement(wait) for wait in report.waits]
            statements = self._payloads.encode(msgspec.msgpack.encode(texts))
        waits = tuple(replace(wait, statement="") for wait in report.waits)
        return msgspec.msgpack.encode(_StoredReport(replace(report, waits=waits), statements))

    def _decode(self, data: bytes) -> WaitReport:
        """Reverse `_encode` as far as possible."""
        report = WaitReport()
        with suppress(ValueError, msgspec.MsgspecError):
            stored = msgspec.msgpack.decode(data, type=_StoredReport)
            report = stored.report
            texts = msgspec.msgpack.decode(self._payloads.decode(stored.statements), type=list[str])
            pairs = zip(report.waits, texts, strict=True)
            report = replace(report, waits=tuple(replace(w, statement=text) for w, text in pairs))
        return report

    def _abort_victims(
        self, deadlocks: Sequence[Deadlock], parts: Mapping[Waiter, DeadlockCandidate]
    ) -> float:
        """Abort the local victims of confirmed cycles. Return the seconds until the next check."""
        now = self._now()
        pause = self._delay
        earlier, self._cycles_since = self._cycles_since, {}
        local = {(waiter.label, waiter.sessions): part for waiter, part in parts.items()}
        for deadlock in deadlocks:
            waiters = [edge.waiter for edge in deadlock.edges]
            members = [waiter and local.get((waiter.label, waiter.sessions)) for waiter in waiters]
            if (victim := members[0]) is None:
                continue
            if deadlock.is_within_one_server:
                seconds = SERVER_CONFIRM_SECONDS
            elif not all(waiters):
                seconds = UNCLAIMED_CONFIRM_SECONDS
            elif all(members) and not any(waiter and waiter.is_callee for waiter in waiters):
                seconds = LOCAL_CONFIRM_SECONDS
            else:
                seconds = REMOTE_CONFIRM_SECONDS
            key = tuple((edge.node, edge.wait.session, edge.wait.token) for edge in deadlock.edges)
            since = earlier.get(key, now)
            if now - since < seconds * 0.9:
                self._cycles_since[key] = since
                pause = min(pause, seconds)
            elif victim in self._open:
                cycle = _describe_cycle(deadlock)
                victim.abort(cycle, is_self_blocking=deadlock.is_self_blocking)
                self._aborted_at = now
                self._survivors.update(key for key in self._running_since if key[0] in members[1:])
        return min(pause, LOCAL_CONFIRM_SECONDS) if self._survivors else pause


class DeadlockCandidate(msgspec.Struct, eq=False):
    """The deadlock detector's record of one transaction.

    Attributes:
        transaction: None after its end, so that both are freed without the garbage collector.
        outer: The record of the transaction that this one has suspended, if any.
        started: The start of the first attempt. The youngest transaction of a cycle is aborted.
        runner: Identifies the task or thread of the body.
        cancel_body: Set while the body runs in a task.
        error: The caller's error, if it is a victim, or another process has aborted it.
        reason: A short form of `error`, without user data.
    """

    transaction: Abortable | None
    driver: TransactionDriver
    started: float
    outer: DeadlockCandidate | None = None
    is_callee: bool = False
    runner: int = 0
    cancel_body: Callable[[], None] | None = None
    error: TransactionAborted | None = None
    reason: str = "deadlock"

    @property
    def awaiting_outer(self) -> DeadlockCandidate | None:
        """The outer transaction, if it certainly waits for this one. Another task need not."""
        outer = self.outer
        if outer is None or outer.transaction is None or outer.transaction.is_left:
            return None
        return outer if outer.runner == self.runner else None

    @property
    def has_one_session(self) -> bool:
        """True if, while the transaction waits in a session, it keeps no locks in another."""
        has_one_branch = len(self.driver.core.branches) == 1
        return has_one_branch and self.awaiting_outer is None and not self.is_callee

    def build_waiter(self, sessions: Sequence[str], outers: Sequence[TransactionId]) -> Waiter:
        """Describe the transaction for the wait-for graph. It has suspended `outers`."""
        return Waiter(
            label_transaction(self.driver.core.id),
            self.driver.description.name or "a transaction",
            self.started,
            tuple(sessions),
            tuple(map(label_transaction, outers)),
            self.driver.core.phase in BEFORE_PROPOSAL or self.error is not None,
            self.is_callee,
        )

    def mark_as_victim(
        self, error: TransactionAborted, reason: str, cycle: tuple[CycleMember, ...]
    ) -> None:
        """Make the transaction rollback-only, with `error` for its caller."""
        self.error = error
        if self.transaction is not None:
            self.transaction.doom(error)
        self.driver.note_abort(AbortCause.DEADLOCK, reason, cycle=cycle)

    def abort(self, cycle: tuple[CycleMember, ...], *, is_self_blocking: bool) -> None:
        """End a deadlock as the deadline would: cancel the body, or roll back beneath it."""
        driver = self.driver
        if self.error is not None or driver.core.phase not in BEFORE_PROPOSAL:
            return
        error = TransactionAborted(
            explain_cycle(cycle, is_self_blocking=is_self_blocking),
            transaction_id=driver.core.id,
            retryable=not is_self_blocking,
        )
        reason = "it blocked itself" if is_self_blocking else "it was aborted to end a cycle"
        self.mark_as_victim(error, reason, cycle)
        driver.context.stats.deadlocks += 1
        if driver.is_internal:
            driver.context.stats.internal.deadlocks += 1
        waits = [
            f"{member.function or 'another session'} in {member.participant or 'requires_new'}"
            for member in cycle
        ]
        message = "deadlock of {waits}"
        driver.event_logger.log(
            logging.INFO, "deadlock", message, cycle=waits, waits=", ".join(waits)
        )
        self.interrupt(reason, retryable=not is_self_blocking)

    def interrupt(self, reason: str, *, retryable: bool) -> None:
        """Cancel the body of a transaction that has an `error`, or roll back beneath it."""
        driver = self.driver

        def roll_back() -> None:
            if driver.core.phase in BEFORE_PROPOSAL:
                driver.post(AbortRequested(reason, retryable))

        if self.cancel_body is None:
            roll_back()
        else:  # a cancelled statement keeps its connection, but the body may ignore that
            self.cancel_body()
            driver.loop.call_later(VICTIM_GRACE_SECONDS, roll_back)


class Abortable(Protocol):
    """The members of `RunningTransaction`, in the layer above, that the engine uses."""

    is_left: bool

    def doom(self, cause: TransactionAborted) -> None: ...

    async def follow_recorded_abort(self, reason: str) -> None: ...


def _shorten_statement(wait: Wait) -> str:
    return shorten_statement(wait.statement, MAX_STATEMENT_CHARACTERS)


def _describe_cycle(deadlock: Deadlock) -> tuple[CycleMember, ...]:
    return tuple(
        CycleMember(
            edge.waiter.function if edge.waiter else "",
            edge.wait.participant,
            _shorten_statement(edge.wait),
            edge.node if edge.waiter else "",
        )
        for edge in deadlock.edges
    )


def explain_cycle(cycle: Sequence[CycleMember], *, is_self_blocking: bool) -> str:
    """Return the message for the caller of a victim."""
    waits = "; ".join(
        f"{member.function or 'a session outside Syncpoint'} waits "
        + (f"in {member.participant}" if member.participant else "for its requires_new call")
        + (member.statement and f" at `{member.statement}`")
        for member in cycle
    )
    if is_self_blocking:
        return (
            f"the transaction blocks itself: {waits}. The lock belongs to the transaction that "
            "requires_new has suspended, or to another call or connection of the same transaction, "
            "so a retry cannot succeed. Change these rows through one connection or one call"
        )
    if len(cycle) == 1:
        return (
            f"deadlock detected, and this transaction was aborted to end it: {waits}. The lock may "
            "belong to a call whose response was lost, and which the client or a proxy has "
            "repeated. Retry with `attempts`"
        )
    return (
        f"deadlock detected, and this transaction was aborted to end it: {waits}. Each waits for "
        "the next, and the last for the first. Retry with `attempts`, or lock rows in one order"
    )
