"""Store a saga's start or an event on the application's connection: the saga outbox's calling side.

Nothing here needs an open coordinator. A synchronous connection is used in the caller's thread.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from syncpoint.coordinator import tracing
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.saga_outbox import SagaOutboxRow, SagaOutboxSender
from syncpoint.coordinator.transaction.context import (
    active_transaction,
    ensure_no_snapshot,
    note_write,
)

from ..definition.saga import SagaDefinition
from ..handles import AwaitableBlockingHandle, BlockingHandleAdapter, Handle
from ..journal import codec, outbox_rows, store
from .handle import OutboxHandle
from .outbox_mover import list_outboxes
from .runtime import SagaRuntime
from .steps.step_context import check_can_send, reject_unnamed_saga_in_step


class OutboxCalls:
    """Performs one service's calls that have a connection.

    Each returns a coroutine for an asynchronous connection, and otherwise its result.

    Args:
        wait: Runs the methods of a blocking handle.
    """

    def __init__(
        self, runtime: SagaRuntime, wait: Callable[[Coroutine[Any, Any, Any]], Any]
    ) -> None:
        self._runtime = runtime
        self._coordinator = runtime.coordinator
        self._services = runtime.registry.services
        self._payloads = runtime.payloads
        self._wait = wait

    @cached_property
    def _sender(self) -> SagaOutboxSender:
        participants = self._coordinator.participants
        if outboxes := list_outboxes(self._coordinator):
            return outboxes[0].create_sender(participants)
        names = ", ".join(each.name for each in participants) or "none"
        raise ConfigurationError(
            "the saga outbox needs a PostgreSQL participant, whose database workers read, but the "
            f"coordinator's participants are: {names}. Fix: add the connection's database to "
            "Coordinator(participants=[...]). For another kind of database, such as MySQL, omit "
            "the connection and make the call in a global transaction"
        )

    def adapt(self, connection: object, method: str, *, blocking: bool) -> Any:
        """Wrap the connection of a method of `Sagas`, or raise if it belongs to the other API."""
        caller = self._sender.adapt(connection)
        if blocking and caller.is_async:
            raise ConfigurationError(
                f"sagas.blocking.{method}() is synchronous, but connection is an asynchronous "
                f"{type(connection).__name__}. Fix: write `await sagas.{method}(...)`"
            )
        if not (blocking or caller.is_async):
            raise ConfigurationError(
                f"sagas.{method}() is asynchronous, but connection is a synchronous "
                f"{type(connection).__name__}. Fix: call sagas.blocking.{method}(), without await"
            )
        return caller

    def adapt_either(self, connection: object, saga: str) -> Any:
        """Wrap the argument of `using`, which decides whether the call is asynchronous."""
        caller = self._sender.adapt(connection)
        if caller.is_async and running_loop() is None:
            raise ConfigurationError(
                f"saga {saga} was enqueued on an asynchronous {type(connection).__name__} in "
                f"synchronous code. Fix: write `await {saga}.using(...).enqueue(...)` in an "
                "`async def` function, or pass a synchronous connection"
            )
        return caller

    def enqueue(
        self,
        caller: Any,
        name: str,
        saga: SagaDefinition | None,
        saga_id: str | None,
        body: codec.SagaStartRecord,
    ) -> Any:
        """Store a start, and return its handle. `saga` decodes the result."""
        ensure_no_snapshot(f"saga {name} was started")
        storing = self._store_start(caller, name, saga, saga_id, body)
        if caller.is_async:
            return _track(f"{name}.enqueue", storing)
        adapter = BlockingHandleAdapter if running_loop() is None else AwaitableBlockingHandle
        return adapter(self._sender.run_blocking(storing), self._wait)

    async def _store_start(
        self,
        caller: Any,
        name: str,
        saga: SagaDefinition | None,
        saga_id: str | None,
        body: codec.SagaStartRecord,
    ) -> Handle[Any]:
        note_write()
        transaction = await self._sender.check(caller)
        if saga_id is None and transaction is None:
            reject_unnamed_saga_in_step(name)
        body = replace(body, trace=tracing.get_saga_headers(name), after=transaction)
        row = outbox_rows.encode_start(
            self._payloads, self._coordinator.cluster, self._services.name, name, saga_id, body
        )
        await self._store(caller, row)
        return OutboxHandle(self._runtime, saga, name, row.saga, body)

    async def _store(self, caller: Any, row: SagaOutboxRow) -> None:
        self._runtime.stored_rows += 1
        await self._sender.store(caller, row)

    def send(self, caller: Any, saga_id: str, event: str, value: object, key: str | None) -> Any:
        """Store an event."""
        check_can_send(event, key)
        ensure_no_snapshot(f"event {event} was sent")
        service = self._services.name
        sent = store.create_event(event, value, key, service)

        async def store_event() -> None:
            note_write()
            transaction = await self._sender.check(caller)
            row = outbox_rows.encode_event(
                self._payloads, self._coordinator.cluster, service, saga_id, sent, transaction
            )
            await self._store(caller, row)

        storing = store_event()
        if caller.is_async:
            return _track("sagas.send", storing)
        return self._sender.run_blocking(storing)


def _track(name: str, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
    """Name a coroutine for the warning about a missing await, which aborts a global transaction."""
    coroutine.__qualname__ = name  # type: ignore[attr-defined]
    transaction = active_transaction()
    return coroutine if transaction is None else transaction.hooks.await_tracker.track(coroutine)
