"""Inventory of the data that would be lost with the decision log.

`syncpoint drain` reports it, including the sagas and long running actions (LRAs) that have not
ended.
"""

from __future__ import annotations

import asyncio

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import KEY_SPACE, Log
from syncpoint.coordinator.log.kv.log import KeyValueLog
from syncpoint.coordinator.stores.paxos.url import PaxosURL
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.saga.journal.codec import is_lra

from .locks import list_held_locks
from .sagas import iter_runs

_IDENTITY_QUERY = (
    "SELECT format('postgresql:%s:%s', system_identifier, current_database()) "
    "FROM pg_control_system()"
)


class LogContents(msgspec.Struct):
    """Counts of the data in a decision log, apart from unfinished transactions.

    Attributes:
        schema: The log's PostgreSQL schema. For other logs it is empty, and only unfinished
            sagas and LRAs are counted.
        in_participant: True if a participant's database holds the log or one of its Paxos
            members, or if that could not be ruled out.
        saga_ids: Ended sagas and LRAs whose ids are still reserved.
        other_participants: Participants that use the log but are not in this configuration.
        other_processes: Live processes that use the log.
    """

    schema: str = ""
    in_participant: bool = False
    unfinished_sagas: int = 0
    unfinished_lras: int = 0
    idempotency_keys: int = 0
    saga_ids: int = 0
    locks: int = 0
    incidents: int = 0
    other_participants: list[str] = []
    other_processes: int = 0

    @property
    def has_unfinished_work(self) -> bool:
        """True if a saga or an LRA has not ended."""
        return bool(self.unfinished_sagas or self.unfinished_lras)


async def read_log_contents(coordinator: Coordinator) -> LogContents:
    """Count the data in the log of an open coordinator.

    Raises:
        LogUnavailable: The log did not respond.
    """
    engine = coordinator._require_engine()
    log = engine.log
    contents = LogContents()
    async for run in iter_runs(log):
        if is_lra(run.start):
            contents.unfinished_lras += 1
        else:
            contents.unfinished_sagas += 1
    databases = _log_databases(log)
    if not databases:
        return contents
    assert isinstance(log, KeyValueLog)
    resources = await log.resources()
    timeout = coordinator.settings.scan_timeout
    identities = set(await asyncio.gather(*(_read_identity(db, timeout) for db in databases)))
    configured = {engine.locator.get_key(each.name) for each in coordinator.participants}
    contents.schema = databases[0].schema
    contents.in_participant = None in identities or any(r.identity in identities for r in resources)
    contents.idempotency_keys = await log.count_claims(KEY_SPACE)
    contents.saga_ids = await log.count_ended_sagas()
    contents.locks = len(await list_held_locks(log, engine.members))
    contents.incidents = len(await log.incidents())
    contents.other_participants = sorted({resource.name for resource in resources} - configured)
    contents.other_processes = len((await engine.members.alive()).keys() - {engine.member})
    return contents


def _log_databases(log: Log) -> tuple[PostgresURL, ...]:
    # The classes of these logs import psycopg, which is optional.
    location = log.location if isinstance(log, KeyValueLog) else None
    if isinstance(location, PaxosURL):
        return location.databases
    return (location,) if isinstance(location, PostgresURL) else ()


async def _read_identity(database: PostgresURL, timeout: float) -> str | None:
    """Return the identity that the database has as a participant, or None if it is unreachable.

    URLs cannot be compared instead: poolers and DNS give one database several of them.
    """
    from syncpoint.coordinator.stores.postgresql.session import StoreSession  # psycopg is optional

    try:
        session = await StoreSession.open(database, timeout)
        try:
            (rows,) = await session.query(_IDENTITY_QUERY, timeout)
        finally:
            session.close()
    except LogUnavailable, ConfigurationError:
        return None
    return str(rows[0][0])
