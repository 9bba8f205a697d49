"""The tasks and threads that are still running when their transaction's body ends.

They keep the transaction in their context, as do unrelated tasks, such as a worker that was started
in it. After an abort, further work must fail if it would complete the aborted work:

- by default, inside a function that has joined, and in a task or thread that has written;
- with the setting `own_tasks`, in every task or thread that the transaction has started.

Any other work commits on its own, with a warning. Adapters reach this module through `context`.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import weakref
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from ..errors import TransactionAborted, TransactionError
from ..runtime import frames
from ..runtime.asyncio_compat import get_task_context, running_loop
from ..runtime.log_setup import log_transaction

if TYPE_CHECKING:
    from .transaction import GlobalTransaction

logger = logging.getLogger("syncpoint.transactional")

MAX_WARNINGS = 1000
REMEDIES = (
    "Run tasks in an asyncio.TaskGroup, or await them before the function ends. Give independent "
    "work propagation='requires_new' or 'not_supported'"
)
_LIBRARIES = frozenset(("sqlalchemy", "django", "psycopg", "httpx", "contextlib"))

_joined: ContextVar[tuple[JoinedBlock, ...]] = ContextVar("syncpoint_joined", default=())
_writer: ContextVar[tuple[GlobalTransaction, weakref.ref[Any]] | None]
_writer = ContextVar("syncpoint_writer", default=None)
"""A transaction, and the task or thread that has written in it. Its subtasks inherit the value."""
_owner: ContextVar[GlobalTransaction | None] = ContextVar("syncpoint_owner", default=None)
"""The aborted transaction that owns this task; see `claim_tasks`."""
_released: ContextVar[GlobalTransaction | None] = ContextVar("syncpoint_released", default=None)
"""The transaction whose body ran in this context, if that cannot be reset."""

_unclaimed: dict[asyncio.AbstractEventLoop, set[GlobalTransaction]] = {}
_warned: set[tuple[str, str]] = set()


class JoinedBlock:
    """A call or block that has joined a transaction. The tasks that it starts are inside it too."""

    def __init__(self, transaction: GlobalTransaction, name: str, *, is_function: bool) -> None:
        self.name = name
        self.is_function = is_function
        self._open_blocks = transaction._hooks.joined_blocks
        self._open_blocks.add(self)
        self._token = _joined.set((*_joined.get(), self))

    def leave(self) -> None:
        self._open_blocks.remove(self)
        with suppress(ValueError):  # see `context.reset_current`
            _joined.reset(self._token)


def check_running_functions(transaction: GlobalTransaction) -> None:
    """Warn, or with `own_tasks` abort, if the body ends while a function that has joined runs."""
    blocks = transaction._hooks.joined_blocks.difference(_joined.get())
    # A framework may send the response inside a dependency's block, from another task.
    names = [block.name for block in blocks if block.is_function or not transaction._is_callee]
    if not names or transaction._is_doomed:
        return
    if transaction._engine.settings.own_tasks:
        reason = (
            f"{_describe(transaction)} returned while {min(names)}, which had joined its "
            f"transaction, was still running. {REMEDIES}"
        )
        transaction.doom(TransactionAborted(reason, transaction_id=transaction.id_in_logs))
        return
    if _is_first_warning("running", _get_name(transaction) or min(names)):
        log_transaction(
            logger,
            logging.WARNING,
            transaction.id_in_logs,
            "task-still-running",
            "{function} returned while {joined}, which had joined its transaction, was still "
            f"running, so only a part of that work is in the commit. {REMEDIES}",
            function=_describe(transaction),
            joined=min(names),
        )


def record_write(transaction: GlobalTransaction) -> None:
    """Remember that the calling task or thread writes, or warn if that follows an abort."""
    aborted = transaction if transaction._has_failed else transaction._aborted_predecessor
    if aborted is not None and not _is_released(aborted):
        place = _find_place()
        if _is_first_warning("outlived", _get_name(aborted) or place):
            log_transaction(
                logger,
                logging.WARNING,
                aborted.id_in_logs,
                "task-outlived-abort",
                "{function} has aborted, but a task that it started writes at {place}, and that "
                f"work commits on its own. {REMEDIES}. The setting own_tasks refuses such work",
                function=_describe(aborted),
                place=place,
            )
    if not transaction.is_left:
        _writer.set((transaction, weakref.ref(_get_runner())))


def reject_remaining_work(transaction: GlobalTransaction) -> None:
    """Raise `TransactionError` if the caller's work belongs to this aborted transaction."""
    if not transaction._hooks.joined_blocks.isdisjoint(_joined.get()):
        reason = "is in a function that had joined it"
    elif _has_written(transaction):
        reason = "had written in it"
    elif transaction._engine.settings.own_tasks and _is_owned(transaction):
        reason = "was started in it"
    else:
        return
    if not _is_released(transaction):
        raise TransactionError(
            f"the transaction of {_describe(transaction)} has aborted, and this task or thread "
            f"{reason}, so its further work is refused. {REMEDIES}"
        )


