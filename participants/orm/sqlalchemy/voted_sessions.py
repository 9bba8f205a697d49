"""Keep a session from reporting an outcome for the work of a call that has voted yes.

Its listeners still hold the data that they collected in the call, such as the files to delete after
a rollback. A later `commit()` or `rollback()` with no work of its own must not make them use it.
"""

from __future__ import annotations

from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from ...sql_scanner import may_write
from .sqlalchemy_compat import call_muted, list_connections

_voted: WeakSet[Session] = WeakSet()
"""The sessions whose listeners have received no outcome since a yes vote."""
_written: WeakSet[Connection] = WeakSet()


def watch_after_vote(session: Session) -> None:
    """Mute the outcomes of the session's transactions until one of them has work."""
    dispatch = session.dispatch
    if not (dispatch.after_commit or dispatch.after_rollback or dispatch.after_soft_rollback):
        return
    _voted.add(session)
    event.listen(session, "after_transaction_create", _watch_root)
    event.listen(session, "after_begin", _watch_connection)
    event.listen(session, "after_commit", forget_vote)
    event.listen(session, "after_rollback", forget_vote)
    if (root := session.get_transaction()) is not None:
        _watch_root(session, root)


def forget_vote(session: Session) -> None:
    """Report all further outcomes of the session."""
    _voted.discard(session)


def _watch_root(session: Session, root: SessionTransaction) -> None:
    if session in _voted and root.parent is None:
        vars(root).setdefault("commit", partial(_commit, root))
        vars(root).setdefault("rollback", partial(_roll_back, root))


def _watch_connection(session: Session, root: SessionTransaction, connection: Connection) -> None:
    if session in _voted and root.parent is None:
        _written.discard(connection)
        event.listen(connection, "before_cursor_execute", _note_write)


def _note_write(connection: Connection, _: object, statement: str, *__: object) -> None:
    if may_write(statement, connection.dialect.name):
        _written.add(connection)


def _is_unchanged_since_vote(session: Session) -> bool:
    return session in _voted and not (session.new or session.dirty or session.deleted)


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
    if _is_unchanged_since_vote(session) and _written.isdisjoint(list_connections(root)):
        muted = partial(call_muted, session, "after_rollback", roll_back)
        call_muted(session, "after_soft_rollback", muted)
    else:
        roll_back()
