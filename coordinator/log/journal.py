"""Interface of the saga journals, which the decision log stores.

A saga starts with a write-once start record under the id that the caller chose. That record assigns
the *run* id, which identifies all other data. The journal consists of the run's write-once entries
0, 1, 2 and so on. A process that appends entry n gets the stored entry back, and so learns whether
another process has taken over.

Every implementation guarantees the following, and `tests/integration/conformance` checks it:

* Each method is one log transaction. It is durable and sees all earlier acknowledged writes.
* After `LogUnavailable` the write may or may not be applied: retry and compare. A writer then often
  finds its own start or entry, so it must put something unique into each.
* An entry is written only while its run's start record exists. The start record, the journal and
  the claims of the run's steps are deleted together. The horizon does not apply.
* A saga id may outlive its run as a tombstone with the outcome, which prevents a new start.
* Bodies and entries are opaque bytes. Their encoder must add a checksum to detect corruption, as
  `coordinator.log.codec` does.

A run can have a *due time* until which it waits, so that workers need not look at it. The next
entry removes the due time. It is only a hint: without it, a worker reads the journal.

A transaction can also start sagas, through `Proposal.sagas`. They start with its commit or, for a
delegated decision, once the last resource has committed.

If the saga's id was taken meanwhile, that commit is rejected with a retryable error, and the next
attempt finds the saga.
"""

from __future__ import annotations

from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from typing import Protocol

import msgspec

from ..errors import LogUnavailable, ProtocolError
from ..model import Claim, RunId, SagaStart, TransactionId, parse_transaction_id
from .codec import TRANSACTION_BYTES, pack_transaction, unpack_transaction

ID_LIMIT = (1 << 8 * TRANSACTION_BYTES) - 1
"""A number above every run id."""

INDEFINITELY = (1 << 63) - 1
"""The due time of a run that only a new entry makes runnable."""


def clamp_due(due_ms: int) -> int:
    """Return the nearest due time that a log can store."""
    return min(max(due_ms, 0), INDEFINITELY)


class RunSearch(msgspec.Struct, frozen=True, kw_only=True):
    """A selection of runs. All conditions must hold; an empty one always does.

    A log evaluates the conditions without decoding the journals.

    Attributes:
        low: The lowest run id, as a number.
        high: The run id after the highest one, as a number.
        runs: The only run ids to consider, as numbers; see `among`.
        ended: True for ended runs only, False for those in progress only.
        prefix: The beginning of the saga id.
        definition: The name of the saga function.
        in_body: Byte strings of which the start record's body contains at least one.
        in_any_entry: Byte strings of which some entry contains at least one.
        in_last_entry: Byte strings of which the last entry contains at least one.
    """

    low: int = 0
    high: int = ID_LIMIT
    runs: frozenset[int] = frozenset()
    newest_first: bool = False
    ended: bool | None = None
    prefix: str = ""
    definition: str = ""
    in_body: tuple[bytes, ...] = ()
    in_any_entry: tuple[bytes, ...] = ()
    in_last_entry: tuple[bytes, ...] = ()

    def after(self, run: int) -> RunSearch:
        """Return the rest of this search, which follows `run` in its order."""
        if self.newest_first:
            return msgspec.structs.replace(self, high=min(self.high, run))
        return msgspec.structs.replace(self, low=max(self.low, min(run + 1, ID_LIMIT)))

    def through(self, run: int) -> RunSearch:
        """Return the part of this search up to and including `run` in its order."""
        if self.newest_first:
            return msgspec.structs.replace(self, low=run)
        return msgspec.structs.replace(self, high=run + 1)

    def among(self, runs: Collection[int]) -> RunSearch:
        """Return this search for only these runs, of which there must be at least one."""
        low = max(self.low, min(runs))
        high = min(self.high, max(runs) + 1)
        return msgspec.structs.replace(self, runs=frozenset(runs), low=low, high=high)

    def matches_start(self, saga: str, definition: str, body: bytes) -> bool:
        """Evaluate the conditions on the start record."""
        return (
            saga.startswith(self.prefix)
            and self.definition in ("", definition)
            and contains_any((body,), self.in_body)
        )

    def matches_entries(self, entries: Sequence[bytes]) -> bool:
        """Evaluate the conditions on the journal."""
        return contains_any(entries, self.in_any_entry) and contains_any(
            entries[-1:], self.in_last_entry
        )


