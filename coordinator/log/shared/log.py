"""Decision log in a key-value store that processes on many machines share.

Every change is one store transaction that compares the values it depends on. No decision relies on
an earlier read, a lease or a clock. Concurrent proposals share a transaction.

After a lost response the transaction is retried for up to five seconds, and finds its own writes.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import (
    Answer,
    Attempt,
    Incident,
    KeyState,
    LogIdentity,
    Mark,
    Page,
    Proposal,
    Reading,
    Resource,
    Stands,
    Word,
)
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.journal import Keep, SagaPage, SagaRun, check_entry, check_start
from syncpoint.coordinator.log.lowered_horizon import adjust_reading, answer_from, predates_lowering
from syncpoint.coordinator.log.shared import (
    claims,
    housekeeping,
    journals,
    json_values,
    records,
    saga_ids,
)
from syncpoint.coordinator.log.shared.backlog import Backlog
from syncpoint.coordinator.log.shared.copying import Filling, Keys, Original, Progress, fill
from syncpoint.coordinator.log.shared.layout import Layout, horizon_of
from syncpoint.coordinator.log.shared.lowering import lower_horizon
from syncpoint.coordinator.log.shared.opening import note_restore, open_store, record_rollback
from syncpoint.coordinator.log.shared.proposing import Proposals
from syncpoint.coordinator.log.shared.rollback import GuardedStore, RollbackGuard
from syncpoint.coordinator.log.shared.store import Store, available
from syncpoint.coordinator.log.timing import Watch, timed
from syncpoint.coordinator.model import Claim, RunId, SagaStart, TransactionId, Verdict, id_time_ms
from syncpoint.coordinator.participant import LogCheck
from syncpoint.coordinator.stores.base import KeyStore, Origin, StoreRolledBack
from syncpoint.coordinator.stores.operations import Get

_T = TypeVar("_T")


class SharedLog(ABC):
    """Base class that implements `Log` and `Journal` below a key prefix.

    Subclasses provide the store's client. An instance is bound to the event loop that opened it,
    and raises `LogUnavailable` while closed. In a forked child it raises `ConfigurationError` until
    it is opened there.
    """

    watch: Watch | None = None
    full = ""
    """Always empty: heartbeats use the same store and report when it is full."""
    _ended_runs: Backlog
    _ids: saga_ids.IdPurger

    def __init__(self, location: object, prefix: str) -> None:
        self.place = location
        """The location of the log, as shown in messages."""
        self._layout = Layout(prefix)
        self._process = 0
        self._keys: KeyStore | None = None
        self._store: Store | None = None
        self._proposals: Proposals | None = None
        self._changes: set[asyncio.Task[Any]] = set()
        self._guard = RollbackGuard(self._record_rollback)
        self._identity: LogIdentity | None = None
        self._last_decided: TransactionId | None = None
        self._newest_ms = 0

    def __repr__(self) -> str:
        state = "open" if self._store else "closed"
        return f"<{type(self).__name__} {self.place} {state}>"

    @abstractmethod
    def _connect(self) -> KeyStore:
        """Return a new client that is not open yet."""

    @abstractmethod
    async def _look(self, client: Any) -> Origin:
        """Return the store's cluster identity, which is used to detect restores."""

    @abstractmethod
    async def check(self, settings: Settings) -> LogCheck:
        """Implement `CheckableLog.check`. The log need not be open."""

    async def _make_room(self, store: Store) -> None:
        """Let the store discard old versions and other garbage, if it has any."""
        return

    async def _confirm_rollback(self, client: Any, before: Origin) -> Origin | None:
        """Return the state of the store through a new client, or None if it lost nothing."""
        return await self._look(client)

    def guarded(self, connect: Callable[[], KeyStore]) -> Callable[[], KeyStore]:
        """Wrap a client factory, so that a rollback noticed by its clients is recorded too."""
        return lambda: GuardedStore(connect(), self._guard)

    async def _record_rollback(self, finding: StoreRolledBack) -> bool:
        """Store the finding through a new client, which the store does not refuse."""
        opened = self._identity
        if opened is None:
            return False
        client = self._connect()
        await client.open()
        try:
            if finding.origin is None:
                origin: Origin | None = await self._look(client)
            else:
                origin = await self._confirm_rollback(client, finding.origin)
            if origin is not None:
                arguments = client, self.place, self._layout, origin, opened, str(finding)
                await record_rollback(*arguments, decided_ms=self._newest_ms)
            return origin is not None
        finally:
            await client.close()

    async def _verify_history(self) -> None:
        """Raise `StoreRolledBack` if the last decision that this process recorded is gone."""
        store, decided = self._ready(), self._last_decided
        if decided is None:
            return
        key = store.layout.records.key(pack_transaction(decided))
        record, horizon = await store.read_ones(key, store.layout.horizon)
        if record is None and decided >= horizon_of(horizon):
            raise StoreRolledBack(
                f"{self.place} was restored from a backup or went back to an older copy: the "
                f"decision of transaction {decided} is missing"
            )

    async def open(self) -> LogIdentity:
        if self._store is not None and self._process == os.getpid():
            return self._store.identity
        await self._guard.start()
        client = self._connect()
        await client.open()
        try:
            guarded = GuardedStore(client, self._guard)
            store = await open_store(guarded, self.place, self._layout, await self._look(client))
        except BaseException:
            await client.close()
            raise
        self._process, self._keys, self._store = os.getpid(), client, store
        self._proposals, self._changes = Proposals(store), set()
        self._ended_runs, self._ids = Backlog(store, store.layout.ending), saga_ids.IdPurger(store)
        self._identity, self._last_decided, self._newest_ms = store.identity, None, 0
        return store.identity

    async def restored(self) -> None:
        """Raise the horizon after a restore, so that lost decisions cannot be made again."""
        client = self._connect()
        await client.open()
        try:
            await note_restore(client, self.place, self._layout, await self._look(client))
        finally:
            await client.close()

    async def lower_horizon(self) -> bool:
        """Repair the log after a clock was ahead; return False if nothing lies in the future.

        The caller must make sure that the local clock is right. Processes that have the log open
        can write nothing more.
        """
        client = self._connect()
        await client.open()
        try:
            return await lower_horizon(client, self.place, self._layout, await self._look(client))
        finally:
            await client.close()

    async def fill(self, start: tuple[LogIdentity, bytes], pairs: Keys, progress: Progress) -> int:
        """Make this log a copy of another, whose identity and horizon are in `start`."""
        client = self._connect()
        await client.open()
        try:
            importer = Filling(client, self.place, self._layout, await self._look(client))
            return await fill(importer, start, pairs, progress)
        finally:
            await client.close()

    @asynccontextmanager
    async def moving(self, layout: Layout) -> AsyncIterator[tuple[tuple[LogIdentity, bytes], Keys]]:
        """Fence the log and yield its identity and horizon, and its keys mapped to `layout`.

        The log stays closed to all processes, unless the block raises.
        """
        client = self._connect()
        await client.open()
        try:
            exporter = Original(client, self.place, self._layout)
            start = await exporter.fence()
            try:
                yield start, exporter.keys_for(layout)
            except BaseException:
                await exporter.release()
                raise
        finally:
            await client.close()

    @property
    def layout(self) -> Layout:
        return self._layout

    async def close(self) -> None:
        client, store, proposals = self._keys, self._store, self._proposals
        self._keys = self._store = self._proposals = None
        if client is None or store is None or proposals is None or self._process != os.getpid():
            return
        await proposals.drained()
        if self._changes:
            await asyncio.wait(self._changes)
        await self._guard.stop()
        await client.close()

    @timed("decide")
    async def propose(self, proposal: Proposal) -> Answer:
        if predates_lowering(proposal.transaction, self._ready().identity.former_horizon_ms):
            return answer_from(await self.read(proposal.transaction))
        assert self._proposals is not None
        answer = await self._proposals.submit(proposal)
        if isinstance(answer, Stands):
            self._last_decided = answer.record.transaction
            self._newest_ms = max(self._newest_ms, id_time_ms(answer.record.transaction))
        return answer

    @timed("decide")
    async def record_answer(self, transaction: TransactionId, answer: Verdict) -> Verdict | None:
        return await self._change(records.record_answer(self._ready(), transaction, answer))

    @timed("read")
    async def read(self, transaction: TransactionId) -> Reading:
        store = self._ready()
        reading = await records.read(store, transaction)
        return adjust_reading(reading, transaction, store.identity.former_horizon_ms)

    @timed("read")
    async def read_key(self, claim: Claim) -> KeyState:
        return await claims.read_key(self._ready(), claim)

    @timed("decide")
    async def name_attempt(
        self, claim: Claim, attempt: Attempt, expected: TransactionId | None
    ) -> KeyState:
        return await self._change(claims.name_attempt(self._ready(), claim, attempt, expected))

    @timed("read")
    async def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> Page:
        return await records.scan(self._ready(), after, limit, unfinished_only=unfinished_only)

    @timed("keep")
    async def finish(self, marks: Sequence[Mark]) -> None:
        if marks:
            await self._change(records.finish(self._ready(), tuple(marks)))

    @timed("keep")
    async def raise_horizon(self, to: TransactionId) -> TransactionId:
        return await self._change(housekeeping.raise_horizon(self._ready(), to))

    @timed("keep")
    async def forget(self, limit: int, *, claims_before_ms: int) -> int:
        store = self._ready()
        purged = await self._change(housekeeping.forget(store, limit, claims_before_ms))
        await self._change(self._make_room(store))
        return purged

    @timed("keep")
    async def register(self, name: str, identity: str, now_ms: int) -> Resource:
        return await self._change(json_values.register(self._ready(), self, name, identity, now_ms))

    @timed("keep")
    async def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        await self._change(json_values.swept(self._ready(), name, clear, swept_ms))

    @timed("read")
    async def resources(self) -> Sequence[Resource]:
        return await json_values.resources(self._ready())

    async def remember(self, name: str, past: str) -> None:
        await self._change(json_values.remember(self._ready(), name, past))

    async def remembered(self) -> Mapping[str, str]:
        return await json_values.remembered(self._ready())

    @timed("decide")
    async def exchange(self, name: str, past: str, expected: str | None) -> str:
        return await self._change(json_values.exchange(self._ready(), name, past, expected))

    @timed("keep")
    async def report(self, incident: Incident) -> None:
        await self._change(json_values.report(self._ready(), incident))

    @timed("read")
    async def attempts(self, space: str, after: str, limit: int) -> Mapping[str, Attempt]:
        return await claims.attempts(self._ready(), space, after, limit)

    @timed("read")
    async def incidents(self) -> Sequence[Incident]:
        incidents = await json_values.incidents(self._ready())
        # Every sweep starts here, so this check precedes each presumed abort.
        await available(self._guard.run(self._verify_history))
        return incidents

    async def acknowledge(self, gid: str) -> bool:
        return await self._change(json_values.acknowledge(self._ready(), gid))

    async def give_word(self, word: Word) -> Word:
        return await self._change(json_values.give_word(self._ready(), word))

    @timed("read")
    async def words(self) -> Sequence[Word]:
        return await json_values.words(self._ready())

    async def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        check_start(start, first)
        return await self._change(journals.start(self._ready(), start, first, ended_ms))

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        check_entry(entry)
        return await self._change(journals.append(self._ready(), run, number, entry, ended_ms))

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        return await journals.entries(self._ready(), run, first, limit)

    async def grown(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return await journals.grown(self._ready(), runs)

    async def find_saga(self, saga: str) -> SagaRun | None:
        return await journals.find(self._ready(), saga)

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        return await journals.page(self._ready(), after, limit, unended_only=unended_only)

    async def oldest_run(self) -> RunId | None:
        return await journals.oldest(self._ready())

    async def forget_sagas(
        self, limit: int, *, ended_before_ms: int, keep: Keep | None = None
    ) -> int:
        operation = journals.forget(self._ready(), self._ended_runs, limit, ended_before_ms, keep)
        count = await self._change(operation)
        self._ids.added += count
        return count

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        return await saga_ids.find(self._ready(), saga)

    async def forget_ids(self, limit: int, *, ended_before_ms: int) -> int:
        self._ready()
        return await self._change(self._ids.purge(limit, ended_before_ms))

    async def count_claims(self, space: str) -> int:
        """Return the number of claims in a space, such as that of idempotency keys."""
        prefix = self._layout.claims.key(space.encode())
        (result,) = await self._ready().read(Get(prefix + b"\0", prefix + b"\1", count_only=True))
        return result.count

    async def count_ended_sagas(self) -> int:
        """Return the number of ended sagas of which the log holds the journal or the id."""
        ranges = self._layout.ended, self._layout.forgotten
        results = await self._ready().read(
            *(Get(*key_range, count_only=True) for key_range in ranges)
        )
        return sum(result.count for result in results)

    def _ready(self) -> Store:
        if self._store is None:
            raise LogUnavailable(f"the decision log {self.place} is not open")
        if self._process != os.getpid():
            raise ConfigurationError(
                f"the decision log {self.place} was opened before this process was forked: open "
                "one in the child, after the fork"
            )
        return self._store

    async def _change(self, operation: Coroutine[Any, Any, _T]) -> _T:
        """Run a write to completion even if its caller is cancelled. `close` waits for it."""
        task = asyncio.get_running_loop().create_task(operation)
        self._changes.add(task)
        task.add_done_callback(self._changed)
        return await asyncio.shield(task)

    def _changed(self, task: asyncio.Task[Any]) -> None:
        self._changes.discard(task)
        if not task.cancelled():
            task.exception()  # a cancelled caller never retrieves it, and asyncio would warn
