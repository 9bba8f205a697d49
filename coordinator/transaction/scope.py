"""The context managers that start and finish a transaction, on an event loop or in a thread.

Leaving the block normally commits. An exception aborts, and propagates unchanged. A nested block
joins the outer transaction, which becomes rollback-only if the nested block raises.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from contextvars import Token
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import msgspec

from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.errors import OutcomeUnknown, TransactionAborted, TransactionError
from syncpoint.coordinator.locks.lock import held_here
from syncpoint.coordinator.model import Claim, Phase, TransactionId
from syncpoint.coordinator.runtime.alarm import alarm_of
from syncpoint.coordinator.runtime.logs import log_transaction
from syncpoint.coordinator.runtime.threads import STILL_SECONDS, LoopStandsStill
from syncpoint.coordinator.transaction import keys
from syncpoint.coordinator.transaction.asked import Asked, behind
from syncpoint.coordinator.transaction.context import (
    enter,
    leave,
    refuse_block,
    refuse_on_a_running_loop,
    running,
    waiting,
)
from syncpoint.coordinator.transaction.propagation import Place, Propagation, joined, place_of
from syncpoint.coordinator.transaction.transaction import GRACE_SECONDS, GlobalTransaction

_T = TypeVar("_T")

logger = logging.getLogger("syncpoint.transactional")


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options for one transaction.

    Attributes:
        timeout: In seconds.
        key: An idempotency key, if any.
        fingerprint: The call made under `key`, for a decorated function.
        claims: Claims to acquire with the commit.
        transaction: An id that was already generated and registered, if any.
    """

    timeout: float
    propagation: Propagation = Propagation.REQUIRED
    key: str | None = None
    asked: Asked | None = None
    claims: tuple[Claim, ...] = ()
    transaction: TransactionId | None = None
    what: str = "the block"
    """The name of the block or function in messages."""


class Scope:
    """The context manager of `coordinator.transaction()`: starts a transaction or joins one."""

    def __init__(self, engine: Callable[[], Engine], options: Options) -> None:
        self._engine = engine
        self._options = options
        self._transaction: GlobalTransaction | None = None
        self._token: Token[GlobalTransaction | None] | None = None
        self._timer: asyncio.Timeout | None = None

    async def __aenter__(self) -> GlobalTransaction:
        _refuse_a_second(self._transaction)
        options = self._options
        action = place_of(options.propagation, options.what)
        outer = running()
        if outer is not None:
            outer.refuse_unless_of(options.what, blocking=False)
        engine = self._engine()
        if action is Place.JOINS:
            keys.refuse_to_join(options.key)
            self._transaction = joined(engine)
            return self._transaction
        transaction = await begin(engine, options, outer=waiting(), blocking=False)
        self._transaction = transaction
        self._token = enter(transaction)
        self._timer = timer = asyncio.Timeout(None)
        await timer.__aenter__()
        timers = alarm_of(transaction.loop)
        timers.set(timer, transaction.deadline, partial(self._look_then_cut, transaction))
        return transaction

    def _look_then_cut(self, transaction: GlobalTransaction) -> None:
        """Handle the deadline: record what the body is waiting for, then cancel it."""

        def cancel(_: object) -> None:
            if self._timer is not None:  # otherwise the body has just finished
                self._timer.reschedule(transaction.deadline)

        transaction.look_for_waits().add_done_callback(cancel)

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        transaction, self._transaction = _entered(self._transaction), None
        token, self._token = self._token, None
        if token is None or self._timer is None:
            _leave_joined(transaction, error)
            return
        hook_error: BaseException | None = None
        if transaction.hooks.before_commit and error is None and not transaction.is_doomed:
            try:
                await transaction.hooks.run_before_commit()
            except BaseException as raised:
                error = hook_error = raised
        leave(token)
        _say_if_closed(transaction, error)
        timer, self._timer = self._timer, None
        alarm_of(transaction.loop).clear(timer)
        try:
            await timer.__aexit__(type(error) if error else None, error, None)
        except TimeoutError:
            transaction.expired = True
        try:
            await _conclude(transaction, error)
        finally:
            if transaction.hooks.after_end:
                await transaction.hooks.run_after_end(transaction.outcome)
        if hook_error is not None:
            raise hook_error

    if not TYPE_CHECKING:
        __enter__ = __exit__ = refuse_block(
            "write `async with coordinator.transaction():`, or `with "
            "coordinator.blocking.transaction():` in a synchronous function"
        )


class LoopHost(Protocol):
    """A synchronous scope's access to the coordinator's event loop and engine."""

    def run(self, coroutine: Coroutine[Any, Any, _T], seconds: float = STILL_SECONDS) -> _T:
        """Run a coroutine on the coordinator's loop and wait, opening the coordinator if needed.

        Raises `TransactionError` if that loop is unresponsive for `seconds`.
        """

    def engine(self) -> Engine:
        """Return the engine. Called on the coordinator's loop."""


