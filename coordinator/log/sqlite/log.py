"""Decision log in one SQLite file, shared by the processes of one machine.

A write is acknowledged after its transaction is fsynced (WAL mode, synchronous = FULL). Concurrent
requests share a transaction. SQLite keeps `-wal` and `-shm` files next to the log, and Syncpoint a
`.lock` file. None may be deleted, copied or opened by another library while the log is open. See
`writer` for the handling of full disks, I/O errors and corruption.

`SQLiteBatcher` batches one event loop's requests for the writer thread. One batch is in flight at a
time. Requests that arrive meanwhile form the next one.

`log.base` and `log.journal` document the methods that this log implements, and `coordinator.log`
defines their terms.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any

import apsw

from ...config import Settings
from ...errors import LogUnavailable, ProtocolError, TransactionError
from ...model import Claim, RunId, SagaStart, TransactionId, Verdict
from ...participant import LogCheck
from ...runtime.scheduling import NotifyingFuture
from ..base import (
    CompletionRecord,
    DecisionRecord,
    FrozenLog,
    Incident,
    KeyAttempt,
    KeyState,
    LatencyObserver,
    LogIdentity,
    OperatorDecision,
    Proposal,
    ProposalResult,
    ProposalUnstorable,
    ReadResult,
    Recorded,
    RecordPage,
    RecordUnreadable,
    RegisteredResource,
    UndecodableRecord,
    adjust_reading,
    predates_lowering,
    result_from_reading,
    timed,
)
from ..codec import unpack_transaction
from ..group_commit import CommitDelay
from ..journal import (
    RunSearch,
    SagaPage,
    SagaRun,
    ScannedStart,
    TombstoneFactory,
    check_entry,
    check_start,
)
from ..rows import (
    RecordRow,
    check_claim,
    decode_row,
    encode_proposal,
    pack_id,
    record_from_proposal,
)
from .check import check_log
from .jobs import WriterBatch, WriterJob, WriterOperation, complete_job, failed_future
from .lock_file import PauseFile
from .store import (
    AppendOperation,
    CompareAndSetOperation,
    RecordAnswerOperation,
    SQLiteStore,
    StartSagaOperation,
    plan_bulk_write,
)
from .writer import Observer, SQLiteWriter, Statistics

MAX_BATCH_SIZE = 1_000
"""Maximum number of jobs in one SQLite transaction."""
SETTLE_POLLS = 4
POLL_SECONDS = 0.001
"""How long a freeze waits for a batch that began before it."""


@timed
class SQLiteLog:
    """Implementation of `Log` over one SQLite file.

    It raises `LogUnavailable` while closed. In a forked child it raises `ConfigurationError` until
    it is opened there.
    """

    watch: LatencyObserver | None = None
    location = None
    home = None

    def __init__(self, path: Path | str) -> None:
        self.path = Path(os.path.realpath(path))
        self._batcher: SQLiteBatcher | None = None
        self._identity: LogIdentity | None = None
        self._statistics = Statistics()

    def __repr__(self) -> str:
        return f"<SQLiteLog {self.path} {'open' if self._batcher else 'closed'}>"

    @property
    def full(self) -> str:
        return "" if self._batcher is None else self._batcher.writer.full

    @property
    def restart_reason(self) -> str:
        return "" if self._batcher is None else self._batcher.writer.fatal_reason or ""

    @property
    def statistics(self) -> Statistics:
        """Counters of all users of the file in this process since it was opened."""
        return self._statistics

    async def open(self) -> LogIdentity:
        batcher = self._batcher
        if batcher is not None and self._identity is not None and not batcher.writer.forked:
            return self._identity
        writer = SQLiteWriter.acquire(self.path)
        try:
            batcher = SQLiteBatcher(writer)
            identity: LogIdentity = await batcher.submit(None, writes=False)
        except BaseException:
            await writer.release()
            raise
        self._batcher = batcher
        self._identity = identity
        self._statistics = writer.statistics
        return identity

    async def check(self, settings: Settings) -> LogCheck:
        """Implement `CheckableLog.check`. The log need not be open."""
        return await asyncio.to_thread(check_log, self.path, settings)

    async def close(self) -> None:
        batcher, self._batcher = self._batcher, None
        if batcher is None:
            return
        try:
            if batcher.loop is asyncio.get_running_loop() and not batcher.writer.forked:
                await batcher.wait_idle()
        except BaseException:
            await batcher.writer.release(wait=False)
            raise
        await batcher.writer.release()

    @asynccontextmanager
    async def freeze(self) -> AsyncIterator[SQLiteFreeze]:
        """Ask the writers to pause, and detect any write that happens nevertheless.

        The file lock would show whether a batch is still running, but a reader that is stopped
        while it holds the lock would block every writer.
        """
        batcher, identity = self._require_open()
        if (error := batcher.writer.unavailable_error()) is not None:
            raise error
        pause_file = PauseFile(self.path)
        with closing(Observer(self.path, identity.id)) as observer:
            view = _ObservedLog(self, observer)
            await view.resources()  # loads the schema before the writers wait
            pause = pause_file.create()

            async def validate() -> bool:
                nonlocal pause
                is_unchanged = observer.version() == version and batcher.writer.is_intact()
                pause_file.remove(pause)
                pause = None
                return is_unchanged

            try:
                before = version = observer.version()
                for _ in range(SETTLE_POLLS):
                    await asyncio.sleep(POLL_SECONDS)
                    if (version := observer.version()) != before:
                        break
                freeze = SQLiteFreeze(view, validate, partial(Observer, self.path, identity.id))
                freeze.is_contended = pause is None
                yield freeze
            finally:
                pause_file.remove(pause)

    def propose(self, proposal: Proposal) -> asyncio.Future[ProposalResult]:
        try:
            batcher, identity = self._require_open()
            encoded = encode_proposal(proposal, identity.id)
        except (ValueError, ProtocolError) as error:
            return failed_future(ProposalUnstorable(error))
        except LogUnavailable as error:
            return failed_future(error)
        if predates_lowering(proposal.transaction, identity.former_horizon_ms):
            return asyncio.ensure_future(self._result_without_writing(proposal.transaction))
        return batcher.submit(
            encoded, writes=True, convert=partial(self._to_result, proposal, identity)
        )

    async def _result_without_writing(self, transaction: TransactionId) -> ProposalResult:
        return result_from_reading(await self.read(transaction))

    def _to_result(self, proposal: Proposal, identity: LogIdentity, outcome: Any) -> ProposalResult:
        self._statistics.proposals += 1
        if outcome is None:
            return Recorded(record_from_proposal(proposal), created=True)
        if isinstance(outcome, RecordRow):
            return Recorded(self._decode_record(outcome, identity), created=False)
        answer: ProposalResult = outcome
        return answer

    def record_answer(
        self, transaction: TransactionId, answer: Verdict
    ) -> asyncio.Future[Verdict | None]:
        if answer is Verdict.DELEGATED:
            return failed_future(ProtocolError("a last resource answers commit or abort"))
        try:
            batcher, _ = self._require_open()
            return batcher.submit(RecordAnswerOperation(pack_id(transaction), answer), writes=True)
        except (TransactionError, ValueError) as error:
            return failed_future(error)

    async def read(self, transaction: TransactionId) -> ReadResult:
        _, identity = self._require_open()
        key = pack_id(transaction)
        row, horizon = await self._read(lambda store: (store.read(key), store.horizon))
        reading = ReadResult(None if row is None else self._decode_record(row, identity), horizon)
        return adjust_reading(reading, transaction, identity.former_horizon_ms)

    async def read_key(self, claim: Claim) -> KeyState:
        check_claim(claim)
        return await self._read(lambda store: store.read_key(claim))

    async def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        check_claim(claim)
        pack_id(attempt.transaction)
        return await self._write(lambda store: store.name_attempt(claim, attempt, expected))

    async def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> RecordPage:
        _, identity = self._require_open()
        start = b"" if after is None else pack_id(after)
        rows = await self._read(
            lambda store: store.scan(start, limit + 1, unfinished_only=unfinished_only)
        )
        records: list[DecisionRecord | UndecodableRecord] = []
        for row in rows[:limit]:
            try:
                records.append(decode_row(row, identity.id))
            except ValueError as error:
                records.append(UndecodableRecord(unpack_transaction(row.id), str(error)))
        more = len(rows) > limit and bool(records)
        return RecordPage(tuple(records), unpack_transaction(rows[limit - 1].id) if more else None)

    async def finish(self, completions: Sequence[CompletionRecord]) -> None:
        completions = tuple(completions)
        if completions:
            await self._write(lambda store: store.finish(completions))

    async def raise_horizon(self, to: TransactionId) -> TransactionId:
        key = pack_id(to)
        return await self._write(lambda store: store.raise_horizon(key))

    async def forget(self, limit: int) -> int:
        return await self._write(lambda store: store.forget(limit))

    async def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        return await self._write(
            lambda store: store.forget_keys(limit, since_ms=since_ms, before_ms=before_ms)
        )

    async def register(self, name: str, identity: str, now_ms: int) -> RegisteredResource:
        return await self._write(lambda store: store.register(name, identity, now_ms))

    async def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        key = pack_id(clear)
        await self._write(lambda store: store.swept(name, key, swept_ms))

    async def resources(self) -> Sequence[RegisteredResource]:
        return await self._read(lambda store: store.resources())

    async def set_metadata(self, name: str, value: str) -> None:
        await self._write(lambda store: store.set_metadata(name, value))

    async def read_metadata(self) -> Mapping[str, str]:
        return await self._read(lambda store: store.read_metadata())

    def exchange(self, name: str, value: str, expected: str | None) -> asyncio.Future[str]:
        try:
            batcher, _ = self._require_open()
            return batcher.submit(CompareAndSetOperation(name, value, expected), writes=True)
        except LogUnavailable as error:
            return failed_future(error)

    async def report(self, incident: Incident) -> None:
        await self._write(lambda store: store.report(incident))

    async def attempts(self, space: str, after: str, limit: int) -> Mapping[str, KeyAttempt]:
        return await self._read(lambda store: store.attempts(space, after, limit))

    async def find_key(self, transaction: TransactionId) -> str:
        packed = pack_id(transaction)
        return await self._read(lambda store: store.find_key(packed))

    async def incidents(self) -> Sequence[Incident]:
        return await self._read(lambda store: store.incidents())

    async def acknowledge(self, gid: str) -> bool:
        return await self._write(lambda store: store.acknowledge(gid))

    async def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        try:
            f"{decision.subject}{decision.reason}{decision.by}".encode()
        except ValueError as error:
            raise ProtocolError(
                f"the log cannot store the operator decision {decision!r}: {error}"
            ) from error
        return await self._write(lambda store: store.record_operator_decision(decision))

    async def operator_decisions(self) -> Sequence[OperatorDecision]:
        return await self._read(lambda store: store.operator_decisions())

    def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> asyncio.Future[SagaRun]:
        try:
            check_start(start, first)
            batcher, _ = self._require_open()
            return batcher.submit(StartSagaOperation(start, first, ended_ms), writes=True)
        except TransactionError as error:
            return failed_future(error)

    def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> asyncio.Future[bytes | None]:
        try:
            check_entry(entry)
            batcher, _ = self._require_open()
            return batcher.submit(
                AppendOperation(pack_id(run), number, entry, ended_ms), writes=True
            )
        except TransactionError as error:
            return failed_future(error)

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        key = pack_id(run)
        return await self._read(lambda store: store.journals.entries(key, first, limit))

    async def runs_with_entry(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return await self._read(lambda store: store.journals.runs_with_entry(runs))

    async def find_saga(self, saga: str) -> SagaRun | None:
        return await self._read(lambda store: store.journals.find(saga))

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        start = b"" if after is None else pack_id(after)
        return await self._read(
            lambda store: store.journals.page(start, limit, unended_only=unended_only)
        )

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        found: list[SagaRun] = []
        rest: RunSearch | None = search
        while rest is not None and len(found) < limit:
            runs, rest = await self._search_window(rest, limit - len(found))
            found += runs
        return found

    async def _search_window(
        self, search: RunSearch, limit: int
    ) -> tuple[list[SagaRun], RunSearch | None]:
        return await self._read(lambda store: store.journals.search(search, limit))

    async def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        while starts := await self._read_starts(search):
            yield starts
            search = search.after(starts[-1].run)

    async def _read_starts(self, search: RunSearch) -> list[ScannedStart]:
        return await self._read(lambda store: store.journals.read_starts(search))

    async def set_due_time(self, run: RunId, entries: int, due_ms: int) -> bool:
        key = pack_id(run)
        return await self._write(lambda store: store.journals.set_due_time(key, entries, due_ms))

    async def claim_runs(self, runs: Sequence[SagaRun]) -> Sequence[SagaRun]:
        return await self._write(lambda store: [*filter(store.journals.claim, runs)])

    async def runnable_sagas(
        self,
        now_ms: int,
        after: SagaRun | None,
        limit: int,
        *,
        definitions: Collection[str] | None = None,
    ) -> Sequence[SagaRun]:
        return await self._read(
            lambda store: store.journals.runnable(now_ms, after, limit, definitions)
        )

    async def count_waiting(self, now_ms: int) -> int:
        return await self._read(lambda store: store.journals.count_waiting(now_ms))

    async def reconcile_due_times(self, after: RunId | None, limit: int) -> RunId | None:
        self._require_open()
        return None  # triggers keep the due times up to date for every release

    async def oldest_run(self, after: RunId | None = None) -> RunId | None:
        return await self._read(lambda store: store.journals.oldest(after))

    async def forget_sagas(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> int:
        return await self._write(
            lambda store: store.journals.forget(limit, since_ms, ended_before_ms, keep)
        )

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        return await self._read(lambda store: store.journals.find_forgotten(saga))

    async def forget_ids(self, limit: int, *, ended_before_ms: int, since_ms: int = 0) -> int:
        return await self._write(
            lambda store: store.journals.forget_ids(limit, since_ms, ended_before_ms)
        )

    def _require_open(self) -> tuple[SQLiteBatcher, LogIdentity]:
        batcher = self._batcher
        if batcher is None or self._identity is None:
            raise LogUnavailable(f"the decision log {self.path} is not open")
        if batcher.loop is not asyncio.get_running_loop():
            batcher = self._batcher = SQLiteBatcher(batcher.writer)
        return batcher, self._identity

    async def _write[Result](self, operation: Callable[[SQLiteStore], Result]) -> Result:
        batcher, _ = self._require_open()
        result: Result = await batcher.submit(operation, writes=True)
        return result

    async def _read[Result](self, operation: Callable[[SQLiteStore], Result]) -> Result:
        batcher, _ = self._require_open()
        result: Result = await batcher.submit(operation, writes=False)
        return result

    def _decode_record(self, row: RecordRow, identity: LogIdentity) -> DecisionRecord:
        """Decode a row, or raise `RecordUnreadable`: a damaged record is not an absent one."""
        try:
            return decode_row(row, identity.id)
        except ValueError as error:
            raise RecordUnreadable(f"a record in {self.path} cannot be read: {error}") from error


class SQLiteBatcher:
    """Collector of requests into batches. Bound to the event loop on which it was created."""

    def __init__(self, writer: SQLiteWriter) -> None:
        self.writer = writer
        self.loop = asyncio.get_running_loop()
        self._waiting: list[WriterJob] = []
        self._delay = CommitDelay()
        self._is_busy = False
        self._idle_waiters: list[asyncio.Future[None]] = []

    def submit(
        self,
        operation: WriterOperation,
        *,
        writes: bool,
        convert: Callable[[Any], Any] | None = None,
    ) -> asyncio.Future[Any]:
        """Queue an operation and return a future of its outcome, passed through `convert`.

        Cancelling the future does not cancel the operation. The queue is FIFO, so a read sees all
        earlier writes.
        """
        error = self.writer.unavailable_error()
        if error is not None:
            return failed_future(error)
        future = NotifyingFuture(loop=self.loop)
        self._waiting.append(WriterJob(future, operation, writes, convert))
        if not self._is_busy:
            self._is_busy = True
            self._delay.wait(self._send_batch)
        return future

    async def wait_idle(self) -> None:
        """Wait until every submitted operation has completed."""
        if self._is_busy:
            self._idle_waiters.append(self.loop.create_future())
            await asyncio.shield(self._idle_waiters[-1])

    def _send_batch(self) -> None:
        jobs = self._waiting[:MAX_BATCH_SIZE]
        self._waiting = self._waiting[MAX_BATCH_SIZE:]
        self._delay.siblings = len(jobs) - 1
        rows = plan_bulk_write([job.operation for job in jobs])
        self.writer.submit(WriterBatch(self.loop, jobs, rows, self._on_batch_done))

    def _on_batch_done(self, batch: WriterBatch, outcomes: Sequence[object]) -> None:
        for job, outcome in zip(batch.jobs, outcomes, strict=True):
            complete_job(job, outcome)
        if self._waiting:
            self._delay.wait(self._send_batch)
        else:
            self._is_busy = False
            while self._idle_waiters:
                self._idle_waiters.pop().set_result(None)
        for job in batch.jobs:  # last, so that the next batch does not wait for the listeners
            job.future.notify_listeners()


class _ObservedLog(SQLiteLog):
    """An open log whose reads do not queue behind the writes that a freeze holds back."""

    def __init__(self, log: SQLiteLog, observer: Observer) -> None:
        super().__init__(log.path)
        self._batcher, self._identity = log._require_open()
        self._observer = observer

    async def _read[Result](self, operation: Callable[[SQLiteStore], Result]) -> Result:
        return self._observer.read(operation)


class SQLiteFreeze(FrozenLog):
    """The freeze of an SQLite log, which a backup can copy."""

    def __init__(
        self, log: SQLiteLog, validate: Callable[[], Awaitable[bool]], open: Callable[[], Observer]
    ) -> None:
        super().__init__(log, validate)
        self._open = open

    def pin(self) -> apsw.Connection:
        """Return a new connection that keeps seeing the frozen state. The caller must close it."""
        observer = self._open()
        observer.pin()
        return observer.connection
