"""Creation of a Paxos log's tables in all of its databases."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.paxos.place import PaxosURL
from syncpoint.coordinator.paxos.statements import create_tables_sql, grant_sql
from syncpoint.coordinator.postgresql.client import (
    check_log_table,
    query_server_state,
    run_create_script,
    table_exists,
)
from syncpoint.coordinator.postgresql.place import PostgresURL
from syncpoint.coordinator.postgresql.session import StoreSession, TransactionConflict


async def create_tables(url: PaxosURL, seconds: float, role: str = "") -> None:
    """Create the tables in each database that lacks them, and grant `role` access.

    Raises `LogUnavailable` unless all databases respond, and `ConfigurationError`.
    """
    await asyncio.gather(
        *(_create_in_database(database, seconds, role) for database in url.databases)
    )


async def _create_in_database(url: PostgresURL, seconds: float, role: str) -> None:
    try:
        session = await StoreSession.open(url, seconds)
    except LogUnavailable as error:
        raise LogUnavailable(f"to make a log, all its databases have to answer: {error}") from error
    try:
        await query_server_state(session, url, seconds)
        # DDL on existing tables would block the log.
        exists = await table_exists(session, url, seconds, "acceptor")
        if exists:
            await check_log_table(session, url, seconds, "acceptor", "since_crash")
        script = grant_sql(url.schema, role) if exists else create_tables_sql(url.schema, role)
        if script:
            await run_create_script(session, url, script, seconds)
    except TransactionConflict as error:
        raise LogUnavailable(f"{url}: another session is changing its tables") from error
    finally:
        session.close()
