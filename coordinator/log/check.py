"""Checks that are common to all log backends: clocks and unfinished records."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Protocol, cast, runtime_checkable

from ..config import Settings
from ..model import TransactionId, id_time_ms
from ..participant import Finding, Level
from ..runtime.scheduling import stop_tasks
from ..stores.postgresql.url import PostgresURL
from ..stores.url import StoreURL
from ..time_format import format_span, pluralize
from .base import Incident
from .incidents import acknowledge_command, incident_kind, is_repaired, is_server_incident

if TYPE_CHECKING:
    from ..stores.etcd.messages import EtcdURL


def must_change(subject: str, message: str, fix: str) -> Finding:
    """Build a finding for a problem that makes transactions unsafe or impossible."""
    return Finding(subject, Level.MUST_CHANGE, message, fix)


def check_clock(horizon: TransactionId) -> Iterator[Finding]:
    """Report a local clock that is behind the horizon, since new ids are derived from it."""
    ahead = id_time_ms(horizon) / 1000 - time.time()
    if ahead >= 0:
        yield must_change(
            "clock",
            f"this machine's clock is {format_span(ahead * 1000)} behind the log's horizon (the "
            "oldest transaction time that it accepts): no transaction can start",
            "correct the clock and synchronize it with NTP; if it is correct and another "
            "machine's clock was ahead, run `syncpoint log restored --clock-was-ahead`",
        )


def check_unfinished(
    count: int, oldest: TransactionId | None, incidents: Sequence[Incident], settings: Settings
) -> Iterator[Finding]:
    """Report decisions with incomplete branches, and incidents that need an operator."""
    message = f"{pluralize(count, 'decision has', 'decisions have')} incomplete branches"
    seconds = 0.0
    if oldest is not None:
        seconds = max(time.time() - id_time_ms(oldest) / 1000, 0)
        message += f"; the oldest is {format_span(seconds * 1000)} old"
    if seconds > settings.max_timeout:
        fix = "run `syncpoint recover`, which reports what each of them waits for"
        yield Finding("unfinished", Level.NOTE, message, fix)
    else:
        yield Finding("unfinished", Level.OK, message)
    server_incidents = [incident for incident in incidents if is_server_incident(incident.gid)]
    for incident in server_incidents:
        fix = f"acknowledge it with `{acknowledge_command(incident)}`"
        yield Finding(incident_kind(incident), Level.NOTE, incident.evidence, fix)
    repaired = sum(map(is_repaired, incidents))
    if repaired:
        message = "recovery wrote end markers that Kafka had lost, and their data needs no repair"
        fix = "acknowledge them with the commands that `syncpoint recover` prints"
        yield Finding("end markers", Level.NOTE, message, fix)
    if branches := len(incidents) - len(server_incidents) - repaired:
        yield Finding(
            "incidents",
            Level.NOTE,
            f"{pluralize(branches, 'branch is', 'branches are')} quarantined or ended contrary to "
            "the recorded decision",
            "compare the databases and repair them manually; `syncpoint recover` counts what "
            "remains",
        )


CLOCK_TIMEOUT = 1.0
FIRST_CLOCK_TIMEOUT = 5.0
"""How long to wait if no etcd member responds within `CLOCK_TIMEOUT`, as on a slow link."""
TOLERANCE_MS = 10_000
"""A smaller difference between clocks may be the delay of the response, and is ignored."""


@runtime_checkable
class _ReplicatedURL(Protocol):
    """The URL of a log in several PostgreSQL databases."""

    databases: tuple[PostgresURL, ...]


async def read_server_clocks(location: object) -> list[int]:
    """Return the time of each server that responds in time, in milliseconds since the epoch.

    The list is empty for logs whose clock is not read: SQLite, memory, Consul and ZooKeeper.
    """
    # Every coordinator loads this module, so it avoids the URL classes of the optional stores.
    requests: list[Awaitable[int]] = []
    if isinstance(location, PostgresURL):
        requests = [_read_postgresql_clock(location)]
    elif isinstance(location, _ReplicatedURL):
        requests = [_read_postgresql_clock(database) for database in location.databases]
    elif isinstance(location, StoreURL) and location.store == "etcd":
        return await _read_etcd_clocks(cast("EtcdURL", location))
    results = await asyncio.gather(*requests, return_exceptions=True)
    return [result for result in results if isinstance(result, int)]


async def _read_etcd_clocks(location: EtcdURL) -> list[int]:
    from ..stores.etcd.endpoint import read_clock

    readings: list[int] = []

    async def read(endpoint: str) -> None:
        readings.append(await read_clock(location, endpoint, FIRST_CLOCK_TIMEOUT))

    tasks = [asyncio.create_task(read(endpoint)) for endpoint in location.endpoints]
    try:
        _, pending = await asyncio.wait(tasks, timeout=CLOCK_TIMEOUT)
        while pending and not readings:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await stop_tasks(tasks)
    return readings


async def _read_postgresql_clock(location: PostgresURL) -> int:
    from ..stores.postgresql.session import StoreSession

    with closing(await StoreSession.open(location, CLOCK_TIMEOUT)) as session:
        query = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
        return int((await session.query(query, CLOCK_TIMEOUT))[-1][0][0])
