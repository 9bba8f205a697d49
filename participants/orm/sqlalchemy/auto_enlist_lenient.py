"""The session behaviour of `auto_enlist=True`, as a layer over that of `"strict"`.

Released programs rely on it, so it is frozen: new behaviour belongs in `auto_enlist_strict`.

For an application, this mode differs from `"strict"` as follows:

- Returning commits uncommitted changes, flushed or not. Rolling back or closing with unflushed
  changes aborts the transaction.
- An object has its values after `commit()` and `close()`, as does a `lazy="raise"` relationship
  after `commit()`.
- Another session's `add()` expires the columns of such a detached object. With an `AsyncSession`,
  SQLModel or a version counter, it keeps its earlier values until a query returns it. `merge()`
  writes its earlier values.
- Objects of an `AsyncSession` or of SQLModel stay loaded after `commit()`. Their columns are
  reloaded if the session wrote in SQL, and they expire if another session of the transaction wrote.
  `get()` or a query that is not streamed refreshes them.
- Calling `begin()` twice, omitting it with `autobegin=False`, and continuing a block after
  `commit()` all work.
- The result of `session.connection()` and its options last until the function ends.

Rolling back a session or connection that has joined aborts the global transaction if that has any
work. So does an exception that leaves a `begin()` block, even if you catch it. Work is:

- a write to a table in any participant, through any driver or ORM, or a session's unflushed change
- a Kafka record or offset, or a record in the outbox
- a saga or an event that the commit would start or send
- a call to another service, so in a called service every such rollback aborts
- any use of a third party's participant

After only reads, including `SELECT FOR UPDATE`, the transaction continues. To end a reading session
later, call `close()` or `commit()`. To undo a part of the work, use `begin_nested()`.

The rollback sends up to one query to each of the transaction's databases. If it gets no answer, or
cannot ask because a MySQL result is still streaming, the transaction aborts. On PostgreSQL, a plain
`LOCK TABLE` counts as a write. On MySQL, so does a write that was rolled back to a savepoint. DDL
that keeps no table lock, such as `CREATE SCHEMA` or `GRANT`, counts only if SQLAlchemy ran it under
`auto_enlist`. There, any `CALL` or `DO` counts too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from . import sqlalchemy_compat
from .auto_enlist_strict import AutoSessionGuard
from .enlisted_connection import ConnectionGuard
from .expiry import (
    expire_unmodified,
    has_pydantic_objects,
    kept,
    load_columns,
    restore_values,
    suspend_expiry,
)
from .handover import SessionCheckpoint, get_options, reuse_options
from .scope import EnlistMode, Scope, guards
from .state import ConnectionOptions


class LenientSessionGuard(AutoSessionGuard):
    """A session under `auto_enlist=True`, which tolerates code that treats `commit()` as a flush.

    Objects stay readable, a `begin()` block and the connection's options continue, `rollback()`
    covers all earlier work, and the function's return commits.
    """

    mode = EnlistMode.LENIENT

    def __init__(
        self,
        scope: Scope,
        session: Session,
        checkpoint: SessionCheckpoint,
        join: Callable[[Connection], object],
    ) -> None:
        self._current: WeakSet[InstanceState[Any]] = WeakSet()
        """Those of the `_saved` objects that no other session's write may have outdated."""
        self._options: ConnectionOptions = {}
        self._has_committed_work = False
        self._has_own_sql_write = False
        self._has_other_write = False
        super().__init__(scope, session, checkpoint, join)
        self.override(session, begin=self._begin, rollback=self._roll_back, autobegin=True)

    def watch(self, root: SessionTransaction) -> None:
        super().watch(root)
        reuse_options(root, self._options)
        if self.session.expire_on_commit:
            self._scope.expiring[self.session] = self._note_write

    def _begin(self, nested: bool = False) -> Any:
        if self.session.in_transaction():
            return super()._begin(nested)
        return Session.begin(self.session, nested)

    def _commit(self, root: SessionTransaction, **options: Any) -> None:
        super()._commit(root)
        for connection in sqlalchemy_compat.list_connections(root):
            if isinstance(guard := guards.get(connection), ConnectionGuard):
                self._has_committed_work |= guard.handle.has_committed_work
                self._has_committed_work |= guard.handle.has_uncommitted_writes
        self._options = get_options(root) or self._options
        if options and sqlalchemy_compat.is_in_block(self.session):  # the block's exit passes none
            self.override(root, commit=self.commit, rollback=self.abort)
            self.override(root, **sqlalchemy_compat.OPEN_BLOCK)

    def _commit_root(self, root: SessionTransaction) -> None:
        self._has_own_sql_write = False
        self._has_other_write = False
        super()._commit_root(root)

    def _commit_objects(self, root: SessionTransaction) -> None:
        session = self.session
        stays_loaded = self._keep_readable()
        states = session.identity_map.all_states() if session.expire_on_commit else []
        unloadable = {state: self._save(state) for state in states if not stays_loaded}
        with suspend_expiry(session, stays_loaded):
            super()._commit_root(root)
        kept.update(states if stays_loaded else ())
        for state, values in unloadable.items():
            kept.discard(state)
            restore_values(state, values)
            state.expired = True  # so that `get` notices a deleted row
        self._watch_kept(states)

    def _save(self, state: InstanceState[Any]) -> dict[str, Any]:
        if not state.expired:
            self._current.add(state)
        return super()._save(state)

    def on_detach(self, state: InstanceState[Any]) -> None:
        """Keep an object readable that leaves the session."""
        if state in self._current:
            self._current.remove(state)
            restore_values(state, self._scope.saved_values.pop(state, {}))

    def _keep_readable(self) -> bool:
        """Prepare the objects for a commit. Return True if they could not reload after expiry."""
        session = self.session
        has_own_write, self._has_own_sql_write = self._has_own_sql_write, False
        has_other_write, self._has_other_write = self._has_other_write, False
        load_columns(session, self._find_connection, is_stale=has_own_write or has_other_write)
        if has_other_write:
            return False
        return not self.transaction.blocking or has_pydantic_objects(session)

    def _note_write(self, connection: Connection) -> None:
        """Record a write that may have outdated the objects that `_keep_readable` preserves."""
        if connection in sqlalchemy_compat.list_connections(self._root):
            self._has_own_sql_write |= not sqlalchemy_compat.is_flushing(self.session)
            return
        self._current.clear()
        if self.session.in_transaction():
            self._has_other_write = True
        else:
            expire_unmodified(self.session)
            self._scope.expiring.pop(self.session, None)

    def _roll_back(self) -> None:
        if self._has_committed_work or self.is_explicit:
            self.abort()
        elif not (self.session.in_transaction() or self._uses_savepoints):  # or `_undo` checks
            self._scope.abort_if_work(self.abort)
        type(self.session).rollback(self.session)

    def _check_rollback(self) -> None:
        if self.is_explicit or self._has_committed_work:
            self.abort()
        elif self.has_unflushed_changes or not self._uses_savepoints:
            self._scope.abort_if_work(self.abort)

    @property
    def _uses_savepoints(self) -> bool:
        """True if the session's transactions are savepoints in that of its connection."""
        session = self.session
        bind = session.bind
        if not isinstance(bind, Connection) or session.join_transaction_mode != "create_savepoint":
            return False
        return bind.in_nested_transaction() if session.in_transaction() else bind.in_transaction()

    @property
    def _is_unfinished(self) -> bool:
        return self._has_writes or self.has_unflushed_changes

    def _close(self, close: Callable[[], None]) -> None:
        try:
            super()._close(close)
        finally:
            self._scope.expiring.pop(self.session, None)
