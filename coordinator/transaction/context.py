"""The current transaction of the calling task or thread.

It is stored in a context variable, so `asyncio.gather`, `TaskGroup` and `asyncio.to_thread`
propagate it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, Token
from types import CodeType
from typing import Any, NoReturn
from weakref import WeakSet

from ..engine.engine import TransactionEngine
from ..errors import ConfigurationError, TransactionAborted, TransactionError
from ..runtime import asyncio_compat, frames
from . import unawaited
from .transaction import GlobalTransaction

_current: ContextVar[GlobalTransaction | None] = ContextVar("syncpoint_transaction", default=None)
_decorated: WeakSet[CodeType] = WeakSet()
_suspended: ContextVar[GlobalTransaction | None] = ContextVar("syncpoint_suspended", default=None)
begin_listeners: list[Callable[[GlobalTransaction], None]] = []
"""Called in the thread of each synchronous transaction, before its body. They must not raise."""


def current() -> GlobalTransaction | None:
    """Return the transaction that the calling task or thread runs in, or None."""
    return _current.get()


def active_transaction() -> GlobalTransaction | None:
    """Return the current transaction, or None in a task that has outlived it.

    A body that keeps running after its deadline, as a thread does, still counts as inside. The
    functions it calls must not start and commit transactions of their own.
    """
    transaction = _current.get()
    return None if transaction is None else _unless_ended(transaction)


def _mark_rollback_only(reason: str) -> None:
    transaction = active_transaction()
    if transaction is not None:
        transaction.doom(TransactionAborted(reason, transaction_id=transaction.id_in_logs))


unawaited.add_listener(_mark_rollback_only)


def suspended_transaction() -> GlobalTransaction | None:
    """Return the suspended transaction that waits for the calling code, if any."""
    suspended = _suspended.get()
    return None if suspended is None else _unless_ended(suspended)


def _unless_ended(transaction: GlobalTransaction) -> GlobalTransaction | None:
    """Return the transaction, or None if it has ended and its block has been left."""
    return None if transaction.has_ended and transaction.is_left else transaction


@contextmanager
def suspend_transaction() -> Iterator[None]:
    """Run the block without a transaction, suspending the current one until the block ends."""
    suspended = _suspended.set(active_transaction() or suspended_transaction())
    token = set_current(None)
    try:
        yield
    finally:
        reset_current(token)
        _suspended.reset(suspended)


set_current = _current.set
"""Set or clear the current transaction of the calling task or thread."""


def enter_blocking(transaction: GlobalTransaction) -> Token[GlobalTransaction | None]:
    """Make a new synchronous transaction the current one of the calling thread."""
    for listener in begin_listeners:
        listener(transaction)
    return set_current(transaction)


def reset_current(token: Token[GlobalTransaction | None]) -> None:
    """Restore the transaction that was current before `set_current`.

    A framework may exit a block in a different context than it entered it in, for example with a
    dependency that runs in threads. That context has nothing to restore, and the transaction must
    still finish, so the error is ignored.
    """
    try:
        _current.reset(token)
    except ValueError:
        return


def required(verb: str, *, blocking: bool) -> GlobalTransaction:
    """Return the current transaction, for a participant method that needs one.

    Args:
        verb: The name of the method, for error messages.
        blocking: True if the method belongs to the synchronous API.

    Raises:
        TransactionError: There is no transaction, it was started through the other API, or a
            synchronous method was called on a running event loop.
    """
    if blocking:
        ensure_no_running_loop(verb)
    transaction = _current.get()
    if transaction is None:
        ensure_not_in_saga_function(asyncio_compat.running_loop())
        within = "with coordinator.blocking" if blocking else "async with coordinator"
        if bypassed := _find_bypassed_decorator():
            raise TransactionError(
                f"{verb} was called outside a transaction: {bypassed}() was called without its "
                "@coordinator.transactional. A decorator below that one, such as @app.post, has "
                "registered the function as it was: write @coordinator.transactional last, "
                f"directly above `def {bypassed}`"
            )
        raise TransactionError(
            f"{verb} was called outside a transaction: call it in a function decorated with "
            f"@coordinator.transactional, or inside `{within}.transaction()`"
        )
    transaction.refuse_unless_of(verb, blocking=blocking)
    return transaction


def ensure_no_transaction_for_lock(engine: TransactionEngine) -> None:
    """Raise `TransactionError` if a transaction of `engine` is active, for a lock acquisition."""
    transaction = active_transaction()
    if transaction is not None and transaction.belongs_to(engine):
        raise TransactionError(
            "a lock was requested inside a transaction, and would be free before the commit: "
            "take it around the transaction, or write @coordinator.transactional(lock=...)"
        )


def register_decorated(function: Callable[..., Any]) -> None:
    """Register a transactional function, or those in a task object, to detect direct calls."""
    attributes = {} if inspect.isroutine(function) else getattr(function, "__dict__", {})
    functions: list[Callable[..., Any]] = [
        function,
        *filter(inspect.isfunction, attributes.values()),
    ]
    for target in functions:
        code = getattr(inspect.unwrap(target), "__code__", None)
        if code is not None:
            _decorated.add(code)


def _find_bypassed_decorator() -> str:
    """Return the name of a transactional function on the stack that bypassed its decorator."""
    for frame in frames.iter_frames():
        caller = frame.f_back
        if frame.f_code in _decorated and (caller is None or not frames.is_syncpoint_frame(caller)):
            return frame.f_code.co_name
    return ""


def wrong_context_manager(hint: str) -> Callable[..., NoReturn]:
    """Return a context manager method that raises `TransactionError` for the wrong `with`."""

    def reject(*_: object) -> NoReturn:
        raise TransactionError(f"this is the wrong kind of `with`: {hint}")

    return reject


def ensure_no_running_loop(operation: str, hint: str = "use the asynchronous method") -> None:
    """Raise `ConfigurationError` if a synchronous call would block this thread's event loop."""
    loop = asyncio_compat.running_loop()
    if loop is None:
        return
    ensure_not_in_saga_function(loop)
    raise ConfigurationError(
        f"{operation} is synchronous and would stop the event loop that runs in this thread: "
        f"{hint}, or call it in a thread of its own"
    )


def ensure_not_in_saga_function(loop: asyncio.AbstractEventLoop | None) -> None:
    """Raise `ConfigurationError` if `loop` runs a saga function, which must not do I/O."""
    function = getattr(loop, "saga_function", None)
    if function is not None:
        raise ConfigurationError(
            f"{function} uses a transaction outside of a step: a saga function runs again after a "
            "crash, and would do its work again. Call it in a step"
        )
