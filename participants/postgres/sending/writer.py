"""Check the caller's connection, and insert rows in its own transaction.

This uses no coordinator, thread or connection of Syncpoint's own.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.runtime.frames import find_call_site
from syncpoint.coordinator.runtime.log_setup import get_sqlstate
from syncpoint.coordinator.transaction import context
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...local.adapters import is_instance
from ...orm import is_from_package
from ...orm.interface import unwrap_proxy
from ...orm.watched_databases import LIBRARY_PACKAGES
from .connections import (
    AsyncpgCaller,
    AsyncPsycopgCaller,
    CallerConnection,
    DjangoCaller,
    Psycopg2Caller,
    PsycopgCaller,
)
from .location import OutboxLocation
from .table import Insert, OutboxTable

_CLASSES: tuple[tuple[str, str, type[CallerConnection]], ...] = (
    ("django.db.backends.base.base", "BaseDatabaseWrapper", DjangoCaller),
    ("psycopg", "Connection", PsycopgCaller),
    ("psycopg", "AsyncConnection", AsyncPsycopgCaller),
    ("psycopg2.extensions", "connection", Psycopg2Caller),
    ("asyncpg", "Connection", AsyncpgCaller),
)
_UNDEFINED_TABLE = "42P01"
_OTHER_DATABASE_FIX = (
    "If the connection leads elsewhere, pass one to that database, or make the call without a "
    "connection in a transactional function"
)
MAX_CACHED_CLASSES = 100
"""Each `sessionmaker` creates a class, and some applications create one for each request."""


class ConnectionWriter:
    """Stores the rows of one outbox on the connections that callers pass."""

    def __init__(self, outbox: OutboxTable, location: OutboxLocation) -> None:
        self._outbox = outbox
        self._location = location
        self._classes: dict[type, type[CallerConnection]] = {}

    def adapt(self, connection: Any) -> CallerConnection:
        """Wrap the object of one call. Raises `ConfigurationError` for an unsupported one."""
        context.ensure_not_in_saga_function(running_loop())
        django = sys.modules.get("django.db")
        if django is not None and connection is getattr(django, "connection", None):
            connection = django.connections["default"]  # each use of the proxy would look it up
        caller_class = self._classes.get(connection.__class__)
        if caller_class is None:
            if len(self._classes) >= MAX_CACHED_CLASSES:
                self._classes.clear()
            caller_class = self._classes[connection.__class__] = self._find_class(connection)
        return caller_class(connection, self._outbox)

    def _find_class(self, connection: object) -> type[CallerConnection]:
        for module, name, caller_class in _CLASSES:
            if is_instance(unwrap_proxy(connection), module, name):
                return caller_class
        if is_from_package(connection, "sqlalchemy"):
            from .sessions import find_sqlalchemy_class

            if found := find_sqlalchemy_class(connection):
                return found
        raise ConfigurationError(
            f"{self._outbox.name}: connection has the type {name_class(connection)}. Fix: pass "
            "the object whose transaction writes the rows: Django's connection or "
            "connections[alias], a session or connection of SQLAlchemy, or a connection of "
            "psycopg, psycopg2 or asyncpg"
        )

    async def has_joined(self, caller: CallerConnection) -> bool:
        """Return True if the object's work is in the outbox's branch of the current transaction."""
        transaction = context.active_transaction()
        if not isinstance(transaction, RunningTransaction):
            return False
        context.check_remaining_work()
        participant = await caller.find_participant(transaction)
        if participant is not None and participant not in self._outbox.list_databases():
            raise ConfigurationError(
                f"{self._outbox.name}: connection belongs to {participant.name}, but the outbox is "
                f"in {self._outbox.database_name}. Fix: omit connection in a global transaction"
            )
        return participant is not None

    async def require_own_transaction(self, caller: CallerConnection) -> None:
        """Raise unless the object is in a transaction that bypasses no global one."""
        await caller.require_transaction()
        for database in self._outbox.list_databases():
            if bypassed := context.active_transaction_for(database):
                call_site = find_call_site(LIBRARY_PACKAGES)
                context.refuse_unenlisted_write(bypassed, database, call_site)

    async def insert(self, caller: CallerConnection, inserts: Sequence[Insert]) -> None:
        """Run the statements, after `require_own_transaction` or `has_joined`."""
        outbox = self._outbox
        try:
            for insert in inserts:
                if outbox.list_databases():
                    await self._location.insert(caller, insert)
                else:  # only its name is known, so there is nothing to compare
                    await caller.execute(insert)
        except Exception as error:
            # The ORMs wrap the driver's error, and SQLAlchemy's message quotes the row.
            place = (
                "the database that `connection=` uses, which must be the database of the "
                f"participant {outbox.database_name}"
            )
            if explained := outbox.explain_error(error.__cause__ or error, place):
                if get_sqlstate(error.__cause__ or error) == _UNDEFINED_TABLE:
                    explained.args = (f"{explained}. {_OTHER_DATABASE_FIX}",)
                raise explained from error
            raise


def name_class(value: object) -> str:
    """Return the package and the name of an object's class."""
    return f"{value.__class__.__module__.partition('.')[0]}.{value.__class__.__name__}"
