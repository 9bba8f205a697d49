"""Carry the state of a SQLAlchemy session or connection into a branch, and back on abort.

An application may load objects or run SET LOCAL before it enlists a session in a global
transaction. That state must be available in the first attempt and in every retry.

The code that prepared the session, such as a framework's dependency, does not run again for a
retry. A rollback would leave the retry without its local settings, and with expired objects, which
an asynchronous session cannot load on access.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn
from weakref import ref

from sqlalchemy import Connection, Dialect, Engine, inspect
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction
from sqlalchemy.orm.attributes import set_committed_value

from syncpoint.adapter import ConfigurationError, Outcome, Transaction, TransactionAborted
from syncpoint.coordinator.transaction.context import (
    active_transaction,
    suspend_transaction,
    suspended_transaction,
)

from ...sql_scanner import Effect, scan
from ..interface import SQLDatabase, open_transaction_error
from . import sqlalchemy_compat
from .expiry import copy_loaded, defer_expiry
from .local_settings import (
    apply_settings,
    use_driver,
)
from .method_hooks import call_before
from .scope import guards
from .session_settings import SessionSettings
from .shared_connection import MODES
from .state import (
    ConnectionOptions,
    LocalSettings,
    ObjectState,
    ORMConnectionState,
    RootState,
    SessionAbort,
    SessionState,
)

_LOST_SETTINGS = (
    "the session's settings could not be read before the call ended, so later statements or "
    "a retry would run without them: repeat the request, call rollback() to continue without "
    "them, or run SET inside the transactional function"
)


def _find_read_connection(session: Session, bind: Engine | Connection) -> Connection | None:
    if session.in_nested_transaction():
        raise open_transaction_error("has a savepoint", "Enlist before begin_nested()")
    connections = sqlalchemy_compat.list_session_connections(session)
    if not connections:
        return None
    if not session.is_active or connections[0].invalidated:
        raise open_transaction_error("has failed", "Call rollback() before enlist()")
    if len(connections) > 1 or connections[0].engine.pool is not bind.engine.pool:
        fix = "Call commit() before enlist(), with expire_on_commit=False"
        raise open_transaction_error("has used another engine", fix)
    return connections[0]


def hand_over_connection(
    connection: Connection,
    database: SQLDatabase,
    *,
    keeps_settings: bool = False,
    commits: bool = True,
) -> LocalSettings:
    """End the server's transaction of a connection that has only read; return its settings.

    Raises:
        ConfigurationError: The transaction has done more than read, or has local settings, which
            a connection cannot restore for a retry.
    """
    if connection.closed or connection.invalidated or not has_server_transaction(connection):
        return ()
    return _end_read(connection, database, keeps_settings=keeps_settings, commits=commits)


def has_server_transaction(connection: Connection) -> bool:
    """Return True if the connection is in a transaction, and has done more than call `begin()`."""
    if not connection.in_transaction():
        return False
    history = ORMConnectionState.of(connection).history
    return history is None or history.statements != []


def _end_read(connection: Connection, database: SQLDatabase, **options: bool) -> LocalSettings:
    if connection.in_nested_transaction():
        raise open_transaction_error("has a savepoint", "Enlist before begin_nested()")
    history = ORMConnectionState.of(connection).history
    if history is None or history.problem:
        problem = history.problem if history else "began before the coordinator was opened"
        fix = "Call commit() before enlist(), or enlist before its first statement"
        raise open_transaction_error(problem, fix)
    with use_driver(connection) as driver:
        return database.end_read_transaction(driver, history.statements, **options)


class SessionCheckpoint:
    """The local settings and the loaded attributes of a session that is being enlisted.

    `removed` is an item whose removal from a collection enlists the session. `pop()` fires its
    event afterwards, but that change belongs to the transaction.

    Attributes:
        changes: The number of objects with unflushed changes from before the transaction.
        has_left: True once the session has left the transaction.

    Raises:
        ConfigurationError: An abort has discarded changes or settings that preceded the previous
            `enlist`. This transaction aborts too.
    """

    has_left = False
    _has_lost_writes = False

    def __init__(
        self,
        transaction: Transaction,
        session: Session,
        dialect: Dialect,
        *,
        has_read: bool,
        removed: object = None,
    ) -> None:
        root = session.get_transaction()
        holder = root or sqlalchemy_compat.get_ended_block(session)
        inherited = None if holder is None else RootState.of(holder)
        self.settings = SessionSettings(session, inherited)
        self.is_in_block = sqlalchemy_compat.is_in_block(session)
        self.options = _get_options(root) if root else (inherited and inherited.options) or {}
        self._transaction: ref[Any] = ref(transaction)  # a connection may keep the checkpoint
        self.session = session
        self._is_async = dialect.is_async
        self._resume_block: Callable[[], None] = lambda: None
        self._values: dict[InstanceState[Any], dict[str, Any]] = {}
        self._instances: list[object] = []  # a state does not keep its object alive
        self.changes = 0
        for instance in session.new:
            ObjectState.of(inspect(instance)).added_to = ref(session)
            self.changes += 1
        if session.identity_map:
            changed = (inspect(each) for each in session.dirty if session.is_modified(each))
            self.changes += len(session.deleted)
            self.changes += sum(not _is_only_change(state, removed) for state in changed)
        self._state = SessionState.of(session)
        abort = self._state.abort
        self._has_read = has_read or (abort is not None and abort.has_read)
        _require_settings(transaction, inherited)
        if abort is not None:
            is_retry = inherited is not None and inherited.retried_name == _get_name(transaction)
            self._reject_incomplete_retry(transaction, abort, is_retry=is_retry)

    def _reject_incomplete_retry(
        self, transaction: Transaction, abort: SessionAbort, *, is_retry: bool
    ) -> None:
        if is_retry and abort.has_lost_writes:
            abort.has_lost_writes = False
            _reject(
                transaction,
                "the session had written before it was last enlisted, and that transaction's abort "
                "rolled the writes back, so a retry would commit without them: write inside the "
                "transactional function",
            )
        if (is_retry or abort.has_read) and self.changes < abort.lost_changes:
            abort.lost_changes = 0
            _reject(
                transaction,
                "the session had unflushed changes when it was last enlisted, and that "
                "transaction's abort discarded them, so a retry would commit without them: add "
                "and change objects inside the transactional function",
            )

    def take_over(self) -> None:
        """Keep the session's connections and objects for the transaction. Sends nothing."""
        self._resume_block = sqlalchemy_compat.suspend_ended_block(self.session)
        if (self.settings.saved or self.options) and not self.session.in_transaction():
            self._pass_on(self.options, is_optional=False)  # from the ended block
        if isinstance(bind := self.session.bind, Connection):
            state = ORMConnectionState.of(bind)
            if state.checkpoint is not None and state.checkpoint.has_left:
                state.checkpoint = self  # the connection's transaction has outlasted that call
        self._save_objects()

    def enter(self) -> None:
        """Refresh the objects that the last abort restored."""
        session = self.session
        if (abort := self._state.abort) is None:
            return
        for state, names in abort.restored.items():
            instance = state.obj()
            if instance is not None and state.session is session and not state.modified:
                # The row may have been deleted. A flush would make changes look like loaded values.
                with suppress(InvalidRequestError), session.no_autoflush:
                    session.refresh(instance, names)
        if self._state.abort is not None:
            self._state.abort = None
            self._save_objects()

    def resume(self, connection: Connection) -> None:
        """Continue the session's transaction if only its connection's has ended.

        That happens when the connection joins another global transaction, under `requires_new`.
        """
        if self.session in guards and resume_session(self.session, connection):
            ORMConnectionState.of(connection).checkpoint = self
            self.settings.provide(connection)

    def save_unjoined(self, connection: Connection, *, commits: bool) -> None:
        """Save the state of a connection that has not joined, before its transaction ends."""
        participant = ORMConnectionState.of(connection).participant
        if self.has_left or participant is None or connection in guards:
            return
        self._has_lost_writes |= not commits and has_recorded_write(connection)
        if connection.dialect.name != "postgresql":  # settings do not end with a transaction
            return
        statements = _list_statements(connection)
        are_lost = connection.invalidated
        try:
            database = participant._sql_database()
            settings = hand_over_connection(
                connection, database, keeps_settings=True, commits=commits
            )
            is_first_read = not are_lost and connection.dialect not in self.settings.read
            if settings or (statements and is_first_read):  # inherited ones may have been reset
                self.settings.save(connection, settings, is_used=False)
        except ConfigurationError, DBAPIError:  # it has done more than read, or is lost
            are_lost = True
        if are_lost:
            history = ORMConnectionState.of(connection).history
            self.settings.are_lost |= bool(history and history.problem)
            self.settings.note_unreadable(connection.dialect, statements)

    def leave(self, is_committed: bool, *, keeps_settings: bool = False) -> None:
        """Finish after the session's transaction has ended, and prepare a retry after an abort.

        The settings outlast a commit with `keeps_settings`, for the rest of a `begin()` block, and
        for the rest of a surrounding transaction, which may yet be retried.
        """
        self.has_left = True
        self._resume_block()
        if not is_committed:
            self._restore()
            return
        if not (self.is_in_block or self.settings.saved or self.settings.are_lost):
            return
        self.settings.end_with_commit()
        has_tenant = self.settings.saved or self.settings.are_lost
        if sqlalchemy_compat.get_ended_block(self.session) is not None:
            self._pass_on({}, is_optional=False)
        elif has_tenant and keeps_settings:
            self._pass_on({}, is_optional=True)
        elif has_tenant and (outermost := _find_outermost()) is not None:
            self._pass_on({}, is_optional=True)
            outermost.after_end(partial(_end_after_commit, self.session))

    def _save_objects(self) -> None:
        """Remember the loaded attributes of the session's objects, as before any change."""
        if not self._is_async or not self.session.identity_map:
            return
        self._instances = list(self.session.identity_map.values())
        for state in self.session.identity_map.all_states():
            self._values.setdefault(state, {}).update(copy_loaded(state))

    def _restore(self) -> None:
        """Restore the session after its rollback, without sending anything."""
        session = self.session
        previous = self._state.abort  # remains if the attempt ended in `enter`
        restored = {} if previous is None else previous.restored
        for state, values in self._values.items():
            if values and state.session is session and (instance := state.obj()) is not None:
                for name, value in values.items():
                    set_committed_value(instance, name, value)
                restored[state] = list(values)
        self._state.abort = SessionAbort(
            restored, self._has_read, self.changes, self._has_lost_writes
        )
        if restored and not self._has_read:
            defer_expiry(session, list(restored))
        transaction = self._transaction()
        retried_name = None
        if transaction is None or not transaction.retry.may_be_retried:
            self.settings.end_with_final_abort()
        elif self.changes or self._has_lost_writes:
            retried_name = _get_name(transaction)
        is_optional = not (self.settings.are_used or self.options)
        self._pass_on(self.options, is_optional=is_optional, retried_name=retried_name)

    def _pass_on(
        self, options: ConnectionOptions, *, is_optional: bool, retried_name: str | None = None
    ) -> None:
        """Begin a transaction of the session that applies the settings before its first statement.

        They end with that transaction, as the originals would have. In a block whose transaction
        has ended, only another call can use the session, so they stay with that transaction.
        """
        session = self.session
        settings = self.settings
        block = sqlalchemy_compat.get_ended_block(session)
        has_state = settings.saved or settings.are_lost or options or retried_name is not None
        if block is None and not has_state:
            return
        with suspend_transaction():  # or it would join the caller of `requires_new`
            root = block or session.get_transaction() or Session.begin(session)
        state = RootState.of(root)
        state.settings = settings.saved
        state.is_optional = is_optional
        state.retried_name = retried_name
        _reuse_options(root, options)
        if is_optional:
            call_before(session, {"begin": end_optional_transaction})
        if settings.are_lost:
            state.has_lost_settings = True
            vars(root)[sqlalchemy_compat.ACQUIRE_CONNECTION] = _reject_connection


