"""Let another process abort the transactions that have run here for over a second.

An abort from outside is only a record in the log. Their owner therefore reads their records, and
ends those that are aborted. In case it freezes, it also publishes what identifies their sessions;
see `SessionControl`. All of this follows the heartbeats, so a short transaction causes no work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from math import inf

from ..description import AbortCause, decode_description
from ..errors import TransactionError
from ..log.base import Log, for_background
from ..model import ABORTED_FIRST, BranchId, BranchSession, Verdict, Xid
from ..participant import Participant, SessionControl
from .deadlocks.detector import DeadlockCandidate, DeadlockDetector
from .driver import BEFORE_PROPOSAL

SLOW_SECONDS = 1.0
READ_INTERVAL = 0.9
"""Slightly less than two default heartbeat intervals."""
MAX_READS = 200
MAX_IDLE_READS = 10
"""The reads for transactions without a branch or lock, of which an overload queues very many."""
REQUEST_TIMEOUT = 2.0


class SlowTransactionWatch:
    """Watches one engine's slow transactions, including its parts of callers' transactions.

    Args:
        spawn: Runs a coroutine until the engine stops.
    """

    def __init__(
        self,
        log: Log,
        deadlocks: DeadlockDetector,
        participants: Callable[[], Mapping[str, Participant]],
        spawn: Callable[[Coroutine[object, None, None]], asyncio.Task[None]],
    ) -> None:
        self._read = for_background(log.read)
        self._deadlocks = deadlocks
        self._participants = participants
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._reading: asyncio.Task[None] | None = None
        self._identifying: dict[str, asyncio.Task[None]] = {}
        self._read_at: dict[DeadlockCandidate, float] = {}
        self.identified: dict[BranchId, BranchSession] = {}
        """The sessions of open branches, each with the start of its transaction on the server."""

    def check(self) -> None:
        """Start the requests that are due."""
        now = self._loop.time()
        slow = [
            each
            for each in self._deadlocks.list_open(now - SLOW_SECONDS)
            if each.driver.core.phase in BEFORE_PROPOSAL and not each.driver.core.private
        ]
        self._read_at = {each: self._read_at.get(each, -inf) for each in slow}
        due = [each for each in slow if self._read_at[each] + READ_INTERVAL <= now]
        if due and (self._reading is None or self._reading.done()):
            due.sort(key=self._read_at.__getitem__)
            holding = [each for each in due if _may_hold_locks(each)]
            idle = [each for each in due if not _may_hold_locks(each)]
            chosen = holding[:MAX_READS] + idle[:MAX_IDLE_READS]
            self._read_at.update(dict.fromkeys(chosen, now))
            self._reading = self._spawn(self._read_records(chosen))
        self._identify_sessions(slow)

    async def _read_records(self, candidates: Sequence[DeadlockCandidate]) -> None:
        await asyncio.gather(*map(self._end_if_aborted, candidates))

    async def _end_if_aborted(self, candidate: DeadlockCandidate) -> None:
        try:
            record = (await self._read(candidate.driver.core.id)).record
        except Exception:  # heartbeats report an outage, and recovery an unreadable record
            return
        transaction = candidate.transaction
        if record is None or record.decision.verdict is not Verdict.ABORT or transaction is None:
            return
        reason = decode_description(record.description).abort
        is_operator = reason is not None and reason.cause == AbortCause.OPERATOR
        message = "an operator has aborted it" if is_operator else ABORTED_FIRST
        self._spawn(transaction.follow_recorded_abort(message))

    def _identify_sessions(self, candidates: Sequence[DeadlockCandidate]) -> None:
        known = self.identified
        self.identified = {}
        unknown: dict[str, list[Xid]] = {}
        for candidate in candidates:
            for branch in candidate.driver.core.branches:
                if branch.id in known:
                    self.identified[branch.id] = known[branch.id]
                else:
                    unknown.setdefault(branch.participant, []).append(branch.xid)
        for name, xids in unknown.items():
            participant = self._participants().get(name)
            running = self._identifying.get(name)
            if participant is None or (running is not None and not running.done()):
                continue
            if isinstance(participant, SessionControl):
                self._identifying[name] = self._spawn(self._identify(participant, xids))

    async def _identify(self, participant: SessionControl, xids: Sequence[Xid]) -> None:
        found = {xid: participant.find_session(xid) for xid in xids}
        sessions = {xid: each for xid, each in found.items() if each and each.needs_transaction}
        if not sessions:
            return
        with suppress(TransactionError, TimeoutError):  # the next heartbeat tries again
            async with asyncio.timeout(REQUEST_TIMEOUT):
                states = await participant._inspect_sessions(sessions)
            for xid, state in states.items():
                # A branch that has the session before and after the query had it in between.
                if state.session.transaction_us and participant.find_session(xid) == sessions[xid]:
                    self.identified[xid.branch] = state.session


def _may_hold_locks(candidate: DeadlockCandidate) -> bool:
    return bool(candidate.driver.core.branches or candidate.driver.locks)