class ScannedStart(msgspec.Struct, frozen=True, gc=False):
    """A start record as `Journal.scan_starts` yields it, with its run id as a number."""

    run: int
    saga: str
    definition: str
    body: bytes


MAX_SCAN_RUNS = 4_000
MAX_SCAN_BYTES = 4 * 1024 * 1024
"""A SQL log ends a batch of start records once it has this many runs or bytes."""


def contains_any(values: Iterable[bytes], patterns: Sequence[bytes]) -> bool:
    """Return whether some value contains some pattern, or there are no patterns."""
    return not patterns or any(pattern in value for value in values for pattern in patterns)


def id_to_number(run: str) -> int:
    """Return a UUID as a number. Numbers and ids have the same order."""
    return int(run.replace("-", ""), 16)


def pack_number(run: int) -> bytes:
    """Return the packed id that has this number."""
    return run.to_bytes(TRANSACTION_BYTES, "big")


MAX_ENTRY_BYTES = 1024 * 1024
"""Maximum size of an entry, or of the body of a start record."""

STEP_CLAIM_SPACE = "saga"
"""Key space of the claims from `step_claim`. They are purged with their run, not by age."""


def step_claim(run: RunId, step: str, operation: str) -> Claim:
    """Return the claim that a step's action or compensation takes when it commits."""
    return Claim(STEP_CLAIM_SPACE, f"{run}/{step}/{operation}")


def check_start(start: SagaStart, first: bytes | None = None) -> None:
    """Raise `ProtocolError` if the start record and its first entry cannot be stored."""
    check_entry(start.body + (first or b""))
    try:
        if parse_transaction_id(start.run) != TransactionId(start.run):
            raise ValueError(f"run {start.run!r} is not in its canonical form")
        f"{start.saga}{start.definition}".encode()
    except ValueError as error:
        raise ProtocolError(f"the log cannot store saga {start.saga!r}: {error}") from error


def check_entry(entry: bytes) -> None:
    """Raise `ProtocolError` if an entry, or the body of a start record, is too long."""
    if len(entry) > MAX_ENTRY_BYTES:
        raise ProtocolError(
            f"an entry of a journal has {len(entry)} bytes, and a log takes {MAX_ENTRY_BYTES}: "
            "write it as several"
        )


class SagaRun(msgspec.Struct, frozen=True):
    """A recorded run of a saga.

    Attributes:
        entries: The number of entries, which is also the number of the next one.
        ended_ms: When the run ended, by the clock of the last writer. None while it is in progress.
        due_ms: The time until which it waits, or 0.
    """

    start: SagaStart
    entries: int = 0
    ended_ms: int | None = None
    due_ms: int = 0

    @classmethod
    def from_start(
        cls, start: SagaStart, first: bytes | None = None, ended_ms: int | None = None
    ) -> SagaRun:
        """Return the run that `Journal.start_saga` creates from these arguments."""
        record = msgspec.structs.replace(start, due_ms=0) if start.due_ms else start
        if first is None:
            return cls(record, due_ms=clamp_due(start.due_ms))
        return cls(record, 1, ended_ms)

    @property
    def position(self) -> tuple[int, RunId]:
        """The sort key of runnable runs."""
        return self.due_ms, self.start.run

    @property
    def is_forgotten(self) -> bool:
        """True for a tombstone: only the id and the body from a `TombstoneFactory` remain."""
        return self.ended_ms is not None and not self.entries


TombstoneFactory = Callable[[SagaRun, bytes], bytes | None]
"""Callback that takes an ended run and its last entry, and returns the body of its tombstone.

None releases the saga id. A stored body is empty if the run was purged without its state.
"""


class SagaPage(msgspec.Struct, frozen=True):
    """One page of a scan in run id order. `after` is the cursor, or None on the last page."""

    runs: tuple[SagaRun, ...]
    after: RunId | None


class SagaUndecided(LogUnavailable):
    """The saga id is taken by a transaction whose last resource has no recorded outcome yet.

    Whether the saga starts is not known yet. Retry later.
    """


