"""Detect SQLAlchemy writes that bypass the active global transaction.

A session or connection that was not enlisted commits on its own, even if the transaction aborts.
While a SQL participant is open or left out, this module therefore observes all engines and
sessions, and reports such writes and unflushed changes.

It also records statements, so that a later `enlist` can tell whether a connection's open
transaction has only read. Importing this module does not import SQLAlchemy.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ReferenceType, WeakKeyDictionary, ref

from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime.frames import find_call_site
from syncpoint.coordinator.transaction.context import (
    active_transaction,
    active_transaction_for,
    get_current,
    get_write_tracker,
    report_unenlisted_write,
)
from syncpoint.coordinator.transaction.tasks import record_write
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ...sql_scanner import CONTROLS, Effect, scan, uses_row_counts
from ..interface import SQLDatabase, StatementHistory, note_statement, unwrap_proxy

if TYPE_CHECKING:
    from sqlalchemy import Connection, Dialect, Engine
    from sqlalchemy.orm import InstanceState, Session

    # `listen` binds these names.
    from . import after_end, auto_enlist, handover, sqlalchemy_compat
    from .scope import is_enlisted, participants

LIBRARY_PACKAGES = frozenset(
    ("sqlalchemy", "sqlmodel", "greenlet", "contextlib", "asyncio", "concurrent")
)
_OTHER_WRITES = frozenset(("copy", "rename", "notify"))
_PURE_FUNCTIONS = frozenset(("count", "sum", "min", "max", "avg", "cast", "coalesce", "lower"))
MAX_CACHED_READS = 1000


@dataclass(eq=False)
class UnopenedDatabase:
    """The database of a participant that has yet to open, known only by its engine and address."""

    participant: Participant
    dialects: Collection[str]
    is_named_by: Callable[[Any], bool]

    def find_connection(self, transaction: GlobalTransaction) -> Any:
        return None

    def is_target_of(self, connection: Any) -> bool | None:
        return None

    def has_written(self, connection: Any) -> bool | None:
        return None


_Database = SQLDatabase | UnopenedDatabase


class _Watched(NamedTuple):
    """A participant. The references are weak, since a program may never close it."""

    database: ReferenceType[_Database]
    dialect: ReferenceType[Dialect] | None
    """Identifies the participant's engine, and those that `execution_options` derives."""


class _Candidate(NamedTuple):
    """A participant of the active transaction's coordinator, to which a write may belong."""

    transaction: GlobalTransaction
    database: _Database
    dialect: Dialect | None

    def report(self, call_site: str = "") -> None:
        call_site = call_site or find_call_site(LIBRARY_PACKAGES)
        report_unenlisted_write(self.transaction, self.database.participant, call_site)


_Targets = WeakKeyDictionary[_Database, bool | None]
"""The responses of `is_target_of` for one connection."""

_watched: tuple[_Watched, ...] = ()
"""Replaced on every change, so that listeners read it without the lock."""
_lock = threading.Lock()
_last_targets: WeakKeyDictionary[Dialect, _Targets] = WeakKeyDictionary()
_reads: WeakKeyDictionary[Dialect, set[str]] = WeakKeyDictionary()
"""Plain queries that were found not to write through a view, by their engine's dialect object."""
_pending_checks: WeakKeyDictionary[Any, _Candidate] = WeakKeyDictionary()
"""Executions after which the server must be asked whether they wrote."""
_scheduled_checks: WeakKeyDictionary[Session, ReferenceType[GlobalTransaction]]
_scheduled_checks = WeakKeyDictionary()
"""The transaction before whose commit each session is checked."""


def watch(database: _Database, engine: Any = None) -> None:
    """Register a participant's current database and engine, if the program uses SQLAlchemy.

    The participant must keep a reference to `database`.
    """
    global _watched
    if not listen():
        return
    with _lock:
        _watched = (*_without(database), _Watched(ref(database), engine and ref(engine.dialect)))


def listen() -> bool:
    """Add the listeners, if the program uses SQLAlchemy. `auto_enlist` calls this early."""
    global handover, after_end, sqlalchemy_compat, auto_enlist, is_enlisted, participants
    if "sqlalchemy" not in sys.modules:
        return False
    try:
        from . import after_end, auto_enlist, enlisted_connection, handover, sqlalchemy_compat
        from .scope import is_enlisted, participants
    except ImportError:  # a program that passes only URLs may use SQLAlchemy 1.x
        return False
    with _lock:
        _add_listeners()
    enlisted_connection.listen()
    return True


