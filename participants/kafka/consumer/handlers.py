"""Run an application's handlers in a transaction, on the event loop or in a thread.

A transaction's `Work` is a coroutine function in both cases. In a synchronous transaction it blocks
instead of suspending, so its thread runs it to the end without an event loop.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from functools import partial
from typing import Any

from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator import tracing
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator.model import Phase
from syncpoint.coordinator.transaction.deferred import DEFERRED_TYPES, is_harmless_expression
from syncpoint.coordinator.transaction.transaction import RunningTransaction, as_running

from ...orm.direct_writes import SQLALCHEMY_SCOPE
from ..declarations.options import async_deserializer_error
from .failures import is_undecodable, mark_as_from_handler
from .positions import TRANSACTION_NAME, ConsumerGroup
from .threads import HandlerThreads

YIELD_INTERVAL = 0.002
"""Seconds after which a batch lets other tasks run."""
SLOW_HANDLER_SECONDS = 0.02
PAUSE_SECONDS = 0.001
"""The pause after a slow handler in a batch."""

_CANCELLED = "the consumer was cancelled"

RecordHandler = Callable[[Any], object]
ErrorHandler = Callable[[ConsumerRecord, Exception], object]
Work = Callable[[RunningTransaction], Awaitable[None]]


class HandlerRunner:
    """Starts a consumer's transactions, and calls its deserializers and handlers in them."""

    def __init__(
        self,
        group: ConsumerGroup,
        deserializers: Mapping[str, Callable[[Any], object]],
        on_deserialization_error: ErrorHandler | None,
        *,
        blocking: bool,
    ) -> None:
        self.blocking = blocking
        self.transaction_name = TRANSACTION_NAME
        self._coordinator = group.coordinator
        self._group = group.name
        self._timeout = group.timeout
        self._deserializers = deserializers
        self._on_deserialization_error = on_deserialization_error
        self._threads = HandlerThreads()

    async def transact(self, work: Work) -> RunningTransaction:
        """Run `work` in a transaction, and return that after its commit.

        Call `release_threads` after the last one.
        """
        try:
            if self.blocking:
                return await self._transact_in_thread(work)
            block = self._coordinator.transaction(timeout=self._timeout, name=self.transaction_name)
            async with block as transaction:
                await work(as_running(transaction))
        except TransactionError as error:
            mark_as_from_handler(error)
            raise
        return as_running(transaction)

    async def _transact_in_thread(self, work: Work) -> RunningTransaction:
        """A thread cannot be cancelled, so a cancellation rolls back while the handler runs."""
        self._coordinator._require_engine()  # the thread must not open a closed coordinator
        cancelled = threading.Event()
        begun: RunningTransaction | None = None

        async def work_unless_cancelled(transaction: RunningTransaction) -> None:
            nonlocal begun
            begun = transaction
            if cancelled.is_set():
                raise TransactionAborted(_CANCELLED)
            await work(transaction)

        try:
            return await self._threads.run(partial(self.transact_blocking, work_unless_cancelled))
        except asyncio.CancelledError:
            cancelled.set()
            if begun is not None and begun.driver.core.phase is Phase.ACTIVE:
                begun.doom(TransactionAborted(_CANCELLED))
                begun.request_abort(logging.DEBUG, _CANCELLED)
            raise

    def release_threads(self) -> None:
        """End the idle threads of a synchronous handler, which closes their Django connections."""
        self._threads.release_idle()

    def transact_blocking(self, work: Work) -> RunningTransaction:
        """Like `transact`, in a synchronous transaction of the calling thread."""
        blocking = self._coordinator.blocking
        with blocking.transaction(timeout=self._timeout, name=self.transaction_name) as transaction:
            for _ in work(as_running(transaction)).__await__():
                raise AssertionError("the work of a synchronous transaction must not suspend")
        return as_running(transaction)

    async def dispatch_batch(
        self,
        handle: RecordHandler,
        records: Sequence[ConsumerRecord],
        revoked: asyncio.Event,
        transaction: RunningTransaction,
    ) -> None:
        """Dispatch the records in order, unless the transaction is certain or likely to abort."""
        clock = transaction.loop.time
        seconds = 0.0
        yield_at = 0.0
        for record in records:
            if not self.blocking and clock() >= yield_at:
                # A handler need not yield, and a heartbeat takes several iterations of the loop.
                await asyncio.sleep(PAUSE_SECONDS if seconds > SLOW_HANDLER_SECONDS else 0)
                yield_at = clock() + YIELD_INTERVAL
            if transaction.abort_cause is not None:
                raise transaction.abort_cause
            if revoked.is_set():  # the next owner may be waiting for this batch's locks
                raise TransactionAborted("the partition was revoked", retryable=True)
            started = clock()
            with tracing.trace_batched_record(self._group, record, transaction.driver):
                await self.dispatch(handle, record)
                scope = transaction.adapter_state.get(SQLALCHEMY_SCOPE)
                if scope and record is not records[-1] and not transaction.is_doomed:
                    flushing = scope.run(scope.flush_sessions)
                    if not self.blocking:
                        await flushing
            seconds = clock() - started

    async def dispatch(self, handle: RecordHandler, record: ConsumerRecord) -> None:
        """Deserialize a record and run its handler, or the handler for deserialization errors."""
        fields = {}
        for field, deserialize in self._deserializers.items():
            try:
                value = deserialize(getattr(record, field))
                if not self.blocking and inspect.iscoroutine(value):
                    value = await value
            except Exception as error:
                if not is_undecodable(error):
                    raise  # the record may be fine, so it must not be skipped
                error.add_note(
                    f"Group {self._group} cannot deserialize the {field} at offset {record.offset} "
                    f"of topic {record.topic}, partition {record.partition}. To skip or forward "
                    "such records, use Consumer(on_deserialization_error=...)"
                )
                if self._on_deserialization_error is None:
                    raise
                await self.call(self._on_deserialization_error, record, error)
                return
            if self.blocking and inspect.iscoroutine(value):
                value.close()
                raise async_deserializer_error(f"{field}_deserializer")
            fields[field] = value
        await self.call(handle, dataclasses.replace(record, **fields) if fields else record)

    async def call(self, handler: Callable[..., object], *arguments: object) -> None:
        """Run one of the application's functions. Raises if it is of the wrong kind."""
        result = handler(*arguments)
        if self.blocking:
            if isinstance(result, Awaitable | Generator | AsyncIterator):
                if inspect.iscoroutine(result):
                    result.close()
                raise ConfigurationError(  # or every record would be skipped
                    f"the synchronous handler {handler!r} returned work that has not run: if it is "
                    "asynchronous, pass blocking=False"
                )
        elif inspect.isawaitable(result):
            result = await result
        else:
            raise ConfigurationError(
                f"the record handler {handler!r} is not a coroutine function: write `async def`, "
                "or pass blocking=True"
            )
        if type(result) in DEFERRED_TYPES and not is_harmless_expression(result, blocking=False):
            if inspect.iscoroutine(result):
                result.close()
            raise ConfigurationError(
                f"the record handler {handler!r} returned {type(result).__name__}, whose work has "
                "not run: consume or await it in the handler"
            )
