"""Keep an enlisted SQLAlchemy `Session` from ending its transaction before the global one ends.

`SessionGuard` overrides the session's methods, and splits its commit in two: the session flushes
before the vote, and its objects learn the outcome after the global transaction has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from sqlalchemy import ClauseElement, Connection, Dialect, Engine, Result, event, inspect
from sqlalchemy.exc import InvalidRequestError, ResourceClosedError
from sqlalchemy.orm import Mapper, ORMExecuteState, Session, object_mapper

from syncpoint.adapter import (
    TransactionError,
)
from syncpoint.coordinator.runtime.callers import get_runner

from ...sql_scanner import Effect, scan
from . import sqlalchemy_compat
from .after_end import forget_vote, watch_after_vote
from .enlisted_connection import ConnectionGuard
from .expiry import commit_without_expiry, expire_deferred, has_pydantic_objects, load_columns
from .handover import SessionCheckpoint
from .savepoints import watch_open_blocks
from .scope import (
    BeginBlock,
    Ending,
    EnlistMode,
    Guard,
    Scope,
    SessionOver,
    guards,
    reject_use_in_ended_block,
)
from .session_contents import list_changed
from .shared_connection import (
    doom,
    refuse,
)
from .state import ORMConnectionState

CONCURRENT_USE = "isce"
"""SQLAlchemy's error code for a session that is in the middle of another operation."""


