"""Wrap an application's connection or session in the `LocalConnection` class for its library.

Saga steps and long running actions commit a *barrier* row with their work, to prevent a second
execution (see `coordinator.barrier`). The wrapper lets them do so on any supported library.
"""

from __future__ import annotations

import sys
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError

from ..orm import is_from_package
from ..orm.interface import unwrap_proxy
from .connections import (
    AsyncpgLocalConnection,
    LocalConnection,
    Psycopg2LocalConnection,
    PsycopgAsyncLocalConnection,
    PsycopgLocalConnection,
)


def is_instance(value: object, module: str, name: str) -> bool:
    """Check `isinstance` against a class of an optional library, without importing the library."""
    cls = getattr(sys.modules.get(module), name, None)
    return cls is not None and isinstance(value, cls)


def is_connection(value: Any) -> bool:
    """Return True if the value looks like a connection or session of a supported library."""
    return (
        is_from_package(value, "sqlalchemy")
        or is_instance(value, "psycopg2.extensions", "connection")
        or (hasattr(value, "transaction") and hasattr(value, "execute"))
    )


def adapt_async(connection: Any, barrier: str) -> LocalConnection:
    """Adapt an asynchronous connection or session. `barrier` names the caller in errors.

    Raises:
        ConfigurationError: The object is synchronous or belongs to another library.
    """
    connection = unwrap_proxy(connection)
    if is_from_package(connection, "sqlalchemy"):
        from .orm import SQLAlchemyAsyncLocalConnection

        return SQLAlchemyAsyncLocalConnection(connection)
    if is_instance(connection, "asyncpg", "Connection"):
        return AsyncpgLocalConnection(connection)
    if _is_psycopg(connection) and not is_instance(connection, "psycopg", "Connection"):
        return PsycopgAsyncLocalConnection(connection)
    requirement = "`async with` needs an asynchronous connection from psycopg or asyncpg"
    raise _wrong_type_error(connection, barrier, requirement)


def adapt_blocking(connection: Any, barrier: str) -> LocalConnection:
    """Adapt a synchronous connection or session; see `adapt_async`."""
    connection = unwrap_proxy(connection)
    if is_from_package(connection, "sqlalchemy"):
        from .orm import SQLAlchemyLocalConnection

        return SQLAlchemyLocalConnection(connection)
    if is_instance(connection, "psycopg2.extensions", "connection"):
        return Psycopg2LocalConnection(connection)
    if _is_psycopg(connection) and not is_instance(connection, "psycopg", "AsyncConnection"):
        return PsycopgLocalConnection(connection)
    requirement = "`with` needs a synchronous connection from psycopg or psycopg2"
    raise _wrong_type_error(connection, barrier, requirement)


def _is_psycopg(connection: Any) -> bool:
    """Return True for a psycopg connection, or for a proxy that delegates to one."""
    return hasattr(connection, "transaction") and hasattr(connection, "info")


def _wrong_type_error(connection: object, barrier: str, requirement: str) -> ConfigurationError:
    type_name = f"{type(connection).__module__}.{type(connection).__qualname__}"
    return ConfigurationError(
        f"{barrier} was given a {type_name}: {requirement}, or a SQLAlchemy connection or session"
    )
