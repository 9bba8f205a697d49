"""Decision log in PostgreSQL.

A write is acknowledged once the server and its synchronous standbys, if any, have it on disk.

For a consistent snapshot or backup, `freeze` briefly holds back the log's writes by locking a key
that they compare; see `coordinator.snapshot`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakSet

from ...config import Settings
from ...errors import ConfigurationError, LogUnavailable, ProtocolError
from ...model import DecisionWrite, LogLocation, TransactionId
from ...participant import LogCheck
from ...runtime.scheduling import stop_tasks
from ...stores.base import StoreIdentity, StoreRolledBack, opened
from ...stores.operations import Put
from ...stores.postgresql.client import (
    PostgresStore,
)
from ...stores.postgresql.continuity import RecordKeys, ServerState
from ...stores.postgresql.session import Rows, StoreSession
from ...stores.postgresql.sql import INCARNATION, SNAPSHOT_AGE
from ...stores.postgresql.url import PostgresURL
from .. import base
from ..base import LogFreeze, LogIdentity, Proposal, ProposalResult, ProposalUnstorable
from ..codec import pack_transaction
from ..journal import RunSearch, SagaRun, ScannedStart
from ..kv.bootstrap import record_verified_restore, seal_store, unseal_store
from ..kv.gaps import IndexGaps
from ..kv.log import KeyValueFreeze, KeyValueLog, read_horizon
from ..kv.proposals import build_proposal_step, explain_rejection
from ..kv.search import collect
from ..kv.store import LogStore, raise_as_unavailable
from ..rows import EncodedProposal, encode_proposal
from .check import check_log
from .copies import clear_origin, reject_copy, store_origin
from .search import iter_candidates, scan_starts
from .timelines import accept_timeline, find_restore

PREFIX = "log"
"""Prefix of all keys in the table, which holds a single log."""


class PostgreSQLLog(KeyValueLog):
    """A decision log in a dedicated schema of a PostgreSQL database."""

    location: PostgresURL
    _client: PostgresStore | None

    def __init__(self, location: PostgresURL) -> None:
        super().__init__(location, PREFIX)
        self._timeline = 0
        """The timeline that was last checked for signs of a restore."""
        self._next_xid = 0
        """The server's next xid when its snapshots were last checked."""
        self._heartbeat_clients: WeakSet[PostgresStore] = WeakSet()

    @property
    def _open_client(self) -> PostgresStore:
        assert self._client is not None, "the log is not open"
        return self._client

    async def open(self) -> LogIdentity:
        identity = await super().open()
        self._open_client.continuity.on_restore = self._on_restore
        store = self._require_open()
        store.gaps = IndexGaps(store, self._detect_old_snapshot)
        try:
            await self._check_timeline()
        except StoreRolledBack as finding:
            await self.close()
            await self._record_rollback(finding)
            return await self.open()
        except BaseException:
            await self.close()
            raise
        return identity

    async def _detect_old_snapshot(self) -> bool:
        """Return whether the server still keeps the rows that were deleted at the previous call."""
        try:
            ((next_xid, age),) = await self._select(SNAPSHOT_AGE)
        except LogUnavailable as error:
            if isinstance(error.__cause__, ConfigurationError):  # a privilege may be revoked
                return False
            raise
        previous, self._next_xid = self._next_xid, next_xid
        return bool(next_xid - age < previous)

    async def _store_origin(self, backup: str) -> None:
        await store_origin(self._require_open(), self._open_client, backup)

    async def _reject_copy(self) -> None:
        await reject_copy(self._require_open(), self._open_client)

    async def mark_restored(self) -> None:
        await super().mark_restored()
        async with opened(self._connect()) as client:
            await clear_origin(client, self._layout)

    async def _seal(self) -> str:
        """Close the log to all processes for an upgrade of its server; return the seal's id."""
        async with opened(self._connect()) as client:
            return await seal_store(client, self.location, self._layout, client.state)

    async def _unseal(self, seal: str) -> None:
        """Put the log back into service, or raise `ConfigurationError` if it lacks this seal."""
        async with opened(self._connect()) as client:
            await unseal_store(client, self.location, self._layout, client.state, seal)

    async def _separate_from(self, original: str) -> None:
        """Give a copy that a manifest has verified its own id, and raise its horizon."""
        async with opened(self._connect()) as client:
            await record_verified_restore(
                client, self.location, self._layout, client.state, original
            )

    def _on_restore(self, server: ServerState, reason: str) -> None:
        cause = f"{self.location} was promoted, restored or went back to an older copy: {reason}"
        self._guard.notice(StoreRolledBack(cause, server))

    async def _confirm_rollback(
        self, client: PostgresStore, before: StoreIdentity
    ) -> StoreIdentity | None:
        # A pooler may have switched back to the server that has everything.
        is_same = (client.state.cluster, client.state.timeline) == (
            before.cluster,
            before.restore_counter,
        )
        return client.state if is_same else None

    async def _verify_history(self) -> None:
        # The client checks every request for missing decisions.
        await self._check_timeline()

    async def _check_timeline(self) -> None:
        store = self._require_open()
        client = self._open_client
        if self.location.accepts_promotions and client.state.timeline != self._timeline:
            self._timeline = await accept_timeline(store, self.location, client)

    async def _find_restore(
        self, session: StoreSession, server: ServerState, seconds: float
    ) -> str:
        if not self.location.accepts_promotions:  # every new timeline is rejected
            return ""
        return await find_restore(session, self.location, self._layout, server, seconds)

    def _connect(self) -> PostgresStore:
        records = RecordKeys(self._layout.records.start, self._layout.horizon)
        return PostgresStore(self.location, records=records, find_restore=self._find_restore)

    def connect_heartbeats(self) -> PostgresStore:
        """Return a new client for non-durable writes that rejects the servers this log rejects."""
        continuity = self._client.continuity if self._client is not None else None
        client = PostgresStore(
            self.location, durable=False, continuity=continuity, find_restore=self._find_restore
        )
        self._heartbeat_clients.add(client)
        return client

    async def try_notify(self, messages: Collection[tuple[str, str]]) -> bool:
        """See `NotifyingLog`. A process may have no other connection than that of heartbeats."""
        for client in (self._client, *self._heartbeat_clients):
            if client is not None and await client.try_notify(messages):
                return True
        return False

    async def listen(self, channels: Collection[str], deliver: Callable[[str, str], None]) -> None:
        """See `NotifyingLog`."""
        if self._client is not None:
            await self._client.listen(channels, deliver)

    async def _read_origin(self, client: PostgresStore) -> StoreIdentity:
        return client.state

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        store = self._require_open()
        table = f"{self.location.schema}.log"
        candidates = iter_candidates(self._select, table, store.layout, search, max(limit, 1))
        return await collect(store, candidates, search, limit)

    def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        table = f"{self.location.schema}.log"
        return scan_starts(self._select, table, self._require_open().layout, search)

    async def _select(self, query: str) -> Rows:
        client = self._open_client
        return await raise_as_unavailable(self._guard.run(lambda: client.select(query)))

    @asynccontextmanager
    async def freeze(self) -> AsyncIterator[LogFreeze]:
        """Lock the identity key, which every write but a heartbeat compares."""
        store = self._require_open()
        client = self._open_client
        async with AsyncExitStack() as stack:
            frozen = client.freeze(store.same_log, base.MAX_FREEZE_SECONDS)
            entering = self._guard.run(lambda: stack.enter_async_context(frozen))
            reads, validate, is_contended = await raise_as_unavailable(entering)
            store = store.with_client(reads)
            # This read shares a round trip with the caller's first request to its databases.
            horizon = asyncio.create_task(read_horizon(store))
            horizon.add_done_callback(lambda task: task.cancelled() or task.exception())
            stack.push_async_callback(stop_tasks, [horizon])
            freeze = KeyValueFreeze(store, horizon, validate, is_optimistic=False)
            freeze.is_contended = is_contended
            yield freeze
            await asyncio.wait([horizon])  # cancelling it would close its connection

    # `ColocatedLog`: decisions that a participant's transaction in this database records itself.

    @property
    def home(self) -> LogLocation | None:
        client = self._client
        return client.continuity.home if client is not None else None

    def build_write(self, proposal: Proposal) -> DecisionWrite:
        store = self._require_open()
        client = self._open_client
        try:
            return ColocatedWrite(store, client, encode_proposal(proposal, store.identity.id))
        except (ValueError, ProtocolError) as error:
            raise ProposalUnstorable(error) from error

    async def explain_rejection(self, proposal: Proposal) -> ProposalResult | None:
        store = self._require_open()
        await store.write()  # raises if the log was replaced
        return await explain_rejection(store, encode_proposal(proposal, store.identity.id))

    def note_colocated_commit(self, transaction: TransactionId) -> None:
        if self._client is not None:
            self._client.continuity.note_record(
                self._layout.records.key(pack_transaction(transaction))
            )

    async def check(self, settings: Settings) -> LogCheck:
        return await check_log(self.location, self._layout, settings)