def claim_tasks(
    transaction: GlobalTransaction, current: ContextVar[GlobalTransaction | None]
) -> None:
    """Mark the tasks in which an aborted transaction is `current`, if it owns its tasks.

    A context can also reach unrelated tasks through an I/O callback, as it reaches the next request
    on a connection of uvicorn. Those tasks start later, and so lack the mark. Call this on the
    loop, before the transaction's caller resumes.
    """
    if transaction.blocking or not transaction._engine.settings.own_tasks:
        return
    loop = transaction.loop

    def mark_tasks() -> None:
        aborted = _unclaimed.pop(loop)
        for context in map(get_task_context, asyncio.all_tasks(loop)):
            if (owner := context.get(current)) in aborted:
                context.run(_owner.set, owner)
        for each in aborted:
            each._has_claimed_tasks = True

    if loop not in _unclaimed:  # simultaneous aborts share one pass over the tasks
        _unclaimed[loop] = set()
        loop.call_soon(mark_tasks)
    _unclaimed[loop].add(transaction)


def release_context(transaction: GlobalTransaction) -> None:
    """Make the caller's further work, and the tasks that it starts, independent of an abort."""
    _released.set(transaction)


def _is_released(transaction: GlobalTransaction) -> bool:
    if _released.get() is transaction:
        return True
    # Behind Starlette's BaseHTTPMiddleware, background tasks do not run in the request's own task.
    modules = (frame.f_globals.get("__name__") for frame in frames.iter_frames())
    return transaction._is_callee and "starlette.background" in modules


def _is_owned(transaction: GlobalTransaction) -> bool:
    return not transaction._has_claimed_tasks or _owner.get() is transaction


def _has_written(transaction: GlobalTransaction) -> bool:
    writer = _writer.get()
    if writer is None or writer[0] is not transaction:
        return False
    # A thread's call continues on the coordinator's loop, in a copy of its context.
    is_forwarded = transaction.blocking and running_loop() is transaction.loop
    return is_forwarded or writer[1]() is _get_runner()


def _get_runner() -> object:
    task = asyncio.current_task() if running_loop() else None
    return task or threading.current_thread()


def _find_place() -> str:
    """Return the application's innermost frame in this task. A library's own task has none."""
    for frame in frames.iter_frames():
        package = frames.get_package(frame)
        if package == "asyncio":
            break
        if package not in _LIBRARIES and not frames.is_syncpoint_frame(frame):
            return frames.format_frame(frame)
    return "an unknown location"


def _get_name(transaction: GlobalTransaction) -> str:
    return "" if transaction._is_callee else transaction._driver.description.name


def _describe(transaction: GlobalTransaction) -> str:
    return _get_name(transaction) or ("a called endpoint" if transaction._is_callee else "a block")


def _is_first_warning(kind: str, function: str) -> bool:
    if (kind, function) in _warned or len(_warned) >= MAX_WARNINGS:
        return False
    _warned.add((kind, function))
    return True
