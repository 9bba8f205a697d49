"""Keep the work that follows a commit from starting while the commit's rows are only prepared.

A decision starts sagas and exposes records before all of its branches have committed. Their
successors wait here, which is invariant I13. The wait only reads.

The log's completion records answer for any process, also one that lacks the database. They are
written late, so at first the databases that the record names are asked too. An outage thus delays
only the successors of its own unfinished commits.

A transaction without a record counts as visible: it had one phase, was purged, or belongs to
another log. So does one whose record cannot be decoded, and a branch that has an incident, because
no completion record will follow without an operator.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING

from ..errors import CoordinatorClosed
from ..log.base import (
    PAGE_SIZE,
    CompletionRecord,
    DecisionRecord,
    Log,
    RangeScanLog,
    RecordUnreadable,
)
from ..members.cluster import LOG_ACCESS_ERRORS
from ..model import Branch, BranchId, MemberId, TransactionId, id_floor, id_time_ms
from ..runtime.log_setup import log_transaction
from ..runtime.retry import Backoff
from ..runtime.scheduling import run_background_job
from .locator import BranchLocator

if TYPE_CHECKING:
    from .engine import TransactionEngine

logger = logging.getLogger("syncpoint.engine")

RECENT_SECONDS = 1.0
"""A healthy commit ends well within this time. Until then, it is polled more often."""
RECENT_POLL_SECONDS = 0.05
POLL_SECONDS = 0.5
LINGER_SECONDS = 5.0
"""How long a commit is polled without a waiter, so that repeated short waits count as one."""
WARN_AFTER_SECONDS = 10.0
MAX_SCANS = 4
MIN_SKIPPED_MS = 10_000
"""A poll skips the longest periods between its commits, whose keys an old snapshot may keep."""

LAST_ID_MS = 2**48 - 1
KAFKA_IDENTITIES = ("kafka:", "kafka-outbox:")
_POSTGRESQL_IDENTITY = "postgresql:"


class VisibilityMonitor:
    """One poll for all of a process's tasks that wait for the rows of commits."""

    def __init__(self, engine: TransactionEngine) -> None:
        self._engine = engine
        self._commits: dict[TransactionId, _AwaitedCommit] = {}
        self._has_new_commit = asyncio.Event()
        self._listing: set[str] = set()
        self._incident_gids: set[str] | None = None
        """The branches that had an incident at the latest read, or None before the first."""
        self._recent_poll_at = 0.0
        self._full_poll_at = 0.0
        self._is_closed = False

    async def wait(
        self,
        transactions: Iterable[TransactionId],
        seconds: float = math.inf,
        *,
        records: Mapping[TransactionId, DecisionRecord] | None = None,
    ) -> set[TransactionId]:
        """Wait for the rows of decided transactions; return those that may still be invisible.

        The first read of the log is awaited even if it takes longer than `seconds`. A caller that
        has just read the `records` passes them, which saves that read.

        Raises:
            CoordinatorClosed: The coordinator closed first.
        """
        clock = self._engine.loop.time
        deadline = None if seconds == math.inf else clock() + seconds
        commits = [self._watch(transaction) for transaction in set(transactions)]
        for commit in commits:
            if records and not commit.polled.is_set():
                commit.known_record = records.get(commit.transaction)
        try:
            for commit in commits:
                await commit.polled.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    for commit in commits:
                        await commit.ended.wait()
        finally:
            for commit in commits:
                commit.waiters -= 1
                commit.awaited_at = clock()
        invisible = {commit.transaction for commit in commits if commit.branches != {}}
        if invisible:
            self._require_open()
        return invisible

    def describe(self, transaction: TransactionId) -> str:
        """Return a phrase that follows "waits for", and names the databases if they are known."""
        commit = self._commits.get(transaction)
        return describe_commit(transaction, commit.participants if commit else ())

    def note_completion(self, completion: CompletionRecord) -> None:
        """Note a branch that this process has committed, before the log has its record."""
        if commit := self._commits.get(completion.transaction):
            self._remove_branches(commit, [completion.branch])

    async def run(self) -> None:
        """Poll until cancelled. Nothing is read while no commit is awaited."""
        try:
            async with asyncio.TaskGroup() as listings:
                await run_background_job(
                    "visibility",
                    lambda: self._poll(listings),
                    self._wait_for_poll,
                    expected=LOG_ACCESS_ERRORS,
                )
        finally:
            self._is_closed = True
            for commit in list(self._commits.values()):
                self._end(commit)

    def _require_open(self) -> None:
        if self._is_closed:
            raise CoordinatorClosed("the coordinator closed during a wait for a commit's rows")

    def _watch(self, transaction: TransactionId) -> _AwaitedCommit:
        self._require_open()
        commit = self._commits.get(transaction)
        if commit is None:
            commit = _AwaitedCommit(transaction, self._engine.loop.time())
            self._commits[transaction] = commit
            self._has_new_commit.set()
        commit.waiters += 1
        return commit

    # Reading the log.

    async def _wait_for_poll(self) -> None:
        poll_at = self._recent_poll_at if self._list_recent() else self._full_poll_at
        with suppress(TimeoutError):
            async with asyncio.timeout_at(poll_at if self._commits else None):
                await self._has_new_commit.wait()
        self._has_new_commit.clear()

    def _take_due(self) -> list[_AwaitedCommit]:
        now = self._engine.loop.time()
        due = {commit for commit in self._commits.values() if not commit.polled.is_set()}
        if now >= self._recent_poll_at:
            self._recent_poll_at = now + RECENT_POLL_SECONDS
            due.update(self._list_recent())
        if now >= self._full_poll_at:
            self._full_poll_at = now + POLL_SECONDS
            due.update(self._commits.values())
        return sorted(due, key=lambda commit: commit.transaction)

    async def _poll(self, listings: asyncio.TaskGroup) -> None:
        due = self._take_due()
        try:
            await self._read_log(due)
        finally:
            for commit in due:
                commit.polled.set()
                self._check_age(commit)
        for name in {name for commit in due for name in commit.participants} - self._listing:
            if self._find_listable(name):
                self._listing.add(name)
                listings.create_task(self._poll_database(name))

    async def _read_log(self, commits: Collection[_AwaitedCommit]) -> None:
        engine = self._engine
        known = {commit.transaction: commit.known_record for commit in commits}
        unknown = [transaction for transaction, record in known.items() if record is None]
        records = known | await _read_records(engine.log, unknown)
        for commit in commits:
            commit.known_record = None
            record = records[commit.transaction]
            branches = [] if record is None else await find_uncommitted(engine.locator, record)
            uncommitted = {branch.id: branch for branch in branches}
            if commit.branches is None:
                commit.branches = uncommitted
            self._remove_branches(commit, commit.branches.keys() - uncommitted.keys())
        for completion in engine.completions.unwritten:
            self.note_completion(completion)
        if unfinished := [commit for commit in commits if commit.branches]:
            await self._remove_reported_branches(unfinished)

    async def _remove_reported_branches(self, commits: Collection[_AwaitedCommit]) -> None:
        """Stop waiting for the branches that have an incident.

        The incidents are remembered, because a caller that polls begins a new wait each time. That
        is safe, since acknowledging an incident completes its branch.
        """
        if self._incident_gids is None or not all(map(self._is_recent, commits)):
            self._incident_gids = {incident.gid for incident in await self._engine.log.incidents()}
        for commit in commits:
            lost = [each.id for each in commit.uncommitted if str(each.xid) in self._incident_gids]
            self._remove_branches(commit, lost)

    # Asking a database. Each has its own task, so that one that hangs delays no other commit.

    async def _poll_database(self, name: str) -> None:
        engine = self._engine
        backoff = Backoff(0.002, RECENT_POLL_SECONDS)
        with suppress(Exception):  # the log answers instead, and recovery reports the outage
            # Chosen before the listing, which would lack a branch that prepares during it.
            while awaited := self._find_listable(name):
                async with asyncio.timeout(engine.settings.scan_timeout):
                    prepared = {each.xid for each in await engine.participants[name].recover()}
                for commit, branch in awaited:
                    if branch.xid not in prepared:
                        self._remove_branches(commit, [branch.id])
                if all(branch.xid in prepared for _, branch in self._find_listable(name)):
                    await asyncio.sleep(backoff.advance())
                else:
                    backoff.reset()
        self._listing.remove(name)

    def _find_listable(self, name: str) -> list[tuple[_AwaitedCommit, Branch]]:
        """Return the recent branches that are visible once participant `name` omits them.

        That holds only for PostgreSQL. MariaDB can stop listing a branch before then.
        """
        locator = self._engine.locator
        if not locator.identities.get(name, "").startswith(_POSTGRESQL_IDENTITY):
            return []
        return [
            (commit, branch)
            for commit in self._list_recent()
            for branch in commit.uncommitted
            if branch.participant == name
            and not (locator.is_foreign(branch) or locator.is_uncertain(branch))
        ]

    # The state of a wait.

    def _is_recent(self, commit: _AwaitedCommit) -> bool:
        return self._engine.loop.time() < commit.since + RECENT_SECONDS

    def _list_recent(self) -> list[_AwaitedCommit]:
        return [commit for commit in self._commits.values() if self._is_recent(commit)]

    def _remove_branches(self, commit: _AwaitedCommit, branches: Iterable[BranchId]) -> None:
        if commit.branches is None:
            return
        for branch in branches:
            commit.branches.pop(branch, None)
        if not commit.branches:
            self._end(commit)

    def _end(self, commit: _AwaitedCommit) -> None:
        if not commit.ended.is_set():
            del self._commits[commit.transaction]
            commit.polled.set()
            commit.ended.set()

    def _check_age(self, commit: _AwaitedCommit) -> None:
        """Forget a commit that is no longer awaited, or log a long wait once."""
        now = self._engine.loop.time()
        if not commit.waiters and now > commit.awaited_at + LINGER_SECONDS:
            self._end(commit)
        elif commit.branches and not commit.has_warned and now > commit.since + WARN_AFTER_SECONDS:
            commit.has_warned = True
            log_transaction(
                logger,
                logging.WARNING,
                commit.transaction,
                "rows-awaited",
                "its commit is not known to have ended in {participants}, so the work that follows "
                "it waits. If its process has stopped, start that service, or run `syncpoint "
                "recover` with its configuration. Otherwise run `syncpoint show` with this id",
                participants=", ".join(commit.participants),
            )


