"""Apply the rules of `coordinator.transaction.tasks` to SQLAlchemy's work after a body has ended.

A session or connection that was passed to `enlist` returns to its owner, which may use it again.
The remaining tasks of an aborted transaction may not. Only they still have it in their context.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, wait
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import ORMExecuteState, Session

from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.transaction import tasks
from syncpoint.coordinator.transaction.context import check_remaining_work, get_current
from syncpoint.coordinator.transaction.transaction import GRACE_SECONDS, GlobalTransaction

from ...sql_scanner import may_write
from ..interface import load_await
from .scope import participants
from .sqlalchemy_compat import list_session_connections

_HAS_LISTENERS = "_syncpoint_checks_late_work"


def watch_if_aborted(
    transaction: GlobalTransaction, target: Session | Connection, _: object
) -> None:
    """Keep checking an enlisted object after an abort. Call this before its guard ends."""
    if not transaction._has_failed:
        return
    # Replaced, not changed, because other threads may be reading it.
    transaction._hooks.aborted_objects = WeakSet([*transaction._hooks.aborted_objects, target])
    if _HAS_LISTENERS in vars(target):
        return
    vars(target)[_HAS_LISTENERS] = True
    # These refuse before the object's state changes, and also while a retry has enlisted it.
    if isinstance(target, Session):
        event.listen(target, "before_attach", check_session)
        event.listen(target, "do_orm_execute", _check_execution)
    else:
        event.listen(target, "before_execute", _check_connection)


def check_session(session: Session, *_: object) -> None:
    """Raise `TransactionError` if the use of this session would continue aborted work."""
    transaction = get_current()
    if transaction is not None and transaction._has_failed:
        aborted = transaction._hooks.aborted_objects
        if session in aborted or session.bind in aborted:
            check_remaining_work()


def _check_execution(state: ORMExecuteState) -> None:
    check_session(state.session)


def _check_connection(connection: Connection, *_: object) -> None:
    transaction = get_current()
    if transaction is not None and connection in transaction._hooks.aborted_objects:
        check_remaining_work()


def check_statement(transaction: GlobalTransaction, connection: Connection, statement: str) -> None:
    """Refuse, delay or report a statement of a task or thread that has outlived the body."""
    if _was_enlisted(transaction, connection):
        check_remaining_work()
    elif connection.dialect not in participants:
        return
    if may_write(statement, connection.dialect.name):
        if tasks.needs_outcome(transaction):
            _wait_for_commit(transaction, is_async=connection.dialect.is_async)
        tasks.record_write(transaction)


def _was_enlisted(transaction: GlobalTransaction, connection: Connection) -> bool:
    for target in transaction._hooks.aborted_objects:
        if target is connection:
            return True
        if isinstance(target, Session) and (
            target.bind is connection or connection in list_session_connections(target)
        ):
            return True
    return False


def _wait_for_commit(transaction: GlobalTransaction, *, is_async: bool) -> None:
    """Wait for the outcome, and raise `TransactionError` unless it is a commit.

    Refusing immediately would store only the task's earlier writes whenever the commit succeeds.
    """
    seconds = transaction.deadline + GRACE_SECONDS - transaction.loop.time()
    if seconds <= 0:  # the caller has stopped waiting too
        tasks.require_commit(transaction)
        return
    ended: Future[object] = Future()
    transaction.after_end(ended.set_result, first=True)  # a later callback may await this task
    # Checked again, because another thread may have run the callbacks just before.
    if tasks.needs_outcome(transaction) and not transaction._has_ended:
        if is_async:
            load_await()(asyncio.wait({asyncio.wrap_future(ended)}, timeout=seconds))
        elif running_loop() is not transaction.loop:  # or the wait would block the commit
            wait([ended], seconds)
    tasks.require_commit(transaction)
