"""The current transaction as an adapter sees it. `syncpoint.adapter` exports these names."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol, cast

from ..errors import TransactionAborted
from ..model import Outcome, Xid
from ..participant import Participant
from .context import require_running, required_for_write
from .transaction import RunningTransaction
from .unawaited import EnlistmentHandle

_READ_ONLY_HINT = (
    ". If it only reads, its adapter must pass read_only=True to require_transaction()"
)


class Transaction(Protocol):
    """The part of a running transaction that adapters use.

    It is the same object throughout the transaction, and can be the key of a `dict` or a
    `WeakKeyDictionary`. Its coroutines, like all methods of `Participant`, run on `loop`.
    """

    has_external_connection: bool
    """Set it before `admit` if the transaction holds a connection of the application's own pool,
    for which admitted transactions may be waiting.
    """

    @property
    def blocking(self) -> bool:
        """True if the transaction's body is synchronous, and runs in a thread without a loop."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The coordinator's event loop."""

    @property
    def deadline(self) -> float:
        """The time, by `loop.time()`, at which an unfinished body is aborted.

        `Participant.rollback` may then be called while a statement is still running.
        """

    @property
    def waits_end(self) -> float:
        """The deadline for an adapter's own waits: slightly earlier, so they can name the cause."""

    @property
    def is_over(self) -> bool:
        """True after the commit or the rollback has started. New work must then be rejected."""

    @property
    def is_left(self) -> bool:
        """True after the body has returned. A thread may still run it after the deadline."""

    async def admit(self) -> None:
        """Wait for the coordinator's concurrency limit. Call it before taking a connection.

        Raises:
            TransactionAborted: No slot became free before the deadline. Retryable.
        """

    async def enlist(
        self, participant: Participant, *, one_phase: bool = False, last_resource: bool = False
    ) -> Xid:
        """Add a branch, which the coordinator will commit or roll back. Each call adds another.

        Args:
            participant: The participant.
            one_phase: True if the participant implements `OnePhase`.
            last_resource: True if it implements `LastResource` and cannot prepare this branch.

        Returns:
            The identifier of the new branch.

        Raises:
            TransactionError: The commit or the rollback has already started.
            TransactionAborted: The transaction is rollback-only, or the participant's server was
                down when the coordinator opened and it has not rejoined yet.
            ConfigurationError: The participant does not belong to the transaction's coordinator.
        """

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on `loop` and wait for it, from the thread of a synchronous body.

        Args:
            coroutine: The coroutine to run.

        Returns:
            The coroutine's result.
        """

    def before_commit(self, call: Callable[[], Awaitable[None] | None]) -> None:
        """Register a callback that sends pending work, such as the flush of a session.

        Args:
            call: Runs in the body's task or thread after the body has returned. It must be a plain
                function if the transaction is `blocking`. An exception aborts the transaction.
        """

    def after_end(
        self, call: Callable[[Outcome], Awaitable[None] | None], *, first: bool = False
    ) -> None:
        """Register a callback to run when the transaction ends, before its caller resumes.

        Args:
            call: Receives the outcome, in the body's task or thread. It must be a plain function
                if the transaction is `blocking`. An exception is only logged.
            first: Run it before the callbacks that are already registered.
        """

    def doom(self, cause: TransactionAborted) -> None:
        """Mark the transaction rollback-only. The body continues, and aborts at its end.

        Args:
            cause: The error that the caller receives. The first cause wins.
        """


def require_transaction(
    method: str, *, blocking: bool = False, read_only: bool = False
) -> Transaction:
    """Return the transaction that the calling task or thread runs in.

    By default the call counts as a write, so after an abort that task cannot commit other work on
    its own, and the transaction aborts if a savepoint around the call is rolled back.

    Args:
        method: The method that the application called, such as `stock.put()`, for error messages.
        blocking: True if that method is synchronous.
        read_only: True if that method changes nothing.

    Returns:
        The current transaction. It may already be over.

    Raises:
        TransactionError: There is no transaction, it was started through the other API, or a
            synchronous method was called on a running event loop.
    """
    if read_only:
        return require_running(method, blocking=blocking)
    transaction = required_for_write(method, blocking=blocking)
    transaction.savepoints.note_work(method, hint=_READ_ONLY_HINT)
    return transaction


def require_await[T](
    transaction: Transaction, method: str, coroutine: Coroutine[Any, Any, T]
) -> Coroutine[Any, Any, T]:
    """Make the transaction abort if the application has not awaited a coroutine by the commit.

    Args:
        transaction: The current transaction.
        method: The method that returns the coroutine, such as `stock.put()`.
        coroutine: A coroutine that has not started.

    Returns:
        The same coroutine.
    """
    tracker = cast(RunningTransaction, transaction).hooks.await_tracker
    return tracker.track_as(method.removesuffix("()"), coroutine)


def create_handle[T](
    transaction: Transaction, method: str, acquire: Callable[[], Coroutine[Any, Any, T]]
) -> EnlistmentHandle[T]:
    """Create the result of a method like `connection()`, for both `await` and `async with`.

    Args:
        transaction: The current transaction. It aborts if the result is not awaited.
        method: The method that the application called, such as `stock.connection()`.
        acquire: Returns the connection or session; the same one on every call.

    Returns:
        The handle. Leaving its `async with` block has no effect.
    """
    tracker = cast(RunningTransaction, transaction).hooks.await_tracker
    return EnlistmentHandle(method, acquire, tracker)


def lend_slot(transaction: Transaction) -> AbstractContextManager[None]:
    """Lend the transaction's concurrency slot while it waits for the application's own pool.

    That pool's connections may all be held by transactions that wait for a slot.

    Args:
        transaction: The current transaction.

    Returns:
        A context manager to put around the wait, in any thread.
    """
    if not isinstance(transaction, RunningTransaction):  # a trial of the conformance suite
        return nullcontext()
    slot = transaction.admission.get_lendable_slot()
    return nullcontext() if slot is None else slot.lend()
