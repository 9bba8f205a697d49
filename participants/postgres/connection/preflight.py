"""Checks that run when a participant opens. Each failure names its fix."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

import psycopg

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.posix import require_posix

from ..sql.responses import DatabaseUnavailable, is_connection_limit, is_pooler_exhausted
from . import capacity
from .dsn import PostgresDSN
from .server_connection import ServerConnection

MIN_VERSION = 130000

_LOGIN_ERROR_HINTS = {
    "password authentication failed": "correct the user or the password in the url",
    "no password supplied": "put a password into the url, or use PGPASSFILE",
    "no pg_hba.conf entry": "allow this host, user and database in the server's pg_hba.conf",
    "role": "create the role with what `syncpoint check --role-sql` prints, or correct the user "
    "in the url",
    "database": "create it with CREATE DATABASE, or correct the url",
    "permission denied for database": "run what `syncpoint check --role-sql` prints",
    "the database system is": "wait until it accepts connections, then try again",
}

# The server's message, or libpq's if a password was requested and none is configured.
_LOGIN_ERROR = re.compile("(?:FATAL|fe_sendauth): *(.+)")

CONNECTION_LIMIT_HINT = (
    "raise max_connections (or the limit of the role or the database), or lower pool_size"
)


async def connect_checked(
    name: str, dsn: PostgresDSN, connect: Callable[[], Awaitable[ServerConnection]]
) -> ServerConnection:
    """Open the first connection and check that the server is a supported primary.

    Raises:
        ConfigurationError: The connection or a check failed.
    """
    require_posix(f"PostgreSQL participant {name!r}", "use a Memory participant in tests")
    try:
        session = await connect()
    except psycopg.Error as error:
        description, fix = explain_connect_error(dsn, str(error))
        raise ConfigurationError(f"participant {name!r} {description}. Fix: {fix}") from error
    except DatabaseUnavailable as error:
        raise ConfigurationError(f"participant {name!r} at {dsn}: {error}") from error
    problem = find_incompatibility(session.pgconn.server_version, session.server_info.in_recovery)
    if problem is not None:
        session.close()
        _, description, fix = problem
        raise ConfigurationError(f"participant {name!r} at {dsn}: {description}. Fix: {fix}")
    return session


def explain_connect_error(dsn: PostgresDSN, message: str) -> tuple[str, str]:
    """Return the description and the fix for a libpq connection error."""
    text = dsn.redact(message.removeprefix("connection failed: "))
    match = _LOGIN_ERROR.search(text)
    if match is None:
        return f"cannot be reached at {dsn}: {text}", "start the server, or correct the url"
    reason = match[1]
    if is_pooler_exhausted(reason):
        fix = capacity.exhaustion_hint(reason)
    elif is_connection_limit(reason):
        fix = CONNECTION_LIMIT_HINT
    else:
        unquoted = reason.partition('"')[0]
        fixes = (fix for start, fix in _LOGIN_ERROR_HINTS.items() if start in unquoted)
        fix = next(fixes, "see the log of the server")
    return f"is refused by {dsn}: {reason}", fix


def find_incompatibility(version: int, in_recovery: bool) -> tuple[str, str, str] | None:
    """Return subject, problem and fix if the server cannot take part in transactions, else None.

    `version` is in libpq's format.
    """
    if version < MIN_VERSION:
        return (
            "version",
            f"PostgreSQL {version // 10000} is too old: 13 or newer is needed",
            "upgrade the server",
        )
    if in_recovery:
        return (
            "primary",
            "the server is a standby, where nothing can be prepared",
            "name the primary in the url; with several hosts add target_session_attrs=read-write",
        )
    return None