class BlockingScope:
    """The context manager of `coordinator.blocking.transaction()`, for threads without a loop."""

    def __init__(self, host: LoopHost, options: Options) -> None:
        self._home = host
        self._options = options
        self._transaction: GlobalTransaction | None = None
        self._token: Token[GlobalTransaction | None] | None = None

    def __enter__(self) -> GlobalTransaction:
        _refuse_a_second(self._transaction)
        options = self._options
        refuse_on_a_running_loop(options.what)
        action = place_of(options.propagation, options.what)
        outer = running()
        if outer is not None:
            outer.refuse_unless_of(options.what, blocking=True)
        if action is Place.JOINS:
            keys.refuse_to_join(options.key)
            self._transaction = joined(self._home.engine())
            return self._transaction
        stall_timeout = options.timeout + GRACE_SECONDS
        transaction = self._transaction = self._home.run(self._begin(waiting()), stall_timeout)
        transaction._thread = threading.get_ident()
        self._token = enter(transaction)
        return transaction

    async def _begin(self, outer: GlobalTransaction | None) -> GlobalTransaction:
        engine = self._home.engine()
        transaction = await begin(engine, self._options, outer=outer, blocking=True)
        transaction.expire_at_the_deadline()
        return transaction

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        transaction, self._transaction = _entered(self._transaction), None
        token, self._token = self._token, None
        if token is None:
            _leave_joined(transaction, error)
            return
        hook_error: BaseException | None = None
        if error is None and not transaction.is_doomed:
            try:
                transaction.hooks.run_before_commit_blocking()
            except BaseException as raised:
                error = hook_error = raised
        leave(token)
        _say_if_closed(transaction, error)
        try:
            transaction.run(_conclude(transaction, error))
        except LoopStandsStill as stalled:
            if error is None:  # otherwise no commit was proposed
                raise _out_of_sight(transaction, stalled) from None
        except KeyboardInterrupt as interrupted:
            transaction.loop.call_soon_threadsafe(transaction.let_id_out)
            transaction.note_outcome(interrupted)
            raise
        finally:
            transaction.hooks.run_after_end_blocking(transaction.outcome)
        if hook_error is not None:
            raise hook_error

    if not TYPE_CHECKING:
        __aenter__ = __aexit__ = refuse_block(
            "write `with coordinator.blocking.transaction():`, or `async with coordinator."
            "transaction():` on an event loop"
        )


def _out_of_sight(transaction: GlobalTransaction, stalled: LoopStandsStill) -> OutcomeUnknown:
    """Publish the id, and return the error for a thread that can no longer await the outcome."""
    transaction.loop.call_soon_threadsafe(transaction.let_id_out)
    core = transaction._driver.core
    recorded = core.phase is not Phase.ONE_PHASE
    return OutcomeUnknown(str(stalled), transaction_id=core.id, recorded=recorded)


async def begin(
    engine: Engine, options: Options, *, outer: GlobalTransaction | None, blocking: bool
) -> GlobalTransaction:
    """Start a transaction on the engine's loop, first waiting for its idempotency key, if any.

    Raises:
        TransactionAborted: The process is drained, and this is not part of earlier work. Retryable.
        LockLost: A lock held around the transaction is known to be lost.
    """
    if outer is None:
        engine.duty.refuse_new_work(options.what)
    locks = [lock for lock in held_here() if lock.is_for(engine) and lock.held]
    if options.key is None:
        driver = engine.begin(options.timeout, options.claims, options.transaction)
    else:
        driver = await keys.begin_under(engine, options.key, options.timeout)
    transaction = GlobalTransaction(engine, driver, options.timeout, blocking=blocking, outer=outer)
    if options.asked is not None:
        transaction.asked = behind(options.asked)
    for lock in locks:
        transaction.name_lock(lock)
    return transaction


async def _conclude(transaction: GlobalTransaction, error: BaseException | None) -> None:
    """Finish the transaction. Possible work outside it takes precedence over other errors."""
    hooks = transaction.hooks
    is_reportable = isinstance(error, Exception | None) or transaction.expired
    if not (is_reportable and (hooks.doubts or hooks.unknown)):
        await transaction.conclude(error)
        return
    unknown = await hooks.outside()
    try:
        await transaction.conclude(error)
    except TransactionAborted:
        if unknown is not None:
            raise unknown from None
        raise
    if unknown is not None and unknown is not error:
        # The body's own exception may wrongly suggest that a retry is safe.
        is_chained = error is not None and unknown in (error.__cause__, error.__context__)
        raise unknown from (None if is_chained else error)


def _entered(transaction: GlobalTransaction | None) -> GlobalTransaction:
    if transaction is None:
        raise TransactionError("the transaction was never entered")
    return transaction


def _refuse_a_second(transaction: GlobalTransaction | None) -> None:
    if transaction is not None:
        raise TransactionError(
            f"{transaction!r} runs in this block already: call transaction() for each block"
        )


def _leave_joined(transaction: GlobalTransaction, error: BaseException | None) -> None:
    """Finish a block that joined a transaction. The outer scope commits or aborts it."""
    if error is None:
        transaction.was_joined = True
    else:
        transaction.doom(_doomed_by(error, transaction))


def _say_if_closed(transaction: GlobalTransaction, error: BaseException | None) -> None:
    """Log an error if closing a generator rolls back work that its consumer did in the transaction.

    Yielding inside a transaction cannot be rejected outright, because the generator may be a
    context manager.
    """
    if isinstance(error, GeneratorExit) and transaction.was_joined:
        message = (
            "a generator was closed inside its block, so functions that had joined and returned "
            "are rolled back: do not yield values inside a transaction"
        )
        log_transaction(logger, logging.ERROR, transaction.id_in_logs, "generator-closed", message)


def _doomed_by(error: BaseException, transaction: GlobalTransaction) -> TransactionAborted:
    """Return the abort cause for a transaction in which a joined block raised `error`."""
    if isinstance(error, TransactionAborted):
        return error
    cause = TransactionAborted(
        f"a function that had joined raised {type(error).__name__}: {error}",
        transaction_id=transaction.id_in_logs,
    )
    cause.__cause__ = error
    return cause