class Journal(Protocol):
    """Storage of saga journals. Every method can raise `LogUnavailable`."""

    def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> Awaitable[SagaRun]:
        """Record a start unless the saga id is taken, and return the run that has the id.

        `first` is written as entry 0 only if the start is. With `ended_ms` it is also the last
        entry, as in `append`. The result may be a tombstone. Raises `SagaUndecided` if the id is
        taken by an unresolved transaction.
        """

    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> Awaitable[bytes | None]:
        """Write entry `number` unless it exists. With `ended_ms` it is the run's last entry.

        Like `DecisionLog.propose`, this may return a future.

        Returns:
            The stored entry, or None if the run does not exist and nothing was written.

        Raises:
            ProtocolError: `number` skips an entry, or the run has ended.
        """

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        """Return up to `limit` entries from number `first`; none if the run does not exist."""

    async def runs_with_entry(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        """Return the runs whose journals contain the entry with the given number."""

    async def find_saga(self, saga: str) -> SagaRun | None:
        """Return the run with this saga id, if any."""

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        """Return up to `limit` runs after `after`, in run id order, which is start order."""

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        """Return the first `limit` runs that match; fewer only if there are no more.

        Unlike the other methods, this may take several transactions, so that it delays no writer.
        """

    def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        """Yield the start records in the search's range and order, a batch per transaction.

        Ended runs are omitted if `ended` is False. The other conditions are ignored, and a start
        that still awaits its transaction may be included.
        """

    async def set_due_time(self, run: RunId, entries: int, due_ms: int) -> bool:
        """Set a run's due time to `due_ms`, which may be `INDEFINITELY`; 0 removes it.

        Returns False, and changes nothing, unless the run is in progress with that many entries.
        """

    async def claim_runs(self, runs: Sequence[SagaRun]) -> Sequence[SagaRun]:
        """Remove the due times of the runs that are unchanged since their read; return those.

        Of concurrent callers, at most one gets a run. This may take several transactions.
        """

    async def runnable_sagas(
        self,
        now_ms: int,
        after: SagaRun | None,
        limit: int,
        *,
        definitions: Collection[str] | None = None,
    ) -> Sequence[SagaRun]:
        """Return runs in progress that need not wait; fewer than `limit` only at the end.

        They are ordered by `SagaRun.position`, and follow `after`. The cost does not depend on the
        runs that still wait. This may take several transactions.
        """

    async def count_waiting(self, now_ms: int) -> int:
        """Return the number of runs whose due time is after `now_ms`."""

    async def reconcile_due_times(self, after: RunId | None, limit: int) -> RunId | None:
        """Repair the due times of about `limit` runs that were stored or appended to without one.

        Until then, `runnable_sagas` may omit such a run.
        Returns the next value of `after`, or None when the pass is complete.
        """

    async def oldest_run(self, after: RunId | None = None) -> RunId | None:
        """Return the oldest run after `after`, even one that waits for a last resource."""

    async def forget_sagas(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> int:
        """Delete up to `limit` runs that ended before `ended_before_ms`, and return how many.

        Runs are deleted in the order in which they ended, each with its start record, journal and
        step claims. The saga id can then start a new run, unless `keep` makes a tombstone. Runs
        that ended before `since_ms` are kept. Of concurrent calls, any or all may count a run.
        """

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        """Return the tombstone with this saga id, if any."""

    async def forget_ids(self, limit: int, *, ended_before_ms: int, since_ms: int = 0) -> int:
        """Delete up to `limit` of the oldest tombstones of runs that ended before the given time.

        Returns how many. Those from before `since_ms` are kept. A log that exceeds its capacity
        deletes the oldest regardless of both times.
        """


async def get_run(journal: Journal, run: RunId, *, unended_only: bool = False) -> SagaRun | None:
    """Return the run with this run id, if any. Raises `LogUnavailable`."""
    number = int.from_bytes(pack_transaction(TransactionId(run)), "big") - 1
    before = RunId(unpack_transaction(number.to_bytes(TRANSACTION_BYTES, "big")))
    page = await journal.sagas(before, 1, unended_only=unended_only)
    return next((found for found in page.runs if found.start.run == run), None)
