"""`syncpoint check` for a Paxos log: each database, the voting members, and the contents.

No table is created.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

import msgspec

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, one_line
from syncpoint.coordinator.log.findings import must
from syncpoint.coordinator.log.shared.inspection import look_inside
from syncpoint.coordinator.log.shared.layout import Layout
from syncpoint.coordinator.log.shared.silent import AnyCluster
from syncpoint.coordinator.participant import Finding, Level, LogCheck
from syncpoint.coordinator.paxos.client import Paxos
from syncpoint.coordinator.paxos.place import PaxosPlace
from syncpoint.coordinator.paxos.staleness import position
from syncpoint.coordinator.postgresql.client import find_table, state_of
from syncpoint.coordinator.postgresql.place import PostgreSQLPlace
from syncpoint.coordinator.postgresql.session import Session

_SECONDS = 5.0
_OFF = (
    "SELECT name FROM pg_settings WHERE name IN ('fsync', 'full_page_writes') AND setting = 'off' "
    "ORDER BY name"
)


class Seen(msgspec.Struct, frozen=True):
    """The version and settings of one database, or the reason why it is unreachable."""

    place: PostgreSQLPlace
    failure: str = ""
    version: int = 0
    has_tables: bool = False
    off: Sequence[str] = ()


async def inspect(location: PaxosPlace, layout: Layout, settings: Settings) -> LogCheck:
    """Check the log without creating it."""
    statuses = await asyncio.gather(*map(_look, location.databases))
    findings = [finding for database in statuses for finding in _told(database)]
    if not any(database.has_tables for database in statuses):
        return LogCheck(None, [*findings, _nothing(location, statuses)])
    client = Paxos(location, makes_tables=False)
    try:
        await client.open()
        log, contents = await look_inside(client, location, layout, settings, AnyCluster())
        members = await _members(client)
    except (ConfigurationError, LogUnavailable) as error:
        fix = "bring back a majority of its databases"
        return LogCheck(None, [*findings, must("place", one_line(error), fix)])
    finally:
        await client.close()
    return LogCheck(log, [*findings, *members, *contents])


async def _look(location: PostgreSQLPlace) -> Seen:
    try:
        session = await Session.open(location, _SECONDS)
        try:
            state = await state_of(session, location, _SECONDS)
            (disabled,) = await session.ask(_OFF, _SECONDS)
            has_tables = await find_table(session, location, _SECONDS, "acceptor")
        finally:
            session.close()
    except (ConfigurationError, LogUnavailable) as error:
        return Seen(location, one_line(error))
    return Seen(location, "", state.version // 10000, has_tables, [name for (name,) in disabled])


def _told(status: Seen) -> Iterator[Finding]:
    if status.failure:
        fix = "bring it back: the log stops when a majority of its databases is unreachable"
        yield Finding("database", Level.NOTE, status.failure, fix)
        return
    if status.off:
        disabled = " and ".join(status.off)
        message = f"{status.place}: {disabled} is off: a power failure loses acknowledged decisions"
        yield must("database", message, f"set {disabled} to on, and restart the server")
        return
    yield Finding("database", Level.OK, f"{status.place}: PostgreSQL {status.version}")


def _nothing(location: PaxosPlace, statuses: Sequence[Seen]) -> Finding:
    if any(database.failure for database in statuses):
        message = (
            f"{location} has no decision log yet, and creating one requires all databases to be "
            "reachable"
        )
        return must(
            "log", message, "bring back the unreachable databases, or correct the log's URL"
        )
    return Finding(
        "log", Level.OK, f"{location} is empty: the first process that opens it creates the log"
    )


async def _members(client: Paxos) -> list[Finding]:
    """Report how many members have every decision, and what is wrong with the others."""
    view = await client.find()
    # Unlike `view.known`, this includes the last write, which no later write has confirmed.
    known = (
        client.proposer.states[view.primary].last if view.primary in client.proposer.states else 0
    )
    states = await client.catch_up(known, _SECONDS)
    complete = {
        state.id
        for state in states.values()
        if state.id in view.members and state.votes and position(state) >= (view.ballot, known)
    }
    message = f"{len(complete)} of {len(view.members)} databases have the whole log"
    missing = len(view.members) - len(complete)
    fix = "bring the others back; a running service copies to them what they lack"
    return [
        Finding("members", Level.NOTE if missing else Level.OK, message, fix if missing else ""),
        *(
            Finding("members", Level.NOTE, problem.message, problem.fix)
            for problem in client.reported.values()
        ),
    ]
