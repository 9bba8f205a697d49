"""Decision log in three or five PostgreSQL databases, of which a majority must be up.

The module also implements `syncpoint check` for this log: each database, the voting members and the
contents. The check creates no table.

An unresponsive primary is replaced within about two seconds. Timed-out requests add at most two
backends per process and database. The heartbeats of a hundred processes keep about half a core of
each database busy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import closing

import msgspec

from ..config import Settings
from ..errors import ConfigurationError, LogUnavailable, one_line
from ..participant import Finding, Level, LogCheck
from ..stores.base import opened
from ..stores.paxos.client import PaxosStore, create_tables
from ..stores.paxos.proposer import RestoreProposer, position
from ..stores.paxos.sql import current_rows_sql, stored_keys_sql
from ..stores.paxos.url import PaxosURL
from ..stores.postgresql.client import query_server_state, table_exists
from ..stores.postgresql.session import Rows, StoreSession
from ..stores.postgresql.url import PostgresURL
from .check import must_change
from .journal import RunSearch, SagaRun, ScannedStart
from .kv.check import check_contents
from .kv.search import collect
from .kv.store import Keyspace, LogStore, raise_as_unavailable
from .kv.unidentified import UnidentifiedStoreLog, UnknownOrigin
from .postgresql.search import iter_candidates, scan_starts

_TIMEOUT = 5.0
_DISABLED_SETTINGS_SQL = (
    "SELECT name FROM pg_settings WHERE name IN ('fsync', 'full_page_writes') AND setting = 'off' "
    "ORDER BY name"
)

CREATE_TIMEOUT = 10.0
PREFIX = "log"
"""Prefix of all keys in the tables, which hold a single log."""


class PaxosLog(UnidentifiedStoreLog):
    """A decision log that is replicated by Paxos to the same schema in each database."""

    location: PaxosURL

    def __init__(self, location: PaxosURL) -> None:
        super().__init__(location, PREFIX)

    def _connect(self) -> PaxosStore:
        return PaxosStore(self.location)

    async def create(self, role: str = "") -> None:
        """Create missing tables, and make the databases in the URL the voting members."""
        await create_tables(self.location, CREATE_TIMEOUT, role)
        async with opened(self._connect()) as client:
            await client.replace_members()

    async def mark_restored(self) -> None:
        """Handle a restore: let databases that no other can verify vote again with their data."""
        client = PaxosStore(self.location, proposer=RestoreProposer)
        await client.open()
        await client.close()
        await super().mark_restored()

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        store = self._require_open()
        table = current_rows_sql(self.location.schema)
        keys = stored_keys_sql(self.location.schema)
        candidates = iter_candidates(
            self._select, table, store.layout, search, max(limit, 1), keys_table=keys
        )
        return await collect(store, candidates, search, limit)

    def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        table = current_rows_sql(self.location.schema)
        return scan_starts(self._select, table, self._require_open().layout, search)

    async def _select(self, query: str) -> Rows:
        client = self._client
        assert isinstance(client, PaxosStore)
        return await raise_as_unavailable(self._guard.run(lambda: client.select(query)))

    async def _reclaim_space(self, store: LogStore) -> None:
        assert isinstance(self._client, PaxosStore)
        await self._client.trim()

    async def check(self, settings: Settings) -> LogCheck:
        return await check_log(self.location, self._layout, settings)


class AcceptorStatus(msgspec.Struct, frozen=True):
    """The version and settings of one database, or the reason why it is unreachable."""

    location: PostgresURL
    failure: str = ""
    version: int = 0
    has_tables: bool = False
    disabled_settings: Sequence[str] = ()


async def check_log(location: PaxosURL, layout: Keyspace, settings: Settings) -> LogCheck:
    """Check the log without creating it."""
    statuses = await asyncio.gather(*map(_query_database, location.databases))
    findings = [finding for database in statuses for finding in _check_database(database)]
    if not any(database.has_tables for database in statuses):
        return LogCheck(None, [*findings, _report_missing_log(location, statuses)])
    client = PaxosStore(location, creates_tables=False)
    try:
        await client.open()
        log, contents = await check_contents(client, location, layout, settings, UnknownOrigin())
        members = await _check_members(client)
    except (ConfigurationError, LogUnavailable) as error:
        fix = "bring back a majority of its databases"
        return LogCheck(None, [*findings, must_change("place", one_line(error), fix)])
    finally:
        await client.close()
    return LogCheck(log, [*findings, *members, *contents])


async def _query_database(location: PostgresURL) -> AcceptorStatus:
    try:
        with closing(await StoreSession.open(location, _TIMEOUT)) as session:
            state = await query_server_state(session, location, _TIMEOUT)
            (disabled,) = await session.query(_DISABLED_SETTINGS_SQL, _TIMEOUT)
            has_tables = await table_exists(session, location, _TIMEOUT, "acceptor")
    except (ConfigurationError, LogUnavailable) as error:
        return AcceptorStatus(location, one_line(error))
    return AcceptorStatus(
        location, "", state.version // 10000, has_tables, [name for (name,) in disabled]
    )


def _check_database(status: AcceptorStatus) -> Iterator[Finding]:
    if status.failure:
        fix = "bring it back: the log stops when a majority of its databases is unreachable"
        yield Finding("database", Level.NOTE, status.failure, fix)
        return
    if status.disabled_settings:
        disabled = " and ".join(status.disabled_settings)
        verb = "is" if len(status.disabled_settings) == 1 else "are"
        message = (
            f"{status.location}: {disabled} {verb} off: a power failure loses acknowledged "
            "decisions"
        )
        yield must_change("database", message, f"set {disabled} to on, and restart the server")
        return
    yield Finding("database", Level.OK, f"{status.location}: PostgreSQL {status.version}")


def _report_missing_log(location: PaxosURL, statuses: Sequence[AcceptorStatus]) -> Finding:
    if any(database.failure for database in statuses):
        message = (
            f"{location} has no decision log yet, and creating one requires all databases to be "
            "reachable"
        )
        return must_change(
            "log", message, "bring back the unreachable databases, or correct the log's URL"
        )
    return Finding(
        "log", Level.OK, f"{location} is empty: the first process that opens it creates the log"
    )


async def _check_members(client: PaxosStore) -> list[Finding]:
    """Report how many members have every decision, and what is wrong with the others."""
    view = await client.ensure_view()
    # Unlike `view.known`, this includes the last write, which no later write has confirmed.
    known = (
        client.proposer.states[view.primary].last if view.primary in client.proposer.states else 0
    )
    states = await client.catch_up(known, _TIMEOUT)
    complete = {
        state.id
        for state in states.values()
        if state.id in view.members and state.votes and position(state) >= (view.ballot, known)
    }
    message = f"{len(complete)} of {len(view.members)} databases have the whole log"
    missing = len(view.members) - len(complete)
    fix = (
        "bring the other databases back online; a running service copies the missing entries to "
        "them"
    )
    return [
        Finding("members", Level.NOTE if missing else Level.OK, message, fix if missing else ""),
        *(
            Finding("members", Level.NOTE, problem.message, problem.fix)
            for problem in client.reported.values()
        ),
    ]


__all__ = ["PaxosLog"]
