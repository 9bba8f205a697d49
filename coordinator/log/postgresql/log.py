"""Decision log in PostgreSQL.

A write is acknowledged once the server and its synchronous standbys, if any, have it on disk.
"""

from __future__ import annotations

from functools import partial

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.base import Answer, LogIdentity, Proposal
from syncpoint.coordinator.log.postgresql import inspection
from syncpoint.coordinator.log.postgresql.timelines import accept_timeline, find_restore
from syncpoint.coordinator.log.rows import insertion, key_of
from syncpoint.coordinator.log.shared.log import SharedLog
from syncpoint.coordinator.log.shared.proposing import refusal, step_of
from syncpoint.coordinator.model import Home, TransactionId, Write
from syncpoint.coordinator.participant import LogCheck
from syncpoint.coordinator.postgresql.client import PostgreSQL
from syncpoint.coordinator.postgresql.continuity import RecordKeys, ServerState
from syncpoint.coordinator.postgresql.place import PostgreSQLPlace
from syncpoint.coordinator.postgresql.session import Session
from syncpoint.coordinator.stores.base import Origin, StoreRolledBack
from syncpoint.coordinator.stores.operations import Put

PREFIX = "log"
"""Prefix of all keys in the table, which holds a single log."""


class PostgreSQLLog(SharedLog):
    """A decision log in a dedicated schema of a PostgreSQL database."""

    place: PostgreSQLPlace

    def __init__(self, location: PostgreSQLPlace) -> None:
        super().__init__(location, PREFIX)
        self._timeline = 0
        """The timeline that was last checked for signs of a restore."""

    async def open(self) -> LogIdentity:
        identity = await super().open()
        client = self._keys
        assert isinstance(client, PostgreSQL)
        client.continuity.on_restore = self._on_restore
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

    def _on_restore(self, server: ServerState, reason: str) -> None:
        cause = f"{self.place} was promoted, restored or went back to an older copy: {reason}"
        self._guard.notice(StoreRolledBack(cause, server))

    async def _confirm_rollback(self, client: PostgreSQL, before: Origin) -> Origin | None:
        # A pooler may have switched back to the server that has everything.
        is_same = (client.state.cluster, client.state.timeline) == (before.cluster, before.surplus)
        return client.state if is_same else None

    async def _verify_history(self) -> None:
        # The client checks every request for missing decisions.
        await self._check_timeline()

    async def _check_timeline(self) -> None:
        store, client = self._ready(), self._keys
        assert isinstance(client, PostgreSQL)
        timeline = client.state.timeline
        if self.place.lossless and timeline != self._timeline:
            await accept_timeline(store, self.place, timeline)
            self._timeline = timeline

    async def _find_restore(self, session: Session, server: ServerState, seconds: float) -> str:
        if not self.place.lossless:  # every new timeline is rejected
            return ""
        return await find_restore(session, self.place, self._layout, server.timeline, seconds)

    def _connect(self) -> PostgreSQL:
        records = RecordKeys(self._layout.records.start, self._layout.horizon)
        return PostgreSQL(self.place, records=records, find_restore=self._find_restore)

    def connect_heartbeats(self) -> PostgreSQL:
        """Return a new client for non-durable writes that rejects the servers this log rejects."""
        continuity = self._keys.continuity if isinstance(self._keys, PostgreSQL) else None
        return PostgreSQL(
            self.place, lasting=False, continuity=continuity, find_restore=self._find_restore
        )

    async def _look(self, client: PostgreSQL) -> Origin:
        return client.state

    # `ColocatedLog`: decisions that a participant's transaction in this database records itself.

    @property
    def home(self) -> Home | None:
        client = self._keys
        return client.continuity.home if isinstance(client, PostgreSQL) else None

    def written(self, proposal: Proposal) -> Write:
        store, client = self._ready(), self._keys
        assert isinstance(client, PostgreSQL)
        encoded = insertion(proposal, store.identity.id)
        step = step_of(encoded, store.layout)
        compares = (*store.guards(encoded.id), *step.compares)
        puts = [operation for operation in step.then if isinstance(operation, Put)]
        return partial(client.statements.write, compares, puts, alone=encoded.takes_keys)

    async def refusal(self, proposal: Proposal) -> Answer | None:
        store = self._ready()
        await store.write()  # raises if the log was replaced
        return await refusal(store, insertion(proposal, store.identity.id))

    def note_carried(self, transaction: TransactionId) -> None:
        if isinstance(self._keys, PostgreSQL):
            self._keys.continuity.note_records((self._layout.records.key(key_of(transaction)),))

    async def check(self, settings: Settings) -> LogCheck:
        return await inspection.inspect(self.place, self._layout, settings)