class _AwaitedCommit:
    """A transaction whose rows may be invisible. Times are those of the event loop."""

    def __init__(self, transaction: TransactionId, now: float) -> None:
        self.transaction = transaction
        self.branches: dict[BranchId, Branch] | None = None
        """The branches that may be prepared, or None until the record has been read."""
        self.known_record: DecisionRecord | None = None
        """A waiter's copy of the record, for the first poll."""
        self.since = now
        self.awaited_at = now
        self.waiters = 0
        self.has_warned = False
        self.polled = asyncio.Event()
        self.ended = asyncio.Event()

    @property
    def uncommitted(self) -> list[Branch]:
        return list(self.branches.values()) if self.branches else []

    @property
    def participants(self) -> list[str]:
        return sorted({branch.participant for branch in self.uncommitted})


async def find_uncommitted(locator: BranchLocator, record: DecisionRecord) -> list[Branch]:
    """Return a record's unfinished branches that have rows. Raises `LogUnavailable`."""
    if record.finished:
        return []
    branches = [branch for branch in record.decision.branches if branch.id not in record.ended]
    await locator.load_members((branch.participant, branch.xid.member) for branch in branches)
    return [branch for branch in branches if not _is_kafka(locator, branch)]


def _is_kafka(locator: BranchLocator, branch: Branch) -> bool:
    resource = locator.find_resource(branch)
    identity = resource.identity if resource else locator.identities.get(branch.participant, "")
    return identity.startswith(KAFKA_IDENTITIES)