class SessionHandover(SessionCheckpoint):
    """The passage of one session into a branch.

    A session that has only read keeps its SQLAlchemy transaction, its connection and its objects.
    Only the server's transaction is replaced, so no session event fires and nothing expires.

    Attributes:
        connection: The connection on which the session has read, or None if it has not begun.

    Raises:
        ConfigurationError: The session's transaction has done more than read. It is still open.
    """

    def __init__(
        self,
        transaction: Transaction,
        session: Session,
        bind: Engine | Connection,
        database: SQLDatabase,
    ) -> None:
        self.connection = _find_read_connection(session, bind)
        super().__init__(transaction, session, bind.dialect, has_read=self.connection is not None)
        if self.connection is not None:
            settings = _end_read(self.connection, database, keeps_settings=True)
            self.settings.save(self.connection, settings)

    def enter(self) -> None:
        """Apply the local settings in the branch first."""
        if self.connection is not None:
            self._apply_settings(self.connection)
        elif self.settings.saved:
            self.session.connection()  # applies the deferred settings
        super().enter()

    def _apply_settings(self, connection: Connection) -> None:
        apply_settings(connection, self.settings.saved.get(connection.dialect, ()))

    def cancel(self) -> None:
        """Let the session continue on its own, because the branch could not begin."""
        connection = self.connection
        if connection is None:
            return
        if not connection.invalidated:
            with suppress(DBAPIError):  # must not hide the reason for the cancellation
                self._apply_settings(connection)
                return
        self._save_objects()
        self.session.rollback()
        self.leave(is_committed=False)


