"""The tables that Syncpoint keeps in a participant's database."""

from __future__ import annotations

import asyncio

import psycopg

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.schema.postgresql import ApplicationSession, PostgresSchema

from .. import lra_table
from . import barrier_table, fence_table
from .connection.factory import ConnectionFactory
from .diagnostics.read_only_session import open_read_only
from .preflight import explain_connect_error
from .sql.responses import DatabaseUnavailable

INSPECTION_TIMEOUT = 20.0

_SESSION = (
    "SELECT current_database() AS database, current_user AS role, "
    "current_setting('search_path') AS search_path"
)


def build_schema(name: str, factory: ConnectionFactory) -> PostgresSchema:
    """Return all the tables, since a configuration does not say which features the code uses."""

    async def inspect_session() -> ApplicationSession:
        try:
            async with asyncio.timeout(INSPECTION_TIMEOUT), open_read_only(factory) as reader:
                (session,) = await reader.fetch(_SESSION, ApplicationSession)
        except (psycopg.Error, DatabaseUnavailable, TimeoutError) as error:
            problem, fix = explain_connect_error(factory.dsn, str(error) or "timeout expired")
            raise ConfigurationError(f"participant {name!r}: {problem}. Fix: {fix}") from None
        return session

    groups = (fence_table.DEFINITION, barrier_table.DEFINITION, lra_table.DEFINITION)
    return PostgresSchema((name,), groups, lambda: factory.dsn.conninfo, inspect_session)
