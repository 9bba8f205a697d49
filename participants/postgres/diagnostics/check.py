"""`syncpoint check` for a PostgreSQL database.

`snapshot` reads the server's configuration, and `findings` evaluates it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import psycopg
from psycopg.conninfo import conninfo_to_dict

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.model import LogId
from syncpoint.coordinator.participant import Finding, Level

from ..connection import capacity
from ..connection.dsn import PostgresDSN
from ..connection.factory import ConnectionFactory
from ..preflight import explain_connect_error
from ..sql.responses import DatabaseUnavailable
from ..sql.statements import BeginOptions
from .findings import evaluate_server, max_connections_used, quote_identifier
from .read_only_session import QueryFailed
from .snapshot import REQUIRED_FUNCTIONS, read_snapshot

INSPECTION_TIMEOUT = 20.0
_FIXES = {
    "42501": "run what `syncpoint check --role-sql` prints",
    "57014": "raise the statement_timeout of the server, the database or the role",
}


async def check_database(
    factory: ConnectionFactory,
    pool_size: int,
    begin: BeginOptions,
    log: LogId | None,
    settings: Settings,
    other_pool_sizes: Sequence[int] = (),
) -> list[Finding]:
    """Connect as the participant does and return the findings. Changes nothing.

    `begin` holds the timeouts that each branch sets, and `other_pool_sizes` this process's pools
    for other databases on the server. Server errors are returned as findings, not raised.
    """
    try:
        async with asyncio.timeout(INSPECTION_TIMEOUT):
            server = await read_snapshot(factory, max_connections_used(pool_size))
    except psycopg.Error as error:
        problem, fix = explain_connect_error(factory.dsn, str(error))
    except QueryFailed as error:
        problem = f"{factory.dsn} answers: {factory.dsn.redact(str(error))}"
        fix = _FIXES.get(error.sqlstate, "see the log of the server")
    except DatabaseUnavailable as error:
        problem, fix = (
            str(error),
            "correct what makes the engine's connections, or start the server",
        )
    except ConfigurationError as error:
        problem, _, fix = str(error).partition(". Fix: ")
    except TimeoutError:
        problem = f"{factory.dsn} does not answer within {INSPECTION_TIMEOUT:g} s"
        fix = f"look at the server and at the network to it{capacity.UNRESPONSIVE_HINT}"
    else:
        pools = [pool_size, *other_pool_sizes]
        return list(evaluate_server(server, str(factory.dsn), pools, begin, log, settings))
    return [Finding("connection", Level.MUST_CHANGE, problem, fix)]


def role_sql(name: str, dsn: PostgresDSN) -> str:
    """Build SQL that creates a role with only the privileges that the participant needs.

    The role is named after the URL's user, unless that is `postgres` or missing.
    """
    options = conninfo_to_dict(dsn.conninfo)
    user, database = str(options.get("user") or ""), str(options.get("dbname") or "")
    role = quote_identifier("app" if user in ("", "postgres") else user)
    heading = one_line(f"{dsn}: run as a superuser in database {database or 'of the url'}")
    functions = "\n".join(
        f"GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {role};"
        for function in REQUIRED_FUNCTIONS
    )
    return f"""\
-- Participant {name}, {heading}.
-- All processes that share a decision log connect as this one role: a branch can be ended only
-- by the role that prepared it, and by a superuser.
CREATE ROLE {role} LOGIN NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION;
-- Give it a password, in psql: \\password {role}
GRANT CONNECT ON DATABASE {quote_identifier(database or "name")} TO {role};

-- The service's own tables; leave out what it does not do.
GRANT USAGE ON SCHEMA public TO {role};
GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role};
GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role};

-- For Syncpoint's own tables, also run what `syncpoint schema --role ROLE` prints.

-- Every role has these rights, unless they were revoked from PUBLIC.
GRANT SELECT ON pg_catalog.pg_prepared_xacts, pg_catalog.pg_stat_activity TO {role};
{functions}
"""