def is_retry_without_changes(session: Session) -> bool:
    """Return True if the active transaction repeats one that discarded the session's changes."""
    transaction = active_transaction()
    root = session.get_transaction() or sqlalchemy_compat.get_ended_block(session)
    if transaction is None or root is None:
        return False
    return RootState.of(root).retried_name == _get_name(transaction)


def reject_lost_settings(transaction: Transaction, session: Session) -> None:
    """Raise and abort if an earlier call has ended settings that could not be read."""
    root = session.get_transaction() or sqlalchemy_compat.get_ended_block(session)
    _require_settings(transaction, None if root is None else RootState.of(root))


def _require_settings(transaction: Transaction, state: RootState | None) -> None:
    if state is not None and state.has_lost_settings:
        _reject(transaction, _LOST_SETTINGS)


def has_recorded_write(connection: Connection) -> bool:
    """Return True if a statement of the connection's open transaction has evidently written."""
    dialect = connection.dialect.name
    return any(scan(each, dialect).effect is Effect.WRITES for each in _list_statements(connection))


def _list_statements(connection: Connection) -> list[str]:
    history = ORMConnectionState.of(connection).history
    return [statement for statement, _ in (history and history.statements) or ()]


def resume_session(session: Session, connection: Connection) -> bool:
    """Continue a session's transaction, and return True, if only its connection's has ended."""
    if (
        connection not in sqlalchemy_compat.list_session_connections(session)
        or connection.closed
        or connection.invalidated
        or connection.in_transaction()
        or sqlalchemy_compat.is_in_block(connection)
    ):
        return False
    sqlalchemy_compat.begin_again(session, connection)
    return True


