"""Send on the caller's connection: in its own transaction, or in the global one that it has joined.

Outside a global transaction this uses no coordinator, thread or connection of Syncpoint's own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.transaction import context

from ...local.connections import run_blocking
from ...orm.interface import run_coroutine
from ...postgres.sending.connections import CallerConnection
from ...postgres.sending.writer import ConnectionWriter, name_class
from .insert import build_insert, split_records
from .outbox import Outbox, OutboxSend, SendFuture, complete_future


class ConnectionSender:
    """Performs the calls of one participant that have the argument `connection`."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._writer = ConnectionWriter(outbox, outbox.location)

    def send(
        self, method: str, connection: object, validate: Callable[[], OutboxSend]
    ) -> Coroutine[Any, Any, SendFuture]:
        """Check the object now, since synchronous code would never await the result."""
        name = f"{self._outbox.name}.{method}"
        caller = self._writer.adapt(connection)
        if not caller.is_async:
            raise ConfigurationError(
                f"{name}() is asynchronous, but connection is a synchronous "
                f"{name_class(connection)}. Fix: call {self._outbox.name}.blocking.{method}(), "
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
        if await self._writer.has_joined(caller):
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
        caller = self._writer.adapt(connection)
        if caller.is_async:
            raise ConfigurationError(
                f"{verb} is synchronous, but connection is an asynchronous "
                f"{name_class(connection)}. Fix: write `await {self._outbox.name}.{method}(...)`"
            )
        if context.get_current() is None or not run_blocking(self._writer.has_joined(caller)):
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
        caller = self._writer.adapt(connection)
        if caller.is_async != is_async:
            kind = "an asynchronous" if caller.is_async else "a synchronous"
            call = "await sent_records" if caller.is_async else "sent_records_blocking"
            raise ConfigurationError(
                f"connection is {kind} {name_class(connection)}. Fix: write `{call}(...)`"
            )
        try:
            return await caller.fetch(query)
        except Exception as error:
            outbox = self._outbox
            if explained := outbox.explain_error(error.__cause__ or error, outbox.database_name):
                raise explained from error
            raise

    async def _insert(self, caller: CallerConnection, send: OutboxSend) -> None:
        outbox = self._outbox
        inserts = [
            build_insert(outbox.name, send.topic, send.partition, records, outbox.ordered)
            for records in split_records(send.records)
        ]
        await self._writer.require_own_transaction(caller)
        send.claim_batch()
        await self._writer.insert(caller, inserts)
        if outbox.signal.relays:
            caller.wake_reader(outbox.signal)