class ColocatedWrite:
    """The `DecisionWrite` that runs inside a participant's transaction in the log's database.

    In the staged form the transaction's snapshot may be old, so another connection reads the
    compared keys. Their locks keep them unchanged until the transaction ends.

    A concurrent abort proposal meets the uncommitted record and waits for it. If the response is
    lost, the coordinator proposes abort and follows the recorded decision. The record lists this
    branch as completed. The branch and the log must be connected to the same incarnation of the
    same server, because a copy has the same tables.

    The log's identity and horizon must be compared at their current values, which only READ
    COMMITTED shows. So the branch prepares instead in another isolation level. It also prepares if
    the database has foreign tables, behind a pooler, under locks, with a last resource, and in a
    called service.

    The write calls the function `record`, whose plans an application's DEALLOCATE cannot drop.
    """

    def __init__(self, store: LogStore, client: PostgresStore, encoded: EncodedProposal) -> None:
        self._client = client
        self._encoded = encoded
        self._location = client.continuity.home
        self.compares_locks = bool(encoded.locks)
        step = build_proposal_step(encoded, store.layout)
        self._compares = (*store.record_guards(encoded.id), *step.compares)
        self._puts = [operation for operation in step.then if isinstance(operation, Put)]

    @property
    def _is_log_server(self) -> str:
        return f"{INCARNATION} = {self._location.life}" if self._location else "false"

    def __call__(self, condition: str, /) -> str:
        exclusive = self._encoded.involves_keys
        return self._client.statements.write(
            self._compares, self._puts, condition, exclusive=exclusive
        )

    def lock_sql(self) -> str:
        exclusive = self._encoded.involves_keys
        locks = self._client.statements.lock(self._compares, self._puts, exclusive=exclusive)
        return f"SELECT {self._is_log_server}, {locks}"

    def verify_sql(self) -> str:
        return self._client.statements.verify(self._compares, self._is_log_server)

    def insert_sql(self) -> str:
        return self._client.statements.insert(self._puts)