def undo_begin(transaction: SessionTransaction, connection: Connection) -> None:
    """Remove a connection from a session after an error in `after_begin`.

    SQLAlchemy would keep it, although neither the session's settings nor those of the remaining
    listeners have been applied. A connection that is lost or cannot join raises again by itself.
    """
    if transaction.nested or connection.invalidated:
        return
    is_unjoined_bind = connection is transaction.session.bind and connection not in guards
    if not (is_unjoined_bind and has_server_transaction(connection)):
        with suppress(Exception):  # must not hide the first error
            sqlalchemy_compat.forget_connection(transaction, connection)


def _reject(transaction: Transaction, message: str) -> NoReturn:
    transaction.doom(TransactionAborted(message))  # catching the error must not commit the rest
    raise ConfigurationError(message)


def _reject_connection(*_: object) -> NoReturn:
    raise ConfigurationError(_LOST_SETTINGS)


def _get_name(transaction: Any) -> str:
    return str(transaction.driver.description.name)


def _find_outermost() -> Any:
    """Return the first of the running transactions that surround the caller, or None."""
    transaction = active_transaction()
    if transaction is None and (suspended := suspended_transaction()) and not suspended.is_over:
        transaction = suspended
    while transaction is not None and transaction.outer is not None:
        transaction = transaction.outer
    return transaction


def _end_after_commit(session: Session, outcome: Outcome) -> None:
    if outcome is Outcome.COMMITTED and session not in guards:
        end_optional_transaction(session)


def end_optional_transaction(session: Session, nested: bool = False) -> None:
    """End a transaction that exists only to carry settings, so that `begin()` does not raise."""
    root = session.get_transaction()
    if nested or root is None or not RootState.of(root).is_optional:
        return
    has_changes = session.new or session.dirty or session.deleted
    if not (has_changes or sqlalchemy_compat.list_connections(root)):
        root.close()


def _is_only_change(state: Any, removed: object) -> bool:
    changes = [each.history for each in state.attrs] if removed is not None else []
    items = [item for history in changes for item in (*history.added, *history.deleted)]
    return len(items) == 1 and items[0] is removed


def _get_options(root: SessionTransaction | None) -> ConnectionOptions:
    """Return the options that a session's transaction has added to those of its engines."""
    if root is None:
        return {}
    found = dict(RootState.of(root).options or {})
    for connection in sqlalchemy_compat.list_connections(root):
        defaults = connection.engine.get_execution_options()
        options = connection.get_execution_options()
        if options is defaults:
            continue
        added = {key: value for key, value in options.items() if value is not defaults.get(key)}
        if added and connection is not root.session.bind:
            found[connection.engine] = added
    return found


def _reuse_options(root: SessionTransaction, options: ConnectionOptions) -> None:
    """Give the connections of a session's transaction the options of an earlier one."""

    def get_defaults(bind: Engine | Connection) -> dict[str, Any]:
        fixed = MODES if isinstance(bind, Connection) else ()  # its branch has begun
        return {k: value for k, value in options.get(bind.engine, {}).items() if k not in fixed}

    if options:
        RootState.of(root).options = options
        sqlalchemy_compat.set_default_options(root, get_defaults)
