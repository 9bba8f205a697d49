"""Make `Session.begin_nested()` cover the writes of an outbox and of `connection()`.

SQLAlchemy delays SAVEPOINT until the session's next statement, and those writes bypass the session.
So it is sent before a record or a call of `connection()` in the block. Otherwise it stays delayed,
even if the application already has that connection, because an earlier savepoint would also cover
more work of the other sessions and tasks that share the connection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction

from syncpoint.adapter import TransactionAborted

from ..direct_writes import get_runner
from ..interface import SQLDatabase
from . import sqlalchemy_compat
from .shared_connection import SharedConnection, TransactionLock

if TYPE_CHECKING:
    from .scope import Scope

_surrounding: ContextVar[tuple[object, ...]] = ContextVar("syncpoint.nested_blocks", default=())
"""The keys of the blocks that this task has entered or was started in, outermost first."""


class NestedBlock:
    """An open `begin_nested()` of a session whose work is in a global transaction.

    Tasks in the block may send records while another uses the session. A lock lets only one of them
    send the savepoint, and makes the others wait for it.
    """

    def __init__(self, scope: Scope, nested: SessionTransaction) -> None:
        self._scope = scope
        self._nested = nested
        self._key = object()  # a context may outlive the transaction, and must not keep its objects
        self._lock = TransactionLock(scope.transaction)
        self._lock_holder: object = None
        self._earlier_savepoints = set(scope.savepoints)
        self._has_uncovered_record = False
        self._overrides = {
            name: partial(wrapper, getattr(nested, name))
            for name, wrapper in (
                (sqlalchemy_compat.ACQUIRE_CONNECTION, self._call_locked),
                ("commit", self._call_after_lock),
                ("rollback", self._call_after_lock),
                ("close", self._close),
            )
        }
        vars(nested).update(self._overrides)
        scope.nested_blocks[self._key] = self
        _surrounding.set((*_surrounding.get(), self._key))

    @property
    def is_sending_here(self) -> bool:
        """True in a listener that runs while the savepoint is sent."""
        return self._lock_holder is get_runner()

    def send_savepoint(
        self, shared: SharedConnection, outer: list[NestedBlock], *, for_record: bool
    ) -> None:
        """Send the savepoint to a branch, if the session works there and has not sent it."""
        with self._locked():
            if not self._nested.is_active:  # a failed flush has rolled it back
                return
            connections = sqlalchemy_compat.list_connections(self._nested)
            if any(each.dialect is shared.dialect for each in connections):
                return
            binds = _list_binds(self._nested.session)
            bind = next((each for each in binds if each.dialect is shared.dialect), None)
            if bind is None:
                return
            if self._has_inner_savepoint(shared, outer):
                self._has_uncovered_record |= for_record
            else:
                sqlalchemy_compat.send_savepoint(self._nested, bind)

    def _has_inner_savepoint(self, shared: SharedConnection, outer: list[NestedBlock]) -> bool:
        """Return True if a later savepoint is open, whose release would destroy this one."""
        later = set(self._scope.savepoints) - self._earlier_savepoints
        innermost = {
            guard.connection.get_nested_transaction()
            for guard, _ in later
            if guard.shared is shared
        }
        for block in outer:
            innermost -= sqlalchemy_compat.get_savepoints(block._nested)
        return any(innermost)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        if self.is_sending_here:
            yield
            return
        with self._lock:
            self._lock_holder = get_runner()
            try:
                yield
            finally:
                self._lock_holder = None

    def _call_locked(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with self._locked():
            return method(*args, **options)

    def _call_after_lock(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with self._locked():  # not held longer, since a flush listener may wait for other tasks
            pass
        return method(*args, **options)

    def _close(self, close: Callable[..., None], *args: Any, **options: Any) -> None:
        self._scope.nested_blocks.pop(self._key, None)
        _surrounding.set(tuple(key for key in _surrounding.get() if key is not self._key))
        while self._overrides:
            del vars(self._nested)[self._overrides.popitem()[0]]
        transaction = self._scope.transaction
        is_undone = not (transaction.is_over or sqlalchemy_compat.is_committed(self._nested))
        if self._has_uncovered_record and is_undone:
            reason = (
                "a begin_nested() block was rolled back, but cannot discard a record that was sent "
                "in a later savepoint of another session or connection: call session.connection() "
                "at the start of the block"
            )
            transaction.doom(TransactionAborted(reason))
        close(*args, **options)


def watch_open_blocks(scope: Scope, session: Session) -> None:
    """Follow the blocks that a session had entered before it joined."""
    blocks = []
    transaction = session.get_nested_transaction()
    while transaction is not None:
        if transaction.nested and "close" not in vars(transaction):
            blocks.append(transaction)
        transaction = transaction.parent
    for nested in reversed(blocks):
        NestedBlock(scope, nested)


def send_surrounding(scope: Scope, database: SQLDatabase, for_record: bool) -> None:
    """Send the savepoints of the blocks that surround the caller to a database's open branch."""
    shared = scope.shared.get(database)
    blocks = list(filter(None, map(scope.nested_blocks.get, _surrounding.get())))
    if shared is None or any(block.is_sending_here for block in blocks):
        return
    for depth, block in enumerate(blocks):
        block.send_savepoint(shared, blocks[:depth], for_record=for_record)


def _list_binds(session: Session) -> Iterator[Engine | Connection]:
    """Yield the connections and engines that a session is known to use, the likeliest first."""
    yield from sqlalchemy_compat.list_session_connections(session)
    for mapper in (sqlalchemy_compat.find_last_added_mapper(session), None):
        with suppress(Exception):  # a session with several engines may need more to choose one
            yield session.get_bind(mapper)
    yield from sqlalchemy_compat.list_model_binds(session)
    yield from sqlalchemy_compat.list_shards(session)
