"""Creation of a Paxos log's tables in all of its databases."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.paxos.place import PaxosPlace
from syncpoint.coordinator.paxos.statements import creation, grants
from syncpoint.coordinator.postgresql.client import check_ours, create, find_table, state_of
from syncpoint.coordinator.postgresql.place import PostgreSQLPlace
from syncpoint.coordinator.postgresql.session import Session, TryAgain


async def make_tables(url: PaxosPlace, seconds: float, role: str = "") -> None:
    """Create the tables in each database that lacks them, and grant `role` access.

    Raises `LogUnavailable` unless all databases respond, and `ConfigurationError`.
    """
    await asyncio.gather(*(_make(database, seconds, role) for database in url.databases))


async def _make(url: PostgreSQLPlace, seconds: float, role: str) -> None:
    try:
        session = await Session.open(url, seconds)
    except LogUnavailable as error:
        raise LogUnavailable(f"to make a log, all its databases have to answer: {error}") from error
    try:
        await state_of(session, url, seconds)
        # DDL on existing tables would block the log.
        exists = await find_table(session, url, seconds, "acceptor")
        if exists:
            await check_ours(session, url, seconds, "acceptor", "since_crash")
        script = grants(url.schema, role) if exists else creation(url.schema, role)
        if script:
            await create(session, url, script, seconds)
    except TryAgain as error:
        raise LogUnavailable(f"{url}: another session is changing its tables") from error
    finally:
        session.close()
