"""Undo one session's uncommitted work, for `join_transaction_mode="create_savepoint"`.

All sessions of a branch share a connection, so a rollback to a savepoint could undo the work of
others. A branch therefore has at most one such savepoint, which is released before anyone but its
owner does more than read. Without a savepoint, a rollback aborts as it does without the setting.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from syncpoint.adapter import TransactionError
from syncpoint.coordinator.transaction.retries import is_retryable

from ...sql_scanner import Effect, Summary, scan
from .scope import Scope
from .shared_connection import (
    ConnectionHandle,
    SharedConnection,
    TransactionLock,
    find_volatile_calls,
)

if TYPE_CHECKING:
    from .enlisted_connection import ConnectionGuard

_SAVEPOINT_COMMANDS = frozenset(("savepoint", "release", "rollback"))
_SETUP_COMMANDS = frozenset(("set", "show", "lock"))
"""These change no rows, and must be able to precede the transaction's snapshot."""
_LOCKING_CLAUSE = re.compile(r"\b(for|lock)\b", re.IGNORECASE)


class SessionSavepoint:
    """The savepoint of one branch, which precedes the uncommitted work of the session owning it."""

    def __init__(self, scope: Scope, shared: SharedConnection) -> None:
        self._scope = scope
        self._shared = shared
        self._lock = TransactionLock(scope.transaction)
        self._owner: ConnectionGuard | None = None
        self._has_nested = False
        """True if the owner's latest statement concerned a savepoint of `begin_nested()`."""
        self._is_release_scheduled = False
        self._running = {each for each in scope.connections if each.shared is shared}
        """Those that may be executing. The scope's list grows with each of a session's commits."""

    def is_owned_by(self, handle: ConnectionHandle) -> bool:
        return self._owner is not None and self._owner.handle is handle

    def before_statement(self, guard: ConnectionGuard, statement: str, *, is_nested: bool) -> None:
        """Set or release the savepoint. `is_nested` marks the statements of `begin_nested()`."""
        summary = scan(statement, self._shared.dialect.name)
        needs_top_level = not is_nested and _needs_top_level(statement, summary)
        with self._locked():
            if needs_top_level or self._must_yield_to(guard, statement, summary):
                self._release()
            if self._owner is None and guard.handle.wants_savepoint:
                if _SETUP_COMMANDS.issuperset(summary.commands):
                    guard.handle.note_tracked_use()
                elif not needs_top_level and self._can_cover(guard):
                    self._set(guard)
            if self._owner is guard:
                self._has_nested = is_nested
            self._running = {guard, *(each for each in self._running if each.is_executing)}

    def release(self, handle: ConnectionHandle | None = None) -> None:
        """Keep the work since the savepoint. With `handle`, do so only if that owns it."""
        if handle is None or self._owner is not None:  # another task may be setting it
            with self._locked():
                if handle is None or self.is_owned_by(handle):
                    self._release()

    def roll_back(self, handle: ConnectionHandle) -> bool:
        """Undo a handle's uncommitted work. Return False if the transaction must abort instead."""
        shared = self._shared
        if not self.is_owned_by(handle):
            return False
        if shared.last_error is not None and is_retryable(shared.last_error):
            return False  # only a new transaction gets a new snapshot, and frees all locks
        if self._scope.has_work_besides(shared):
            return False
        if handle.has_uncommitted_writes and any(
            each.handle.has_failed for each in self._scope.connections if each.shared is not shared
        ):
            return False  # the failed one would abort if it came first, and the order is arbitrary
        with self._locked():
            if not self.is_owned_by(handle):
                return False
            self._owner = None
            if not (self._send("ROLLBACK TO SAVEPOINT") and self._send("RELEASE SAVEPOINT")):
                return False
            shared.last_error = None
        return True

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with self._shared.statement_lock, self._lock:
            yield

    def _must_yield_to(self, guard: ConnectionGuard, statement: str, summary: Summary) -> bool:
        """Return False if the savepoint may stay, since only its owner would notice a rollback."""
        owner = self._owner
        if owner is None or owner is guard:
            return False
        is_needed = owner.handle.has_work or owner.connection.in_nested_transaction()
        if not is_needed or summary.effect is not Effect.READS or _LOCKING_CLAUSE.search(statement):
            return True
        return bool(find_volatile_calls(self._shared, statement))

    def _can_cover(self, guard: ConnectionGuard) -> bool:
        """Return True if all of the session's work, and no other, would follow a new savepoint."""
        if guard.handle.has_earlier_work or guard.connection.in_nested_transaction():
            return False
        if self._shared.handovers:
            return False
        return not any(each.is_executing for each in self._running if each is not guard)

    def _set(self, guard: ConnectionGuard) -> None:
        if self._send("SAVEPOINT"):
            self._owner = guard
            if not self._is_release_scheduled:
                self._is_release_scheduled = True
                self._scope.transaction.before_commit(partial(self._scope.run, self._release_last))

    def _release_last(self) -> None:
        self._is_release_scheduled = False  # a later callback may still flush
        self.release()

    def _release(self) -> None:
        owner, self._owner = self._owner, None
        if owner is None:
            return
        # RELEASE would also destroy the savepoints of the owner's `begin_nested()`.
        is_nesting = self._has_nested and owner.is_executing
        if not (is_nesting or owner.connection.in_nested_transaction()):
            self._send("RELEASE SAVEPOINT")

    def _send(self, command: str) -> bool:
        """Run a command on the savepoint if that is safe, and return True if it has succeeded."""
        shared = self._shared
        # Statements that bypass SQLAlchemy may have written, or changed the stack of savepoints.
        if shared.has_raw_use or shared.database.has_lent_connection(shared.transaction):
            return False
        if shared.stream is not None and shared.stream[1].cursor is not None:
            return False
        statement = f"{command} syncpoint_session"
        try:
            branch = shared.require_branch()
            branch.before_statement(statement)
            with closing(shared.proxy.cursor()) as cursor:
                cursor.execute(statement)
        except TransactionError:  # the next statement, or the commit, reports it too
            return False
        except shared.dialect.loaded_dbapi.Error as error:
            branch.note_error(error)
            return False
        except BaseException as error:  # the connection may be in the middle of an exchange
            shared.abort("given up", error, lost=True)
            shared.proxy.invalidate(error)
            raise
        branch.after_statement(statement, 0)
        return True


def _needs_top_level(statement: str, summary: Summary) -> bool:
    """Return True for a statement that may fail in a savepoint, end with it, or destroy it."""
    return (
        ("set" in summary.commands and "transaction" in statement.lower())
        or "pg_export_snapshot" in summary.calls
        or not _SAVEPOINT_COMMANDS.isdisjoint(summary.commands)
    )
