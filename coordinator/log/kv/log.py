"""Decision log in a key-value store that processes on many machines share.

Every change is one store transaction that compares the values it depends on. No decision relies on
an earlier read, a lease or a clock. Concurrent proposals share a transaction.

After a lost response the transaction is retried for up to five seconds, and finds its own writes.

The module also raises the *horizon*, the transaction id below which the log rejects new decisions,
and purges the finished records below it.

`log.base` and `log.journal` document the methods that this log implements.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

from ...config import Settings
from ...errors import ConfigurationError, LogFull, LogUnavailable
from ...model import (
    LOCKS,
    Claim,
    LogLocation,
    RunId,
    SagaStart,
    TransactionId,
    Verdict,
    id_floor,
    id_time_ms,
)
from ...participant import LogCheck
from ...runtime.scheduling import stop_tasks
from ...stores.base import KeyValueStore, StoreIdentity, StoreRolledBack, opened
from ...stores.operations import Compare, CompareOperator, CompareTarget, Get, KVTransaction, Put
from ..base import (
    CompletionRecord,
    Incident,
    KeyAttempt,
    KeyState,
    LatencyObserver,
    LogFreeze,
    LogIdentity,
    OperatorDecision,
    Proposal,
    ProposalResult,
    ReadResult,
    Recorded,
    RecordPage,
    RegisteredResource,
    adjust_reading,
    predates_lowering,
    read_unfinished,
    result_from_reading,
    timed,
)
from ..codec import pack_transaction
from ..journal import (
    RunSearch,
    SagaPage,
    SagaRun,
    ScannedStart,
    TombstoneFactory,
    check_entry,
    check_start,
)
from ..rows import pack_id
from . import claims, journals, metadata, records, tombstones
from .bootstrap import lower_horizon, open_store, record_manual_restore, record_rollback
from .copy import KeyCopyProgress, KeyValueExporter, KeyValueImporter, KeyValuePairs, import_log
from .guard import GuardedStore, RollbackGuard
from .proposals import JournalQueue, ProposalQueue
from .search import collect, iter_candidates, scan_starts
from .store import KeyRange, Keyspace, LogStore, parse_horizon, raise_as_unavailable
from .tombstones import PurgeBacklog


@timed
class KeyValueLog(ABC):
    """Base class that implements `Log` below a key prefix.

    Subclasses provide the store's client. An instance is bound to the event loop that opened it,
    and raises `LogUnavailable` while closed. In a forked child it raises `ConfigurationError` until
    it is opened there.
    """

    watch: LatencyObserver | None = None
    full = ""
    """Always empty: heartbeats use the same store and report when it is full."""
    _journal_writes: JournalQueue
    _lock_releases: JournalQueue
    """Separate, because a holder waits only briefly to learn whether it had lost its lock."""
    _ended_runs: PurgeBacklog
    _tombstone_purger: tombstones.TombstonePurger

    def __init__(self, location: object, prefix: str) -> None:
        self.location = location
        """The location of the log, as shown in messages."""
        self._layout = Keyspace(prefix)
        self._pid = 0
        self._client: KeyValueStore | None = None
        self._store: LogStore | None = None
        self._proposals: ProposalQueue | None = None
        self._write_tasks: set[asyncio.Task[Any]] = set()
        self._guard = RollbackGuard(self._record_rollback)
        self._identity: LogIdentity | None = None
        self._last_decided: TransactionId | None = None
        self._newest_ms = 0

    def __repr__(self) -> str:
        state = "open" if self._store else "closed"
        return f"<{type(self).__name__} {self.location} {state}>"

    @property
    def home(self) -> LogLocation | None:
        return None

    @property
    def restart_reason(self) -> str:
        if self._store is None:
            return ""
        return self._guard.restart_reason if self._guard.has_finding else self._store.restart_reason

    @abstractmethod
    def _connect(self) -> KeyValueStore:
        """Return a new client that is not open yet."""

    @abstractmethod
    async def _read_origin(self, client: Any) -> StoreIdentity:
        """Return the store's cluster identity, which is used to detect restores."""

    @abstractmethod
    async def check(self, settings: Settings) -> LogCheck:
        """Implement `CheckableLog.check`. The log need not be open."""

    async def _reclaim_space(self, store: LogStore) -> None:
        """Let the store discard old versions and other garbage, if it has any."""
        return

    async def _confirm_rollback(self, client: Any, before: StoreIdentity) -> StoreIdentity | None:
        """Return the state of the store through a new client, or None if it lost nothing."""
        return await self._read_origin(client)

    def guarded(self, connect: Callable[[], KeyValueStore]) -> Callable[[], KeyValueStore]:
        """Wrap a client factory, so that a rollback noticed by its clients is recorded too."""
        return lambda: GuardedStore(connect(), self._guard)

    async def _record_rollback(self, finding: StoreRolledBack) -> bool:
        """Store the finding through a new client, which the store does not refuse."""
        identity = self._identity
        if identity is None:
            return False
        async with opened(self._connect()) as client:
            if finding.origin is None:
                origin: StoreIdentity | None = await self._read_origin(client)
            else:
                origin = await self._confirm_rollback(client, finding.origin)
            if origin is not None:
                await record_rollback(
                    client,
                    self.location,
                    self._layout,
                    origin,
                    identity,
                    str(finding),
                    decided_ms=self._newest_ms,
                )
            return origin is not None

    async def _verify_history(self) -> None:
        """Raise `StoreRolledBack` if the last decision that this process recorded is gone."""
        store = self._require_open()
        decided = self._last_decided
        if decided is None:
            return
        key = store.layout.records.key(pack_transaction(decided))
        record, horizon = await store.read_keys(key, store.layout.horizon)
        # Below the horizon, a missing record may just have been purged.
        if record is None and decided >= parse_horizon(horizon):
            raise StoreRolledBack(
                f"{self.location} was restored from a backup or went back to an older copy: the "
                f"decision of transaction {decided} is missing"
            )

    async def open(self) -> LogIdentity:
        if self._store is not None and self._pid == os.getpid():
            return self._store.identity
        await self._guard.start()
        client = self._connect()
        await client.open()
        try:
            guarded = GuardedStore(client, self._guard)
            store = await open_store(
                guarded, self.location, self._layout, await self._read_origin(client)
            )
        except BaseException:
            await client.close()
            raise
        self._pid = os.getpid()
        self._client = client
        self._store = store
        self._proposals = ProposalQueue(store)
        self._write_tasks = set()
        self._journal_writes = JournalQueue(store)
        self._lock_releases = JournalQueue(store)
        self._ended_runs = PurgeBacklog(store)
        self._tombstone_purger = tombstones.TombstonePurger(store)
        self._identity = store.identity
        self._last_decided = None
        self._newest_ms = 0
        return store.identity

    async def exists(self) -> bool:
        """Return whether the log has been created, without creating it."""
        async with opened(self._connect()) as client:
            return bool((await client.get(Get(self._layout.identity))).pairs)

    async def _peek_metadata(self, name: str) -> str:
        """Read a metadata entry without opening the log, which would fence a restored one."""
        async with opened(self._connect()) as client:
            pairs = (await client.get(Get(self._layout.metadata.key(name.encode())))).pairs
            return pairs[0].value.decode(errors="replace") if pairs else ""

    async def _peek_attempt(self, claim: Claim) -> KeyAttempt | None:
        """Read a claim's most recent attempt without opening the log."""
        async with opened(self._connect()) as client:
            return await claims.peek_attempt(client, self._layout, claim)

    async def mark_restored(self) -> None:
        """Raise the horizon, and record an incident."""
        cause = f"the decision log {self.location} was marked as restored"
        async with opened(self._connect()) as client:
            await record_manual_restore(
                client, self.location, self._layout, await self._read_origin(client), cause
            )

    async def lower_horizon(self) -> bool:
        """Repair the log after a clock was ahead; return False if nothing lies in the future.

        The caller must make sure that the local clock is right. Processes that have the log open
        can write nothing more.
        """
        async with opened(self._connect()) as client:
            return await lower_horizon(
                client, self.location, self._layout, await self._read_origin(client)
            )

    async def import_keys(
        self, start: tuple[LogIdentity, bytes], pairs: KeyValuePairs, progress: KeyCopyProgress
    ) -> int:
        """Make this log a copy of another, whose identity and horizon are in `start`."""
        async with opened(self._connect()) as client:
            importer = KeyValueImporter(
                client, self.location, self._layout, await self._read_origin(client)
            )
            return await import_log(importer, start, pairs, progress)

    @asynccontextmanager
    async def export_keys(
        self, layout: Keyspace
    ) -> AsyncIterator[tuple[tuple[LogIdentity, bytes], KeyValuePairs]]:
        """Fence the log and yield its identity and horizon, and its keys mapped to `layout`.

        The log stays closed to all processes, unless the block raises and no other copy has begun.
        """
        async with opened(self._connect()) as client:
            exporter = KeyValueExporter(client, self.location, self._layout)
            if await exporter.is_in_service():  # only opening detects a restore; a copy hides it
                await self.open()
                await self.close()
            start = await exporter.fence()
            try:
                yield start, exporter.iter_keys(layout)
            except BaseException:
                await exporter.release()
                raise

    @property
    def layout(self) -> Keyspace:
        return self._layout

    async def close(self) -> None:
        client = self._client
        store = self._store
        proposals = self._proposals
        self._client = self._store = self._proposals = None
        if client is None or store is None or proposals is None or self._pid != os.getpid():
            return
        queues = self._journal_writes, self._lock_releases
        async with AsyncExitStack() as cleanup:
            # These run last, so that accepted writes can still use the client.
            cleanup.push_async_callback(client.close)
            cleanup.push_async_callback(self._guard.stop)
            try:
                await proposals.drain()
                if self._write_tasks:
                    await asyncio.wait(self._write_tasks)
                for queue in queues:
                    await queue.drain()
            except asyncio.CancelledError:
                batches = [task for queue in (proposals, *queues) for task in queue.abandon()]
                await stop_tasks([*batches, *self._write_tasks])
                raise

    @asynccontextmanager
    async def freeze(self) -> AsyncIterator[LogFreeze]:
        """Only detect writes: holding them back would fence the writers, or cost them a check."""
        store = self._require_open()
        reading = asyncio.create_task(read_horizon(store))
        horizon = await reading
        count = await _count_records(store, horizon)

        async def validate() -> bool:
            return count is not None and await _count_records(store, horizon) == count

        yield KeyValueFreeze(store, reading, validate, is_optimistic=True)

    async def propose(self, proposal: Proposal) -> ProposalResult:
        if predates_lowering(proposal.transaction, self._require_open().identity.former_horizon_ms):
            # Its decision may have been purged, so a write could record a different one.
            return result_from_reading(await self.read(proposal.transaction))
        assert self._proposals is not None
        answer = await self._proposals.submit(proposal)
        if isinstance(answer, Recorded):
            # If this record later disappears, `_verify_history` knows that the store was restored.
            self._last_decided = answer.record.transaction
            self._newest_ms = max(self._newest_ms, id_time_ms(answer.record.transaction))
        return answer

    async def record_answer(self, transaction: TransactionId, answer: Verdict) -> Verdict | None:
        return await self._run_write(
            records.record_answer(self._require_open(), transaction, answer)
        )

    async def read(self, transaction: TransactionId) -> ReadResult:
        store = self._require_open()
        reading = await records.read(store, transaction)
        return adjust_reading(reading, transaction, store.identity.former_horizon_ms)

    async def read_key(self, claim: Claim) -> KeyState:
        return await claims.read_key(self._require_open(), claim)

    async def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        store = self._require_open()
        write = (self._lock_releases if claim.space == LOCKS else self._journal_writes).submit
        return await self._run_write(claims.name_attempt(store, write, claim, attempt, expected))

    async def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> RecordPage:
        return await records.scan(
            self._require_open(), after, limit, unfinished_only=unfinished_only
        )

    async def scan_before(
        self, before: TransactionId, after: TransactionId, limit: int
    ) -> RecordPage:
        store = self._require_open()
        return await records.scan(store, after, limit, unfinished_only=True, before=before)

    async def finish(self, completions: Sequence[CompletionRecord]) -> None:
        if completions:
            await self._run_write(records.finish(self._require_open(), tuple(completions)))

    async def raise_horizon(self, to: TransactionId) -> TransactionId:
        return await self._run_write(raise_horizon(self._require_open(), to))

    async def forget(self, limit: int) -> int:
        store = self._require_open()
        purged = await self._run_write(forget(store, limit))
        await self._run_write(self._reclaim_space(store))
        return purged

    async def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        return await self._run_write(forget_keys(self._require_open(), limit, since_ms, before_ms))

    async def register(self, name: str, identity: str, now_ms: int) -> RegisteredResource:
        return await self._run_write(
            metadata.register(self._require_open(), self, name, identity, now_ms)
        )

    async def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        await self._run_write(metadata.swept(self._require_open(), name, clear, swept_ms))

    async def resources(self) -> Sequence[RegisteredResource]:
        return await metadata.resources(self._require_open())

    async def set_metadata(self, name: str, value: str) -> None:
        await self._run_write(metadata.set_metadata(self._require_open(), name, value))

    async def read_metadata(self) -> Mapping[str, str]:
        return await metadata.read_metadata(self._require_open())

    async def exchange(self, name: str, value: str, expected: str | None) -> str:
        return await self._run_write(metadata.exchange(self._require_open(), name, value, expected))

    async def report(self, incident: Incident) -> None:
        await self._run_write(metadata.report(self._require_open(), incident))

    async def attempts(self, space: str, after: str, limit: int) -> Mapping[str, KeyAttempt]:
        return await claims.attempts(self._require_open(), space, after, limit)

    async def find_key(self, transaction: TransactionId) -> str:
        return await claims.find_key(self._require_open(), transaction)

    async def incidents(self) -> Sequence[Incident]:
        incidents = await metadata.incidents(self._require_open())
        # Every sweep starts here, so this check precedes each presumed abort.
        await raise_as_unavailable(self._guard.run(self._verify_history))
        return incidents

    async def acknowledge(self, gid: str) -> bool:
        return await self._run_write(metadata.acknowledge(self._require_open(), gid))

    async def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        return await self._run_write(
            metadata.record_operator_decision(self._require_open(), decision)
        )

    async def operator_decisions(self) -> Sequence[OperatorDecision]:
        return await metadata.operator_decisions(self._require_open())

    async def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        check_start(start, first)
        store = self._require_open()
        write = self._journal_writes.submit
        return await self._run_write(journals.start(store, write, start, first, ended_ms))

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        check_entry(entry)
        store = self._require_open()
        write = self._journal_writes.submit
        return await self._run_write(journals.append(store, write, run, number, entry, ended_ms))

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        return await journals.entries(self._require_open(), run, first, limit)

    async def runs_with_entry(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return await journals.runs_with_entry(self._require_open(), runs)

    async def find_saga(self, saga: str) -> SagaRun | None:
        return await journals.find(self._require_open(), saga)

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        return await journals.page(self._require_open(), after, limit, unended_only=unended_only)

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        store = self._require_open()
        return await collect(store, iter_candidates(store, search), search, limit)

    def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        return scan_starts(self._require_open(), search)

    async def set_due_time(self, run: RunId, entries: int, due_ms: int) -> bool:
        return await self._run_write(
            journals.set_due_time(self._require_open(), run, entries, due_ms)
        )

    async def claim_runs(self, runs: Sequence[SagaRun]) -> Sequence[SagaRun]:
        return await self._run_write(journals.claim(self._require_open(), runs))

    async def runnable_sagas(
        self,
        now_ms: int,
        after: SagaRun | None,
        limit: int,
        *,
        definitions: Collection[str] | None = None,
    ) -> Sequence[SagaRun]:
        return await journals.runnable(self._require_open(), now_ms, after, limit, definitions)

    async def count_waiting(self, now_ms: int) -> int:
        return await journals.count_waiting(self._require_open(), now_ms)

    async def reconcile_due_times(self, after: RunId | None, limit: int) -> RunId | None:
        return await journals.reconcile_due_times(self._require_open(), after, limit)

    async def oldest_run(self, after: RunId | None = None) -> RunId | None:
        return await journals.oldest(self._require_open(), after)

    async def forget_sagas(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> int:
        operation = journals.forget(
            self._require_open(), self._ended_runs, limit, since_ms, ended_before_ms, keep
        )
        return await self._run_write(operation)

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        return await tombstones.find(self._require_open(), saga)

    async def forget_ids(self, limit: int, *, ended_before_ms: int, since_ms: int = 0) -> int:
        self._require_open()
        return await self._run_write(self._tombstone_purger.purge(limit, since_ms, ended_before_ms))

    async def count_claims(self, space: str) -> int:
        """Return the number of claims in a space, such as that of idempotency keys."""
        prefix = self._layout.claims.key(space.encode())
        (result,) = await self._require_open().read(
            Get(prefix + b"\0", prefix + b"\1", count_only=True)
        )
        return result.count

    async def count_ended_sagas(self) -> int:
        """Return the number of ended sagas of which the log holds the journal or the id."""
        ranges = self._layout.ended, self._layout.tombstones
        results = await self._require_open().read(
            *(Get(*key_range, count_only=True) for key_range in ranges)
        )
        return sum(result.count for result in results)

    def _require_open(self) -> LogStore:
        if self._store is None:
            raise LogUnavailable(f"the decision log {self.location} is not open")
        if self._pid != os.getpid():
            raise ConfigurationError(
                f"the decision log {self.location} was opened before this process was forked: open "
                "one in the child, after the fork"
            )
        return self._store

    async def _run_write[T](self, operation: Coroutine[Any, Any, T]) -> T:
        """Run a write to completion even if its caller is cancelled. `close` waits for it."""
        task = asyncio.get_running_loop().create_task(operation)
        self._write_tasks.add(task)
        task.add_done_callback(self._on_write_done)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if self._store is not None or caller is None or caller.cancelling():
                raise
            raise LogUnavailable(f"the decision log {self.location} was closed") from None

    def _on_write_done(self, task: asyncio.Task[Any]) -> None:
        self._write_tasks.discard(task)
        if not task.cancelled():
            task.exception()  # a cancelled caller never retrieves it, and asyncio would warn


async def raise_horizon(store: LogStore, to: TransactionId) -> TransactionId:
    """Raise the horizon unless it is already higher, and return its value.

    In a full log the horizon stays unchanged and no error is raised, so that purging can continue.
    """
    key = store.layout.horizon
    value = pack_id(to)
    label, current = await store.read_keys(store.layout.identity, key)
    is_same_log = label is not None and label.modified == store.same_log.value
    if is_same_log and parse_horizon(current) >= to:
        return parse_horizon(current)
    is_lower = Compare(key, CompareTarget.VALUE, CompareOperator.LESS, value)
    with suppress(LogFull):
        await store.write(KVTransaction((is_lower,), (Put(key, value),)))
    return await read_horizon(store)


async def read_horizon(store: LogStore) -> TransactionId:
    """Return the current horizon."""
    (pair,) = await store.read_keys(store.layout.horizon)
    return parse_horizon(pair)


async def forget(store: LogStore, limit: int) -> int:
    """Purge finished records, as `LogMaintenance.forget` specifies."""
    first, horizon = await _find_purgeable(store, b"", b"\xff", store.layout.records)
    return await records.forget(store, horizon, limit, first)


async def forget_keys(store: LogStore, limit: int, since_ms: int, before_ms: int) -> int:
    """Purge expired keys, as `LogMaintenance.forget_keys` specifies."""
    since = pack_transaction(id_floor(since_ms))
    indexes = store.layout.claims_by_age, store.layout.attempts_by_age
    before = pack_transaction(id_floor(before_ms))
    first, before = await _find_purgeable(store, since, before, *indexes)
    return await claims.forget(store, first, before, limit) if first < before else 0


async def _find_purgeable(
    store: LogStore, since: bytes, before: bytes, *indexes: KeyRange
) -> tuple[bytes, bytes]:
    """Narrow a range of ids to begin at the first in `indexes`, and to end by the horizon.

    Behind an old snapshot, the next call begins there too, and so skips the purged keys.
    """
    if store.gaps is None:
        return since, min(pack_id(await read_horizon(store)), before)
    start = store.gaps.purged.get((since, indexes), since)
    heads = [Get(index.key(start), index.key(before), 1, keys_only=True) for index in indexes]
    stored, *pages = await store.read(Get(store.layout.horizon), *heads)
    before = min(pack_id(parse_horizon(stored.first)), before)
    first = max(before, start)
    for index, page in zip(indexes, pages, strict=True):
        if page.first is not None:
            first = min(first, index.name(page.first.key))
    if store.gaps.has_old_snapshot:
        store.gaps.purged[since, indexes] = first
    return first, before


async def _count_records(store: LogStore, horizon: TransactionId) -> int | None:
    """Count the records from `horizon` on; return None if the horizon or the log is another.

    None of them can be purged under the same horizon, so an equal count proves that none is new.
    """
    layout = store.layout
    recent = Get(layout.records.key(pack_id(horizon)), layout.records.end, count_only=True)
    (counted,) = await store.read(recent)
    label, current = await store.read_keys(layout.identity, layout.horizon)
    is_same_log = label is not None and label.modified == store.same_log.value
    return counted.count if is_same_log and parse_horizon(current) == horizon else None


class KeyValueFreeze:
    """The `LogFreeze` of a key-value log. `validate` must fail if `horizon` is not current."""

    is_contended = False

    def __init__(
        self,
        store: LogStore,
        horizon: asyncio.Future[TransactionId],
        validate: Callable[[], Awaitable[bool]],
        *,
        is_optimistic: bool,
    ) -> None:
        self._store = store
        self._horizon = horizon
        self.is_optimistic = is_optimistic
        self.validate = validate
        self.resources = partial(metadata.resources, store)
        self.unfinished = partial(
            read_unfinished, partial(records.scan, store, unfinished_only=True)
        )

    async def read(
        self, transactions: Collection[TransactionId]
    ) -> Mapping[TransactionId, ReadResult]:
        horizon = await self._horizon
        found = await records.read_many(self._store, transactions)
        former_ms = self._store.identity.former_horizon_ms
        return {
            id: adjust_reading(ReadResult(found.get(id), horizon), id, former_ms)
            for id in transactions
        }