def unwatch(database: _Database) -> None:
    """Remove a participant that is closing."""
    global _watched
    with _lock:
        _watched = _without(database)


def _without(database: _Database) -> tuple[_Watched, ...]:
    """Return the entries of the other participants."""
    return tuple(
        each
        for each in _watched
        if (other := each.database()) is not None and other.participant is not database.participant
    )


def _add_listeners() -> None:
    """Add permanent listeners: SQLAlchemy raises in a thread whose listeners change mid-event."""
    from sqlalchemy import Engine, event
    from sqlalchemy.orm import InstrumentedAttribute, Session

    if not event.contains(Session, "after_begin", _on_session_begin):
        event.listen(Session, "after_begin", _on_session_begin)
        event.listen(Session, "after_attach", _note_change)
        # One listener on the base class covers all attributes, and leaves their own lists alone.
        options = {"raw": True, "retval": True, "include_key": True}
        for name in ("set", "append", "bulk_replace", "modified"):
            event.listen(InstrumentedAttribute, name, _on_change, **options)
        event.listen(InstrumentedAttribute, "remove", _on_remove, **options)
        event.listen(Engine, "before_cursor_execute", _before_execute)
        event.listen(Engine, "after_cursor_execute", _after_execute)
        event.listen(Engine, "commit", _on_end)
        event.listen(Engine, "rollback", _on_end)
        event.listen(Engine, "begin", _on_begin, insert=True)


def _on_begin(connection: Connection) -> None:
    dialect = connection.dialect
    if dialect in participants or _is_watched(dialect):
        handover.histories[connection] = StatementHistory()


def _is_watched(dialect: Dialect) -> bool:
    databases = (watched.database() for watched in _watched)
    return any(each and dialect.name in each.dialects for each in databases)


def _on_end(connection: Connection) -> None:
    handover.histories.pop(connection, None)


def _before_execute(
    connection: Connection, cursor: Any, statement: str, parameters: Any, execution: Any, many: bool
) -> None:
    """Record the statement, and report a certain write before it runs, so that it can fail."""
    if (history := handover.histories.get(connection)) is not None:
        # A batched INSERT ... RETURNING reports `many` with a single set of parameters.
        is_list = many and isinstance(parameters, list)
        history.record(statement, parameters if is_list else [parameters])
    if is_enlisted(connection) or (transaction := get_current()) is None:
        return
    if transaction.is_left:
        after_end.check_statement(transaction, connection, statement)
    elif connection.dialect in participants:
        note_statement(statement, connection.dialect.name)
    candidates = _find_candidates()
    if not candidates or statement in _reads.get(connection.dialect, ()):
        return
    effect, commands, calls = scan(statement, connection.dialect.name)
    # A query before SET TRANSACTION would make that fail, and `nextval` is never rolled back.
    if CONTROLS.issuperset(commands) or (effect is Effect.READS and calls == {"nextval"}):
        return
    if commands == ("select",) and uses_row_counts(statement):
        return
    bypassed = _match(candidates, connection.engine, connection)
    if bypassed is None or _is_in_branch(bypassed, connection):
        return
    if effect is Effect.WRITES or _OTHER_WRITES.intersection(commands):
        bypassed.report()
    elif execution is not None and not _has_written(bypassed, connection):  # or it masks this write
        _pending_checks[execution] = bypassed


def _after_execute(
    connection: Connection, cursor: Any, statement: str, parameters: Any, execution: Any, many: bool
) -> None:
    """Ask the server whether the statement wrote, as a SELECT of a function may."""
    if not _pending_checks or execution is None:
        return
    bypassed = _pending_checks.pop(execution, None)
    is_streaming = not 0 <= cursor.rowcount < 2**63 and connection.dialect.name != "postgresql"
    if bypassed is None or is_streaming:  # a query would discard the rows that remain
        return
    has_written = _has_written(bypassed, connection)
    effect, _, calls = scan(statement, connection.dialect.name)
    may_write_later = effect is not Effect.READS or not calls <= _PURE_FUNCTIONS
    if has_written:
        bypassed.report()
    elif has_written is not None and not may_write_later:
        reads = _reads.setdefault(connection.dialect, set())
        if len(reads) >= MAX_CACHED_READS:  # bound the cache against one-off statements
            reads.clear()
        reads.add(statement)


