"""Group commit: transactions that queue during one request share the next one."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from ...errors import ConfigurationError, LogUnavailable
from ..operations import KVTransaction, KVTransactionResult, Put, PutIfAbsent
from ..snapshot import collect_access_set

MAX_BATCH_BYTES = 4 * 1024 * 1024
MAX_BATCH_TRANSACTIONS = 200


class TransactionBatcher:
    """Passes queued transactions to `perform` in batches. Each is evaluated separately."""

    def __init__(
        self, perform: Callable[[Sequence[KVTransaction]], Awaitable[Sequence[KVTransactionResult]]]
    ) -> None:
        self._perform = perform
        self._waiting: deque[tuple[KVTransaction, asyncio.Future[KVTransactionResult]]] = deque()
        self._batch: list[tuple[KVTransaction, asyncio.Future[KVTransactionResult]]] = []
        self._task: asyncio.Task[None] | None = None

    async def submit(self, txn: KVTransaction) -> KVTransactionResult:
        """Queue a transaction and return its result. Raises `LogUnavailable` and `perform`'s
        errors.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[KVTransactionResult] = loop.create_future()
        self._waiting.append((txn, future))
        if self._task is None:
            self._task = loop.create_task(self._run())
        return await future

    def close(self) -> list[asyncio.Task[None]]:
        """Fail all transactions, and return the task of the batch in progress, if there is one."""
        for _, future in (*self._batch, *self._waiting):
            if not future.done():
                future.set_exception(LogUnavailable("the log was closed"))
        self._waiting.clear()
        task, self._task = self._task, None
        return [] if task is None else [task]

    async def _run(self) -> None:
        try:
            while self._waiting:
                self._batch = batch = self._next_batch()
                if not batch:
                    continue
                try:
                    results = await self._perform([txn for txn, _ in batch])
                except (LogUnavailable, ConfigurationError) as error:
                    for _, future in batch:
                        if (
                            not future.done()
                        ):  # each caller needs its own exception for its traceback
                            copy = type(error)(str(error))
                            copy.__cause__ = error
                            future.set_exception(copy)
                    continue
                except Exception as error:
                    for _, future in batch:
                        if not future.done():
                            future.set_exception(error)
                    continue
                for (_, future), result in zip(batch, results, strict=True):
                    if not future.done():
                        future.set_result(result)
        finally:
            self._task, self._batch = None, []

    def _next_batch(self) -> list[tuple[KVTransaction, asyncio.Future[KVTransactionResult]]]:
        """Remove the next batch from the queue.

        A transaction that both writes and reads a range runs alone, because the range would not
        reflect the earlier transactions of its batch.
        """
        batch: list[tuple[KVTransaction, asyncio.Future[KVTransactionResult]]] = []
        size = 0
        while self._waiting and len(batch) < MAX_BATCH_TRANSACTIONS:
            txn, future = self._waiting[0]
            if future.done():
                self._waiting.popleft()
                continue
            access = collect_access_set(txn)
            is_exclusive = access.writes and bool(access.range_reads)
            size += _estimate_bytes(txn)
            if batch and (is_exclusive or size > MAX_BATCH_BYTES):
                break
            batch.append(self._waiting.popleft())
            if is_exclusive:
                break
        return batch


def _estimate_bytes(txn: KVTransaction) -> int:
    """Estimate the number of bytes that a transaction may write."""
    total = 0
    for operation in (*txn.then, *txn.otherwise):
        match operation:
            case KVTransaction():
                total += _estimate_bytes(operation)
            case Put():
                total += len(operation.value)
            case PutIfAbsent():
                total += len(operation.value) + len(operation.extra_value)
    return total
