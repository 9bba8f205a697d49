"""Keep a saga or an event from outliving the rollback of a plain Django `atomic()` block.

Without a global transaction, the call is rejected. In one, the call waits for the commit, so a
plain block is treated like a savepoint. Django is never imported here.

Django's connections belong to a thread. Code under `async_to_sync` therefore also asks the thread
that waits for it, as a query of the async ORM would.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted
from syncpoint.coordinator.runtime import asyncio_compat, frames
from syncpoint.coordinator.runtime.django_connections import callback_depths, list_connections
from syncpoint.coordinator.runtime.import_hook import get_imported
from syncpoint.coordinator.transaction.context import active_transaction, current_snapshot
from syncpoint.coordinator.transaction.transaction import RunningTransaction

BUSY_THREAD_TIMEOUT = 30.0
"""Seconds to wait for the thread of `async_to_sync`, which may itself wait for the call."""

_is_checked: ContextVar[bool] = ContextVar("syncpoint_atomic_is_checked", default=False)


@contextmanager
def outside_atomic(subject: str) -> Iterator[None]:
    """Check the caller's thread, around a blocking call that continues on the coordinator's loop.

    Raises:
        ConfigurationError: `subject`, such as "saga pay", would outlive a block's rollback.
        TransactionError: A block around the caller's transactional function has written.
    """
    if _check_own_thread(subject) and (answer := _ask_waiting_thread()):
        try:
            _reject(subject, answer.result(BUSY_THREAD_TIMEOUT))
        except TimeoutError:
            answer.cancel()
            raise _busy_thread_error(subject) from None
    _reject_surrounding_writes()
    token = _is_checked.set(True)
    try:
        yield
    finally:
        _is_checked.reset(token)


async def ensure_outside_atomic(subject: str) -> None:
    """Check an asynchronous caller; see `outside_atomic`."""
    if _is_checked.get() or "django.db" not in sys.modules:
        return
    # While a loop runs, as under `asyncio.run()`, Django hides the connections of its thread.
    loop = asyncio_compat.running_loop()
    asyncio_compat.set_running_loop(None)
    try:
        is_plain = _check_own_thread(subject)
    finally:
        asyncio_compat.set_running_loop(loop)
    if is_plain and (answer := _ask_waiting_thread()):
        try:
            async with asyncio.timeout(BUSY_THREAD_TIMEOUT):
                _reject(subject, await asyncio.wrap_future(answer))
        except TimeoutError:
            raise _busy_thread_error(subject) from None


def _check_own_thread(subject: str) -> bool:
    """Check this thread's blocks, and return True if the call would take effect immediately."""
    if "django.db" not in sys.modules:
        return False
    if (snapshot := current_snapshot()) and snapshot.is_open:  # it has entered blocks of its own
        return False
    if (transaction := active_transaction()) is None:
        _reject(subject, _find_open_alias())
        return True
    for connection in _list_in_plain_block():
        _abort_on_rollback(transaction, connection, subject)
    return False


def _reject_surrounding_writes() -> None:
    """Keep a transactional function that only starts sagas from committing before a block's writes.

    Joining rejects the writes of a surrounding block, as the function's first query would.
    """
    if "django.db" not in sys.modules or (transaction := active_transaction()) is None:
        return
    blocks = [
        block
        for connection in filter(_is_enlisted, list_connections())
        # Under `requires_new`, the connection belongs to the first block's suspended transaction.
        for block in connection.syncpoint_hooks.blocks[:1]
        if block.transaction is transaction
    ]
    if not any(block.has_joined for block in blocks):
        for block in blocks:
            if _has_plain_block(block.surrounding_blocks):
                block.join()


def _has_plain_block(atomic_blocks: list[Any]) -> bool:
    return not all(block._from_testcase for block in atomic_blocks)


def _list_in_plain_block() -> list[Any]:
    """Return this thread's connections that are in a block other than that of a `TestCase`."""
    return [
        connection
        for connection in list_connections()
        if _has_plain_block(connection.atomic_blocks) and not _is_enlisted(connection)
    ]


def _is_enlisted(connection: Any) -> bool:
    """Return True if the connection belongs to a global transaction, which follows its blocks."""
    hooks = getattr(connection, "syncpoint_hooks", None)
    return hooks is not None and bool(hooks.blocks)


def _find_open_alias() -> str | None:
    """Return the alias of a plain block that rules out a call from this thread.

    An `on_commit` callback follows its own commit, even if other blocks are open, as they are with
    `ATOMIC_REQUESTS` on two aliases. Only a block that the callback has entered counts there.
    """
    depths = callback_depths.get() or {}
    connections = [
        each
        for each in _list_in_plain_block()
        if len(each.atomic_blocks) > depths.get(each.alias, 0)
    ]
    for frame in frames.iter_frames() if connections else ():
        if frame.f_code.co_name == "run_and_clear_commit_hooks":
            connections = [each for each in connections if each is frame.f_locals["self"]]
            break
    return connections[0].alias if connections else None


def _ask_waiting_thread() -> Future[str | None] | None:
    """Run `_find_open_alias` in another thread that waits for the caller in `async_to_sync`."""
    asgiref = get_imported("asgiref.sync")
    executor = asgiref and getattr(asgiref.AsyncToSync.executors, "current", None)
    if executor is not None and sys.modules["django.conf"].settings.configured:
        with suppress(RuntimeError):  # it is this thread, or it no longer waits
            return executor.submit(_find_open_alias)  # type: ignore[no-any-return]
    return None


def _reject(subject: str, alias: str | None) -> None:
    if alias is not None:
        connection = "connection" if alias == "default" else f"connections[{alias!r}]"
        kind, _, name = subject.partition(" ")
        call = (
            f"{name}.using({connection}).enqueue(...)"
            if kind == "saga"
            else f"sagas.blocking.send(..., connection={connection})"
        )
        raise ConfigurationError(
            f"{subject} was rejected in Django's atomic() block or ATOMIC_REQUESTS on {alias!r}, "
            f"whose rollback would not undo it: write {call}, which commits with the block. Or do "
            "the block's work in a transactional function, replace ATOMIC_REQUESTS with "
            "syncpoint.django.atomic_requests(), or make the call after the block"
        )


def _busy_thread_error(subject: str) -> ConfigurationError:
    return ConfigurationError(
        f"{subject} was rejected because it may be in Django's atomic() block: the thread that "
        f"called async_to_sync has been busy for {BUSY_THREAD_TIMEOUT:g} s. Run long calls with "
        "sync_to_async(..., thread_sensitive=False)"
    )


def _abort_on_rollback(transaction: RunningTransaction, connection: Any, subject: str) -> None:
    """Abort the transaction if the connection's current block is rolled back before the commit."""
    committed = threading.Event()
    connection.on_commit(committed.set)  # a rollback discards it
    entry = connection.run_on_commit[-1]

    def check() -> None:
        if entry in connection.run_on_commit:  # the block surrounds the transaction
            connection.run_on_commit.remove(entry)
        elif not (committed.is_set() or _is_enlisted(connection)):
            raise TransactionAborted(
                f"Django's atomic() block on {connection.alias!r} was rolled back, but cannot undo "
                f"{subject}: make that call after the block has succeeded, or let the exception "
                "abort the transaction",
                transaction_id=transaction.id_in_logs,
            )

    transaction.before_commit(check)
