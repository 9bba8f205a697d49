"""Send on the caller's connection: in its own transaction, or in the global one that it has joined.

Outside a global transaction this uses no coordinator, thread or connection of Syncpoint's own.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.runtime.frames import find_call_site
from syncpoint.coordinator.transaction import context
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...local.adapters import is_instance
from ...local.connections import run_blocking
from ...orm import is_from_package
from ...orm.interface import run_coroutine, unwrap_proxy
from ...orm.watched_databases import LIBRARY_PACKAGES
from ...postgres.sending.connections import (
    AsyncpgCaller,
    AsyncPsycopgCaller,
    CallerConnection,
    DjangoCaller,
    Psycopg2Caller,
    PsycopgCaller,
)
from .insert import build_insert, split_records
from .outbox import Outbox, OutboxSend, SendFuture, complete_future

_CLASSES: tuple[tuple[str, str, type[CallerConnection]], ...] = (
    ("django.db.backends.base.base", "BaseDatabaseWrapper", DjangoCaller),
    ("psycopg", "Connection", PsycopgCaller),
    ("psycopg", "AsyncConnection", AsyncPsycopgCaller),
    ("psycopg2.extensions", "connection", Psycopg2Caller),
    ("asyncpg", "Connection", AsyncpgCaller),
)
MAX_CACHED_CLASSES = 100
"""Each `sessionmaker` creates a class, and some applications create one for each request."""


class ConnectionSender:
    """Performs the calls of one participant that have the argument `connection`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._classes: dict[type, type[CallerConnection]] = {}

    def send(
        self, method: str, connection: object, validate: Callable[[], OutboxSend]
    ) -> Coroutine[Any, Any, SendFuture]:
        """Check the object now, since synchronous code would never await the result."""
        name = f"{self._outbox.name}.{method}"
        caller = self._adapt(connection)
        if not caller.is_async:
            raise ConfigurationError(
                f"{name}() is asynchronous, but connection is a synchronous "
                f"{_name_class(connection)}. Fix: call {self._outbox.name}.blocking.{method}(), "
                "without await"
            )
        coroutine = self._send(f"{name}()", caller, validate)
        # The warning about a missing await shows this name.
        coroutine.__qualname__ = name  # type: ignore[attr-defined]
        if (transaction := context.active_transaction()) is not None:
            return transaction.hooks.await_tracker.track(coroutine)
        return coroutine

    async def _send(
        self, verb: str, caller: CallerConnection, validate: Callable[[], OutboxSend]
    ) -> SendFuture:
        if await self._has_joined(caller):
            transaction = context.required_for_write(verb, blocking=False)
            await caller.before_joined_send()
            await self._outbox.send(transaction, validate)
            caller.after_joined_send()
        else:
            await self._insert(caller, validate())
        return complete_future(asyncio.get_running_loop().create_future())

    def send_blocking(
        self, method: str, connection: object, validate: Callable[[], OutboxSend]
    ) -> Future[Any]:
        """Like `send`, for a synchronous object."""
        verb = f"{self._outbox.name}.blocking.{method}()"
        caller = self._adapt(connection)
        if caller.is_async:
            raise ConfigurationError(
                f"{verb} is synchronous, but connection is an asynchronous "
                f"{_name_class(connection)}. Fix: write `await {self._outbox.name}.{method}(...)`"
            )
        if context.get_current() is None or not run_blocking(self._has_joined(caller)):
            run_blocking(self._insert(caller, validate()))
        else:
            transaction = context.required_for_write(verb, blocking=not caller.runs_in_greenlet)
            run_blocking(caller.before_joined_send())
            if caller.runs_in_greenlet:
                run_coroutine(transaction, self._outbox.send(transaction, validate))
            else:
                self._outbox.send_blocking(method, validate)
            caller.after_joined_send()
        return complete_future(Future())

    async def fetch(self, connection: object, query: str, *, is_async: bool) -> Any:
        """Run the query of `sent_records`, or of its blocking form, and return the rows."""
        caller = self._adapt(connection)
        if caller.is_async != is_async:
            kind = "an asynchronous" if caller.is_async else "a synchronous"
            call = "await sent_records" if caller.is_async else "sent_records_blocking"
            raise ConfigurationError(
                f"connection is {kind} {_name_class(connection)}. Fix: write `{call}(...)`"
            )
        try:
            return await caller.fetch(query)
        except Exception as error:
            outbox = self._outbox
            if explained := outbox.explain_error(error.__cause__ or error, outbox.database_name):
                raise explained from error
            raise

    def _adapt(self, connection: Any) -> CallerConnection:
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
            from ...postgres.sending.sessions import find_sqlalchemy_class

            if found := find_sqlalchemy_class(connection):
                return found
        raise ConfigurationError(
            f"{self._outbox.name}: connection has the type {_name_class(connection)}. Fix: pass "
            "the object whose transaction writes the rows: Django's connection or "
            "connections[alias], a session or connection of SQLAlchemy, or a connection of "
            "psycopg, psycopg2 or asyncpg"
        )

    async def _has_joined(self, caller: CallerConnection) -> bool:
        """Return True if the object's work is in the outbox's branch of the current transaction."""
        transaction = context.active_transaction()
        if not isinstance(transaction, RunningTransaction):
            return False
        context.check_remaining_work()
        participant = await caller.find_participant(transaction)
        if participant is not None and participant is not self._outbox.database:
            raise ConfigurationError(
                f"{self._outbox.name}: connection belongs to {participant.name}, but the outbox is "
                f"in {self._outbox.database_name}. Fix: omit connection in a global transaction"
            )
        return participant is not None

    async def _insert(self, caller: CallerConnection, send: OutboxSend) -> None:
        outbox = self._outbox
        inserts = [
            build_insert(outbox.name, send.topic, send.partition, records, outbox.ordered)
            for records in split_records(send.records)
        ]
        await caller.require_transaction()
        database = outbox.find_database()
        if database is not None and (bypassed := context.active_transaction_for(database)):
            call_site = find_call_site(LIBRARY_PACKAGES)
            context.refuse_unenlisted_write(bypassed, database, call_site)
        send.claim_batch()
        try:
            for insert in inserts:
                if database is None:  # only its name is known, so there is nothing to compare
                    await caller.execute(insert)
                else:
                    await outbox.location.insert(caller, insert)
        except Exception as error:
            # The ORMs wrap the driver's error, and SQLAlchemy's message quotes the record.
            place = (
                "the database that `connection=` uses, which must be the database of the "
                f"participant {outbox.database_name}"
            )
            if explained := outbox.explain_error(error.__cause__ or error, place):
                raise explained from error
            raise
        if outbox.signal.relays:
            caller.wake_relay()


def _name_class(value: object) -> str:
    return f"{value.__class__.__module__.partition('.')[0]}.{value.__class__.__name__}"
