"""Write the journal entries of one saga, and read those of other writers."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogFull, LogUnavailable, PayloadCodecError, ProtocolError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.log.retention import SAGA_SETTINGS
from syncpoint.coordinator.model import SagaStart

from ..core.events import AppendEntry, EntryRecorded, JournalPurged
from ..core.model import UNLOADED, JournalEntry, SagaFinished, WriterToken
from ..core.state import SagaJournalState
from ..journal import codec
from ..journal.store import append_events, read_entries, wake_parent
from .child_sagas.child_waits import ChildWaits
from .clock import WorkerClock

Proposal = tuple[JournalEntry, bytes]
"""An entry and its encoded form."""


@dataclass(eq=False, repr=False)
class JournalWriter:
    """The requests of one driver to the log. The driver repeats those that fail.

    Attributes:
        token: Identifies the entries of this period of ownership.
    """

    _start: SagaStart
    _transactions: TransactionEngine
    _journal: Journal
    _clock: WorkerClock
    _child_waits: ChildWaits

    def __post_init__(self) -> None:
        self.token = WriterToken(secrets.token_hex(8))
        self._run = self._start.run
        self._is_new = False
        self._started: asyncio.Future[SagaStart] | None = None  # set until the start is confirmed
        self._unchanged = -1, 0.0
        """A length of the journal, and the time at which `measure_idle_time` first saw it."""

    @property
    def can_carry_entries(self) -> bool:
        """True if a step's commit can write an entry: on a `ColocatedLog`, without a codec."""
        return self._transactions.payloads.codec is None and self._transactions.log.home is not None

    def measure_idle_time(self, length: int, now: float) -> float:
        """Return the seconds since the first call with this length of the journal."""
        if self._unchanged[0] != length:
            self._unchanged = length, now
        return now - self._unchanged[1]

    def begin(self) -> asyncio.Future[SagaStart]:
        """Write the start record with the first entry; see `SagaDriver.begin`."""
        self._is_new = True
        self._started = asyncio.get_running_loop().create_future()
        return self._started

    def close(self, reason: str) -> None:
        """Fail a start that the log has not confirmed."""
        if self._started is not None and not self._started.done():
            message = f"the saga may have begun, but {reason or 'the coordinator closes'}"
            self._started.set_exception(
                LogUnavailable(f"{message}: start it again under the same id")
            )

    def must_wake_parent(self, action: AppendEntry) -> bool:
        """Return whether the entry ends a child whose parent may be unloaded."""
        is_recorded = action.number > 0 or not self._is_new
        is_last = is_recorded and isinstance(action.events[-1], SagaFinished)
        return is_last and self._child_waits.has_absent_parent(self._start.saga)

    def build_entry(self, action: AppendEntry, state: SagaJournalState) -> Proposal:
        """Build and encode an entry. Raises `LogUnavailable` if the local clock is far behind."""
        events = state.assign_attempt_ids(action.events, self._transactions.ids.generate)
        entry = JournalEntry(self.token, self._clock.now_ms(), events)
        try:
            return entry, codec.encode_entry(entry, run=self._run, number=action.number)
        except ValueError as error:
            raise ProtocolError(str(error)) from error  # retrying would not help

    def write_entry(self, action: AppendEntry, entry: bytes) -> Awaitable[bytes | SagaRun | None]:
        """Write an entry to the log, with the start record if it is a new saga's first."""
        ended_ms = self._clock.now_ms() if isinstance(action.events[-1], SagaFinished) else None
        self._transactions.retention.use(*SAGA_SETTINGS)
        if self._is_new and not action.number:
            return self._journal.start_saga(self._start, entry, ended_ms=ended_ms)
        return self._journal.append(self._run, action.number, entry, ended_ms=ended_ms)

    def prepare_append(
        self, action: AppendEntry, state: SagaJournalState, proposed: Proposal | None
    ) -> Callable[[], Awaitable[tuple[Proposal, bytes | SagaRun | None]]]:
        """Return an append that can be retried. It reuses its entry, which may be stored."""

        async def append() -> tuple[Proposal, bytes | SagaRun | None]:
            nonlocal proposed
            if self.must_wake_parent(action):
                # Before the final entry: after it, no process would repeat a lost wake-up.
                await wake_parent(self._journal, self._start, self._clock.now_ms)
            proposed = proposed or self.build_entry(action, state)
            if self._started is not None and self._started.done() and not action.number:
                return proposed, None  # the caller has stopped waiting for the start
            return proposed, await self.write_entry(action, proposed[1])

        return append

    def fail_start(self, failure: BaseException) -> bool:
        """Fail the pending start and return True, if the log has certainly written nothing."""
        if (started := self._started) is None:
            return False
        if isinstance(failure, LogFull) and failure.nothing_written and not started.done():
            started.set_exception(LogFull(f"the saga has not begun: {failure}"))
            return True
        if isinstance(failure, PayloadCodecError):
            if not started.done():
                started.set_exception(failure)
            return True
        return False

    def read_response(
        self, action: AppendEntry, proposed: Proposal, stored: bytes | SagaRun | None
    ) -> EntryRecorded | JournalPurged:
        """Return the state machine's input for the log's response to an append."""
        if isinstance(stored, SagaRun):
            self._resolve_start(stored.start)
            # If another run has the saga's id, this one has no journal and must stop.
            stored = proposed[1] if stored.start.run == self._run else None
        if stored is None:
            return JournalPurged()
        if stored == proposed[1]:
            return EntryRecorded(action.number, proposed[0])
        # Another writer took this number. The state machine decides whether to continue.
        entry = codec.decode_entry(stored, run=self._run, number=action.number)
        return EntryRecorded(action.number, entry)

    async def write_unloaded(self, number: int) -> bool:
        """Record that the saga has no owner. Return False if another entry has that number."""
        return await append_events(
            self._journal, self._run, number, (UNLOADED,), self._clock.now_ms
        )

    async def read_from(self, number: int) -> list[JournalEntry]:
        """Read the entries from this number on."""
        entries = await read_entries(self._journal, self._run, number)
        if entries and self._is_new:
            self._resolve_start(self._start)  # the log's response may have been lost
        return entries

    async def is_purged(self) -> bool:
        """Return whether a journal that had entries is gone."""
        return not await self._journal.entries(self._run, 0, 1)

    def _resolve_start(self, start: SagaStart) -> None:
        """Report the start record stored under the saga's id, which may be another caller's."""
        started = self._started
        self._started = None
        if started is not None and not started.done():
            started.set_result(start)