async def describe_invisible(
    log: Log, records: Collection[DecisionRecord]
) -> dict[TransactionId, str]:
    """Return `describe_commit` for each record that delays its successors, for operators."""
    locator = BranchLocator(log, MemberId(""))
    reported = {incident.gid for incident in await log.incidents()} if records else set()
    descriptions = {}
    for record in records:
        branches = await find_uncommitted(locator, record)
        if names := {each.participant for each in branches if str(each.xid) not in reported}:
            descriptions[record.transaction] = describe_commit(record.transaction, sorted(names))
    return descriptions


def describe_commit(transaction: TransactionId, participants: Iterable[str]) -> str:
    """Return a phrase that follows "waits for"."""
    databases = ", ".join(participants) or "its databases"
    return f"transaction {transaction} to commit in {databases}"


async def scan_unfinished(log: Log, first_ms: int, last_ms: int) -> list[DecisionRecord]:
    """Return at least the unfinished records of the transactions that began in a range of time."""
    records: list[DecisionRecord] = []
    after: TransactionId | None = id_floor(first_ms)
    while after is not None and id_time_ms(after) <= last_ms:
        if isinstance(log, RangeScanLog) and 0 <= last_ms < LAST_ID_MS:
            page = await log.scan_before(id_floor(last_ms + 1), after, PAGE_SIZE)
        else:
            page = await log.scan(after, PAGE_SIZE)
        records += [record for record in page.records if isinstance(record, DecisionRecord)]
        after = page.after
    return records


async def _read_records(
    log: Log, transactions: Collection[TransactionId]
) -> dict[TransactionId, DecisionRecord | None]:
    """Return at least the unfinished records of these transactions."""
    if len(transactions) > 1:
        times = [id_time_ms(transaction) for transaction in transactions]
        return {
            record.transaction: record
            for period in _choose_periods(times)
            for record in await scan_unfinished(log, *period)
        }
    with suppress(RecordUnreadable):
        return {each: (await log.read(each)).record for each in transactions}
    return {}


def _choose_periods(times: Collection[int]) -> list[tuple[int, int]]:
    """Return up to `MAX_SCANS` closed periods that cover these times."""
    gaps = [gap for gap in pairwise(sorted(times)) if gap[1] - gap[0] > MIN_SKIPPED_MS]
    longest = sorted(gaps, key=lambda gap: gap[0] - gap[1])[: MAX_SCANS - 1]
    bounds = sorted([min(times), *(time for gap in longest for time in gap), max(times)])
    return list(zip(bounds[::2], bounds[1::2], strict=True))