def _is_in_branch(candidate: _Candidate, connection: Connection) -> bool:
    """Return True if the driver's connection, instead of SQLAlchemy's, was enlisted."""
    enlisted = candidate.database.find_connection(candidate.transaction)
    if enlisted is None:
        return False
    return enlisted is unwrap_proxy(connection.connection.driver_connection)


def _has_written(candidate: _Candidate, connection: Connection) -> bool | None:
    with suppress(connection.dialect.loaded_dbapi.Error):  # the user's next statement fails too
        return candidate.database.has_written(connection.connection.dbapi_connection)
    return None


def _find_candidates() -> list[_Candidate]:
    """Return the participants that work in this context may bypass, without any I/O."""
    if active_transaction() is None:
        return []
    return [
        _Candidate(transaction, database, watched.dialect() if watched.dialect else None)
        for watched in _watched
        if (database := watched.database()) is not None
        and (transaction := active_transaction_for(database.participant)) is not None
    ]


def _match(
    candidates: Sequence[_Candidate], engine: Engine, connection: Connection | None = None
) -> _Candidate | None:
    """Return the candidate to whose database the engine leads. Only a connection is queried.

    The URL decides if the server's response is unknown, or is the same for several clones.
    """
    candidates = [c for c in candidates if engine.dialect.name in c.database.dialects]
    if owner := next((c for c in candidates if c.dialect is engine.dialect), None):
        return owner
    targets = _last_targets.get(engine.dialect, _Targets())
    if connection is not None:
        targets = connection.info.setdefault("syncpoint.targets", _Targets())
        _last_targets[engine.dialect] = targets
        with suppress(connection.dialect.loaded_dbapi.Error):  # the user's statement fails too
            for database in (c.database for c in candidates if c.database not in targets):
                targets[database] = database.is_target_of(connection.connection.dbapi_connection)
    same = [c for c in candidates if targets.get(c.database)]
    if len(same) == 1:
        return same[0]
    possible = same or [c for c in candidates if targets.get(c.database) is None]
    by_url = (c for c in possible if c.database.is_named_by(engine.url))
    return next(by_url, same[0] if same else None)


def _on_session_begin(session: Session, *_: object) -> None:
    """Observe the deletion of a loaded object too, for which SQLAlchemy has no event."""
    if _watched or participants:
        sqlalchemy_compat.call_before_delete(session, _note_change)
    _note_use(session)


def _on_change(state: InstanceState[Any], value: Any = None, *_: object, **__: object) -> Any:
    """Attribute the change of an object to the transaction in whose context it is made."""
    if get_current() is not None:
        _note_change(state.session)
    return value


def _on_remove(state: InstanceState[Any], value: Any, *_: object, **__: object) -> None:
    if get_current() is not None:
        _note_change(state.session, removed=value)


def _note_change(session: Session | None, *_: object, removed: object = None) -> None:
    """Like `_note_use`. The flush may run in another task, so the change itself is the write."""
    _note_use(session, removed=removed)
    if (transaction := get_write_tracker()) is not None and session is not None:
        after_end.check_session(session)
        if is_enlisted(session) or is_enlisted(session.bind):
            record_write(transaction)


def _note_use(session: Session | None, *_: object, removed: object = None) -> None:
    """Enlist a session, or check it before the commit: a framework may commit it later."""
    transaction = active_transaction()
    if transaction is None or session is None or auto_enlist.join_session(session, removed=removed):
        return
    scheduled = _scheduled_checks.get(session)
    if (scheduled is None or scheduled() is not transaction) and (candidates := _find_candidates()):
        _scheduled_checks[session] = ref(transaction)
        call_site = find_call_site(LIBRARY_PACKAGES)
        transaction.before_commit(partial(_check_session, session, candidates, call_site))


def _check_session(session: Session, candidates: list[_Candidate], call_site: str) -> None:
    if is_enlisted(session):
        return
    changed = (*session.new, *session.deleted, *filter(session.is_modified, session.dirty))
    for cls in set(map(type, changed)):
        try:
            binds: list[Any] = [session.get_bind(cls)]
        except Exception:  # no bind yet, or a class is not enough to choose one
            root = session.get_transaction()
            binds = [] if root is None else [*sqlalchemy_compat.list_connections(root)]
        for bind in binds:
            is_covered = is_enlisted(bind) or auto_enlist.join_session(session, bind.dialect)
            if not is_covered and (bypassed := _match(candidates, bind.engine)):
                bypassed.report(call_site)
