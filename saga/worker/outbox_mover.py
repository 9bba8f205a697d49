"""Move the rows of the saga outbox to the log; see `coordinator.saga_outbox` and `outbox_writer`.

Each database has a job of its own, so one that hangs delays no other. The first elected process
polls it like the queue, and listens for commits once it has found a row. The others move only rows
that they see twice. No position is kept, because rows do not become visible in the order of ids.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.members.jobs import ElectedJob, Pause, RoundResult
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit, retry_level
from syncpoint.coordinator.runtime.scheduling import run_background_job, stop_tasks
from syncpoint.coordinator.saga_outbox import (
    Hold,
    RowFilter,
    SagaOutbox,
    SagaOutboxProvider,
    SagaOutboxRow,
)

from ..log_records import logger
from ..registry import SagaRegistry
from .discovery.pacing import MIN_POLL_INTERVAL, choose_poll_delay
from .election import WorkerElection
from .outbox_writer import OutboxWriter, list_saga_ids
from .polling import MAX_BATCH
from .real_databases import may_have_real_rows
from .tasks import WorkerTasks

MAX_ROWS_PER_SAGA = 100
RETRIES_PER_SWEEP = 20
"""The held rows that are retried per sweep interval, so that new rows do not wait for them.

While retries succeed, each round retries a whole batch.
"""
EMPTY_POLL_PAUSES = 10
"""The pause after a poll without rows, in its durations. It may have read others' backlog."""
TABLE_SEARCH_SWEEPS = 5
"""Sweep intervals between two searches for a table that does not exist."""
LISTEN_INTERVAL = 10.0
SKIP_SECONDS = 60.0
"""How long the rows of another service are left to its own workers, if they need another codec."""


def list_outboxes(coordinator: Coordinator) -> list[SagaOutbox]:
    """Return the outboxes whose rows a coordinator's workers move."""
    return [
        each.saga_outbox
        for each in coordinator.participants
        if isinstance(each, SagaOutboxProvider) and not may_have_real_rows(coordinator, each)
    ]


class OutboxMover:
    """Moves the rows of all databases for one engine."""

    def __init__(
        self,
        outboxes: Sequence[SagaOutbox],
        cluster: str,
        transactions: TransactionEngine,
        registry: SagaRegistry,
        election: WorkerElection,
        writer: OutboxWriter,
    ) -> None:
        self.tasks = WorkerTasks()
        """Apart from the engine's, because a service without saga functions also moves its rows."""
        self._tables = [
            _TableMover(outbox, cluster, transactions, registry, writer) for outbox in outboxes
        ]
        self._transactions = transactions
        self._election = election

    def start(self) -> None:
        """Start the background jobs. Idempotent."""
        if not (self.tasks.running or self.tasks.is_closing):
            for table in self._tables:
                job = _OutboxJob(table, self._transactions, self._election, self.tasks)
                self.tasks.spawn(job.run())

    async def move_saga(self, saga_id: str) -> bool:
        """Move the committed rows of one saga now, and return whether any was moved.

        Raises:
            TransactionError: No row was moved, and a database or the log has failed.
        """
        moves = [asyncio.create_task(table.move_saga(saga_id)) for table in self._tables]
        failure = None
        try:
            for move in asyncio.as_completed(moves):  # another database may hang
                try:
                    if await move:
                        return True
                except TransactionError as error:
                    failure = error
        finally:
            await stop_tasks(moves)
        if failure is not None:
            raise failure
        return False

    async def move_all(self) -> None:
        """Move or hold all new rows now. Raises `TransactionError` if a server fails."""
        for table in self._tables:
            if await table.find():
                while rows := await table.read_due(retries=0):
                    await table.move(rows)


class _TableMover:
    """Moves batches of one table's rows."""

    def __init__(
        self,
        outbox: SagaOutbox,
        cluster: str,
        transactions: TransactionEngine,
        registry: SagaRegistry,
        writer: OutboxWriter,
    ) -> None:
        self.outbox = outbox
        self._cluster = cluster
        self._clock = transactions.loop.time
        self._registry = registry
        self._writer = writer
        self._skipped_until: dict[str, float] = {}
        self._is_known_missing = False

    def _build_filter(self) -> RowFilter:
        skipped = [sender for sender, until in self._skipped_until.items() if self._clock() < until]
        registry = self._registry
        return RowFilter(self._cluster, registry.services.names, registry.functions, skipped)

    async def read_due(self, retries: int) -> Sequence[SagaOutboxRow]:
        return await self.outbox.read_due(self._build_filter(), MAX_BATCH, retries)

    async def find(self) -> bool:
        """Return whether the table exists. An outage is no error if it was last found missing."""
        if self.outbox.has_table:
            return True
        try:
            self._is_known_missing = not await self.outbox.find_table()
        except TransactionError:
            if not self._is_known_missing:
                raise
        return self.outbox.has_table

    async def move_saga(self, saga_id: str) -> bool:
        if not await self.find():
            return False
        ids = {saga_id, f"{saga_id}@{self._registry.services.name}", saga_id.rpartition("@")[0]}
        has_moved = False
        while rows := await self.outbox.read_sagas(self._build_filter(), ids, MAX_ROWS_PER_SAGA):
            last_read = _find_last_read(rows)
            moved = await self._write_and_settle(rows, last_read)
            has_moved |= bool(moved)
            if not (moved and last_read):
                break
        return has_moved

    async def move(self, rows: Sequence[SagaOutboxRow]) -> Sequence[SagaOutboxRow]:
        """Move a batch with the held rows of its sagas, and return the rows that were moved."""
        ids = {saga for row in rows for saga in (*list_saga_ids(row), row.saga.rpartition("@")[0])}
        held = await self.outbox.read_sagas(
            self._build_filter(), ids, MAX_ROWS_PER_SAGA, held_only=True
        )
        distinct = {row.id: row for row in (*rows, *held)}
        return await self._write_and_settle([*distinct.values()], _find_last_read(held))

    async def _write_and_settle(
        self, rows: Sequence[SagaOutboxRow], last_read: dict[str, int]
    ) -> Sequence[SagaOutboxRow]:
        failpoint.reach("saga-outbox.read", self)
        result = await self._writer.write(rows, last_read)
        failpoint.reach("saga-outbox.written", self)
        for sender in result.undecoded_senders:
            self._skipped_until[sender] = self._clock() + SKIP_SECONDS
        await self.outbox.settle(result.moved, result.holds)
        for hold in result.holds:
            if hold.problem != hold.row.problem:
                _report_hold(self.outbox.name, hold)
        if result.error is not None:
            raise result.error
        return result.moved


