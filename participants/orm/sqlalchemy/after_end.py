"""Follow a session or connection after it has left a transaction that aborted or only voted.

A session or connection that was passed to `enlist` returns to its owner, which may use it again.
The remaining tasks of an aborted transaction may not. Only they still have it in their context.
`coordinator.transaction.tasks` has the rules for work that outlives a transaction's body.

After a yes vote, a session's listeners still hold the data that they collected in the call, such as
the files to delete after a rollback. A later `commit()` or `rollback()` with no work of its own
must not make them use it.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction

from syncpoint.coordinator.transaction.context import check_remaining_work, get_current
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...sql_scanner import may_write
from ..late_writes import check_late_write
from .sqlalchemy_compat import call_muted, list_connections, list_session_connections
from .state import EngineState, ORMConnectionState, SessionState, get_state

_ABORTED = "aborted sqlalchemy objects"


def watch_if_aborted(
    transaction: RunningTransaction, target: Session | Connection, _: object
) -> None:
    """Keep checking an enlisted object after an abort. Call this before its guard ends."""
    if not transaction.tasks.has_failed:
        return
    # Replaced, not changed, because other threads may be reading it.
    transaction.adapter_state[_ABORTED] = WeakSet([*_get_aborted(transaction), target])
    if get_state(target).checks_late_work:
        return
    get_state(target).checks_late_work = True
    # These refuse before the object's state changes, and also while a retry has enlisted it.
    if isinstance(target, Session):
        event.listen(target, "before_attach", check_session)
        event.listen(target, "do_orm_execute", _check_execution)
    else:
        event.listen(target, "before_execute", _check_connection)


def _get_aborted(transaction: RunningTransaction) -> Collection[object]:
    """Return the objects that were passed to `enlist`, once the transaction has aborted."""
    aborted: Collection[object] = transaction.adapter_state.get(_ABORTED, ())
    return aborted


def check_session(session: Session, *_: object) -> None:
    """Raise `TransactionError` if the use of this session would continue aborted work."""
    transaction = get_current()
    if transaction is not None and transaction.tasks.has_failed:
        aborted = _get_aborted(transaction)
        if session in aborted or session.bind in aborted:
            check_remaining_work()


def _check_execution(state: ORMExecuteState) -> None:
    check_session(state.session)


def _check_connection(connection: Connection, *_: object) -> None:
    transaction = get_current()
    if transaction is not None and connection in _get_aborted(transaction):
        check_remaining_work()


def check_statement(
    transaction: RunningTransaction, connection: Connection, statement: str
) -> None:
    """Refuse, delay or report a statement of a task or thread that has outlived the body."""
    if _was_enlisted(transaction, connection):
        check_remaining_work()
    elif not EngineState.of(connection.dialect).participants:
        return
    if may_write(statement, connection.dialect.name):
        check_late_write(transaction, is_async=connection.dialect.is_async)


def _was_enlisted(transaction: RunningTransaction, connection: Connection) -> bool:
    for target in _get_aborted(transaction):
        if target is connection:
            return True
        if isinstance(target, Session) and (
            target.bind is connection or connection in list_session_connections(target)
        ):
            return True
    return False


# After a yes vote.


def watch_after_vote(session: Session) -> None:
    """Mute the outcomes of the session's transactions until one of them has work."""
    dispatch = session.dispatch
    if not (dispatch.after_commit or dispatch.after_rollback or dispatch.after_soft_rollback):
        return
    SessionState.of(session).has_voted = True
    event.listen(session, "after_transaction_create", _watch_root)
    event.listen(session, "after_begin", _watch_connection)
    event.listen(session, "after_commit", forget_vote)
    event.listen(session, "after_rollback", forget_vote)
    if (root := session.get_transaction()) is not None:
        _watch_root(session, root)


def forget_vote(session: Session) -> None:
    """Report all further outcomes of the session."""
    SessionState.of(session).has_voted = False


def _watch_root(session: Session, root: SessionTransaction) -> None:
    if SessionState.of(session).has_voted and root.parent is None:
        vars(root).setdefault("commit", partial(_commit, root))
        vars(root).setdefault("rollback", partial(_roll_back, root))


def _watch_connection(session: Session, root: SessionTransaction, connection: Connection) -> None:
    if SessionState.of(session).has_voted and root.parent is None:
        ORMConnectionState.of(connection).has_written_since_vote = False
        event.listen(connection, "before_cursor_execute", _note_write)


def _note_write(connection: Connection, _: object, statement: str, *__: object) -> None:
    if may_write(statement, connection.dialect.name):
        ORMConnectionState.of(connection).has_written_since_vote = True


def _is_unchanged_since_vote(session: Session) -> bool:
    return SessionState.of(session).has_voted and not (
        session.new or session.dirty or session.deleted
    )


def _commit(root: SessionTransaction, **options: Any) -> None:
    commit = partial(SessionTransaction.commit, root, **options)
    # Any statement counts, because a SELECT may have called a function that writes.
    if _is_unchanged_since_vote(root.session) and not list_connections(root):
        call_muted(root.session, "after_commit", commit)
    else:
        commit()


def _roll_back(root: SessionTransaction, **options: Any) -> None:
    session = root.session
    roll_back = partial(SessionTransaction.rollback, root, **options)
    writes = (ORMConnectionState.of(each).has_written_since_vote for each in list_connections(root))
    if _is_unchanged_since_vote(session) and not any(writes):
        muted = partial(call_muted, session, "after_rollback", roll_back)
        call_muted(session, "after_soft_rollback", muted)
    else:
        roll_back()