class SessionGuard(Guard):
    """An enlisted `Session`.

    Args:
        on_end: Called last, with True if the transaction has committed or voted yes.
        checkpoint: The state that the session had before it joined, if it is the application's.
    """

    mode = EnlistMode.MANUAL
    busy_runner: object = None
    """The task or thread that may be rolling back its connections, which no other may take over."""
    _is_committing = False
    _write_checks: tuple[tuple[Connection, Callable[..., None]], ...] = ()

    def __init__(
        self,
        scope: Scope,
        session: Session,
        on_end: Callable[[bool], None],
        checkpoint: SessionCheckpoint | None = None,
    ) -> None:
        super().__init__(scope, session)
        self.session = session
        self._on_end = on_end
        self.checkpoint = checkpoint
        self._has_entered = False
        scope.sessions.append(self)
        expire_deferred(session)
        self._intercept()
        if session.in_nested_transaction():
            watch_open_blocks(scope, session)
        scope.transaction.before_commit(self._before_commit)

    def _intercept(self) -> None:
        """Keep the session's transaction open."""
        self._root = self.session.get_transaction() or Session.begin(self.session)
        self.override(self._root, commit=self.commit, rollback=self.abort)
        self.override(
            self.session,
            begin=self._begin,
            commit=self.commit,
            rollback=self._roll_back,
            close=self._close_later,
            reset=partial(refuse, "reset", self._subject),
            invalidate=partial(refuse, "invalidate", self._subject),
        )

    def bind_to(self, connection: Connection) -> None:
        """Run all of the session's statements on one connection."""
        get_bind = self.session.get_bind
        guard = cast(ConnectionGuard, guards[connection])
        self.shared = guard.shared
        if guard.mode is EnlistMode.STRICT:
            guard.mode = EnlistMode.PROVIDED
            guard.handle.is_provided = True

        def get_connection(*args: Any, **options: Any) -> Connection:
            engine: Engine = get_bind(*args, **options).engine
            if engine.dialect is not connection.dialect:
                reason = (
                    f"the session was led to {engine.url.render_as_string()}, which is not the "
                    "database of its branch: use one session for each participant"
                )
                self._abort_branch(reason)
                raise TransactionError(reason)
            return connection

        self.override(self.session, get_bind=get_connection)

    def join_below_savepoints(self) -> None:
        """Let the first use join the connection's transaction, whichever savepoints that has open.

        SQLAlchemy would give the session a savepoint inside them, which their end would destroy.
        Beginning now would skip the listeners and execution options that the caller has yet to add.
        """
        if self.session.join_transaction_mode == "conditional_savepoint":
            self.override(self.session, join_transaction_mode="rollback_only")
            acquire = sqlalchemy_compat.wrap_to_join_outermost(self._root)
            self.override(self._root, **{sqlalchemy_compat.ACQUIRE_CONNECTION: acquire})

    def reject_outside_writes(self, connection: Connection) -> None:
        """Allow only reads unless the connection joins: its commit could fail after the outcome."""

        def check(_: object, __: object, statement: str, *___: object) -> None:
            if (
                self.session in guards
                and connection not in guards
                and scan(statement, connection.dialect.name).effect is Effect.WRITES
            ):
                raise TransactionError(
                    f"an enlisted session cannot write to {connection.engine.url!r} outside its "
                    "transaction: use another session for an engine without auto_enlist, and run "
                    "a thread in contextvars.copy_context()"
                )

        event.listen(connection, "before_cursor_execute", check)
        self._write_checks += ((connection, check),)  # needed until `end`, even in an ended scope

    @property
    def has_unflushed_changes(self) -> bool:
        session = self.session
        return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))

    def has_changes_outside(self, dialect: Dialect) -> bool:
        """Return True if a flush would write to an engine other than that of `dialect`."""
        session = self.session
        if not session.in_transaction():
            return False
        is_sharded = bool(sqlalchemy_compat.list_shards(session))
        for each in list_changed(session):
            options: Any = {"instance": each} if is_sharded else {}
            if session.get_bind(object_mapper(each), **options).dialect is not dialect:
                return True
        return False

    def enter(self) -> None:
        """Prepare the session for its first query."""
        if not self._has_entered and self.checkpoint is not None:
            self._has_entered = True
            self.checkpoint.enter()

    def execute(self, statement: ORMExecuteState) -> Result[Any] | None:
        """Return the result of a statement, or leave it to SQLAlchemy with None."""
        self.enter()
        return None

    def _begin(self, nested: bool = False) -> Any:
        return Session.begin(self.session, nested=True) if nested else BeginBlock(self, self._root)

    def commit(self, **_: object) -> None:
        super().commit()
        while (savepoint := self.session.get_nested_transaction()) is not None:
            savepoint.commit()
        self.session.flush()

    @property
    def _commits_on_return(self) -> bool:
        return True

    @property
    def _keeps_settings(self) -> bool:
        """True if the transaction from before the call would stay open without Syncpoint."""
        return self.checkpoint is not None and self.checkpoint.is_in_block

    def on_return(self) -> None:
        """Record that a function has returned in a called service or a test."""

    def flush_pending(self) -> None:
        """Send the changes that the commit would send, and leave the session usable."""
        session = self.session
        if not (session.in_transaction() and session.is_active and self._commits_on_return):
            return
        # Those listeners may read `new` and `dirty`, which a flush empties.
        if session.dispatch.before_commit and not _has_pending_expression(session):
            return
        if session.new or session.dirty or session.deleted:
            session.flush()
            if not self._can_lazy_load:
                load_columns(session, self._find_connection)

    def _before_commit(self) -> Any:
        self._scope.check_after_callbacks()
        return self._scope.run(self._prepare_unless_in_use)

    def _exclude_handovers(self) -> None:
        """Keep other tasks and threads from beginning a branch on the session's connections.

        If one is already doing so, wait for it.
        """
        self.busy_runner = get_runner()
        for connection in sqlalchemy_compat.list_session_connections(self.session):
            if (lock := ORMConnectionState.of(connection).held) is not None:
                lock.wait()

    def _run_without_handovers(
        self, method: Callable[..., None], *args: Any, **options: Any
    ) -> None:
        """Call a method that may roll back a connection from before the transaction."""
        previous = self.busy_runner
        try:
            self._exclude_handovers()
            method(*args, **options)
        finally:
            self.busy_runner = previous

    def _prepare_unless_in_use(self) -> None:
        if self._scope.has_earlier_connections:
            self._exclude_handovers()
        try:
            self._prepare_commit()
        except InvalidRequestError as error:
            is_in_use = error.code == CONCURRENT_USE or isinstance(error, ResourceClosedError)
            if not is_in_use:
                raise
            self._abort_interrupted_flush()

    def _prepare_commit(self) -> None:
        """Run SQLAlchemy's part of a commit. The session sends no statement afterwards."""
        if sqlalchemy_compat.is_flushing(self.session):
            self._abort_interrupted_flush()
            return
        if not self.session.is_active:
            if sqlalchemy_compat.is_prepared(self._root):  # by another thread's commit()
                self._abort_interrupted_flush()
            self.abort()  # usually a failed flush has given the reason already
            return
        if self.checkpoint is not None and self.checkpoint.settings.saved and self._keeps_settings:
            self.checkpoint.settings.read_final()
        try:
            self._prepare_root()
        except InvalidRequestError:
            # Another task has changed the session while the commit released that task's savepoint.
            if sqlalchemy_compat.get_ended_block(self.session) is not None:
                reject_use_in_ended_block(self.session)
            raise
        self._reject_statements()

    def _reject_statements(self) -> None:
        self._is_committing = True
        reject = self._reject_late_statement
        self.override(
            self.session,
            get_bind=reject,
            connection=reject,
            begin_nested=reject,
            flush=self._flush_late,
        )

    def check_change(self) -> None:
        """Reject another task's change after the last flush, since the commit would discard it."""
        if self._is_committing:
            self._reject_late_statement()

    def _flush_late(self, *_: object, **__: object) -> None:
        if self.has_unflushed_changes:
            self._reject_late_statement()

    def _abort_interrupted_flush(self) -> None:
        """Abort, since a flush writes NULL or nothing for objects that have left the session."""
        fix = "wait for that task or thread first"
        if self.transaction.is_callee:  # type: ignore[attr-defined]
            fix = f"add TransactionMiddleware before other middleware, to be innermost, or {fix}"
        reason = f"a session ended while another task or thread was flushing it: {fix}"
        doom(self.transaction, reason, None)

    def _prepare_root(self) -> None:
        self._root = self.session.get_transaction() or Session.begin(self.session)
        sqlalchemy_compat.prepare_transaction(self._root)
        if not self._can_lazy_load:
            load_columns(self.session, self._find_connection)

    def _reject_late_statement(self, *_: object, **__: object) -> None:
        raise SessionOver("this session's transaction is committing: finish its work in the body")

    def _find_connection(self, mapper: Mapper[Any], shard: object) -> Connection | None:
        options: Any = {"shard_id": shard} if sqlalchemy_compat.list_shards(self.session) else {}
        engine = self.session.get_bind(mapper, **options).engine
        connections = sqlalchemy_compat.list_connections(self._root)
        connections.sort(key=lambda each: each.engine is not engine)
        return next((each for each in connections if each.dialect is engine.dialect), None)

    @property
    def _can_lazy_load(self) -> bool:
        """True if expired attributes can still be loaded on access after the commit."""
        if self.transaction.is_callee:  # type: ignore[attr-defined]
            return False  # a query does not see prepared rows
        is_open = self.transaction.blocking and not self.wants_close
        return is_open and not has_pydantic_objects(self.session)

    def end(self, ending: Ending) -> None:
        session = self.session
        try:
            self._restore()
            if ending is Ending.VOTED:
                self._apply_vote()
            elif ending is Ending.COMMITTED:
                self._apply_outcome(is_committed=True)
            else:
                forget_vote(session)
                self._apply_outcome(is_committed=False)
        finally:
            for connection, check in self._write_checks:
                event.remove(connection, "before_cursor_execute", check)
            self._write_checks = ()
            if self.wants_close:
                session.close()
            self._on_end(ending is not Ending.ABORTED)
            sqlalchemy_compat.explain_ended_block(session, reject_use_in_ended_block)

    def _apply_vote(self) -> None:
        session = self.session
        commit = partial(self._apply_outcome, is_committed=True)
        sqlalchemy_compat.call_muted(session, "after_commit", commit)
        watch_after_vote(session)

    def _apply_outcome(self, is_committed: bool) -> None:
        if not is_committed:
            Session.rollback(self.session)
        elif self._can_lazy_load:
            Session.commit(self.session)
        else:
            commit_without_expiry(self.session)


def _has_pending_expression(session: Session) -> bool:
    """Return True if an attribute was set to SQL, which a further assignment would discard."""
    values = (value for each in session.dirty for value in inspect(each).dict.values())
    return any(isinstance(value, ClauseElement) for value in values)