class _OutboxJob:
    """Decides when this process polls one table, and whether it listens."""

    def __init__(
        self,
        table: _TableMover,
        transactions: TransactionEngine,
        election: WorkerElection,
        tasks: WorkerTasks,
    ) -> None:
        self._table = table
        self._outbox = table.outbox
        self._engine = transactions
        self._election = election
        self._tasks = tasks
        self._job = ElectedJob(transactions.duties, "saga-outbox", self._list_duties)
        self._duty = ""
        self._worked_at = -inf
        self._retried_at = -inf
        self._has_more = False
        self._do_retries_succeed = False
        self._poll_seconds = 0.0
        self._seen: set[int] = set()
        self._listening: asyncio.Task[None] | None = None

    async def run(self) -> None:
        await self._job.run(
            self._run_round,
            self._choose_pause,
            has_own_work=lambda: self._has_more,
            report=partial(_report_failed_round, self._outbox.name),
        )

    def _list_duties(self) -> list[str]:
        """Offer a duty of its own, since a peer may have another database, or an older release."""
        self._duty = self._election.name_duty("outbox")
        if self._outbox.has_table:
            self._duty += f"/{self._outbox.identity}"
        return [self._duty]

    async def _run_round(self) -> RoundResult:
        is_continued, self._has_more = self._has_more, False
        if not self._outbox.has_table:
            with suppress(TransactionError):  # sweeps report an outage
                self._has_more = await self._table.find()
            return RoundResult.IDLE
        began = self._engine.loop.time()
        rows = await self._table.read_due(self._count_retries(began))
        self._poll_seconds = self._engine.loop.time() - began
        seen, self._seen = self._seen, {row.id for row in rows}
        is_left = is_continued or not seen.isdisjoint(self._seen)
        if not rows or not (is_left or self._engine.duties.leads(self._duty)):
            return RoundResult.IDLE
        moved = await self._table.move(rows)
        new = sum(not row.problem for row in rows)
        self._do_retries_succeed = 2 * sum(bool(row.problem) for row in moved) > len(rows) - new
        self._has_more = new >= MAX_BATCH or self._do_retries_succeed
        if moved or new:
            self._worked_at = self._engine.loop.time()
        return RoundResult.PROGRESS if moved else RoundResult.IDLE

    def _count_retries(self, now: float) -> int:
        """Return how many held rows this round may retry."""
        if self._do_retries_succeed:
            self._do_retries_succeed = False
            return MAX_BATCH
        if now < self._retried_at + self._engine.settings.sweep_interval:
            return 0
        self._retried_at = now
        return RETRIES_PER_SWEEP

    def _choose_pause(self) -> Pause:
        interval = self._engine.settings.sweep_interval
        is_first = self._engine.duties.leads(self._duty)
        self._set_listening(is_first and self._outbox.has_table and self._worked_at > -inf)
        if self._has_more:
            return Pause(0.0)
        if not self._outbox.has_table:
            return Pause(TABLE_SEARCH_SWEEPS * interval)
        idle_seconds = self._engine.loop.time() - self._worked_at
        delay = choose_poll_delay(idle_seconds, interval, is_first=True) if is_first else interval
        rest = 0.0 if self._seen else min(EMPTY_POLL_PAUSES * self._poll_seconds, interval)
        return Pause(max(delay, rest, self._poll_seconds), MIN_POLL_INTERVAL)

    def _set_listening(self, is_listening: bool) -> None:
        if is_listening and self._listening is None:
            listen = partial(self._outbox.listen, self._job.wake)
            job = run_background_job(
                "saga-outbox-listen", listen, LISTEN_INTERVAL, immediately=True
            )
            self._listening = self._tasks.spawn(job)
        elif not is_listening and self._listening is not None:
            self._listening.cancel()
            self._listening = None


def _find_last_read(rows: Sequence[SagaOutboxRow]) -> dict[str, int]:
    """Return the id of the last row of each saga whose rows have filled the limit of their read."""
    counts = Counter(row.saga for row in rows)
    ordered = sorted(rows, key=lambda row: row.id)
    return {row.saga: row.id for row in ordered if counts[row.saga] >= MAX_ROWS_PER_SAGA}


def _report_hold(participant: str, hold: Hold) -> None:
    emit(
        logger,
        logging.WARNING,
        "outbox-row-held",
        "saga {saga}: row {row} of the saga outbox in {participant} is held: {why}",
        saga=hold.row.saga,
        row=hold.row.id,
        participant=participant,
        why=hold.problem,
    )


def _report_failed_round(participant: str, error: Exception, failures: int) -> None:
    if not isinstance(error, LogUnavailable):  # scans report an outage
        text = str(error) if isinstance(error, TransactionError) else describe_error_type(error)
        message = "the saga outbox in {participant} cannot be moved now: {error}"
        level = retry_level(failures)
        emit(logger, level, "outbox-not-moved", message, participant=participant, error=text)
