"""Django's connections in global transactions, on any SQL database. Imported on demand.

A global transaction enters a real, outermost `atomic()` block, and exits it once the outcome is
known, so that backends and query caches can follow it. Neither step reaches the server: the
connection opens, and the branch begins, at the first use, and the coordinator ends the branch.

A surrounding block, as with ATOMIC_REQUESTS, loses its server transaction to the branch if it has
only read, and continues in a new one afterwards. In a `TestCase` the work is only a savepoint.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, repeat
from operator import is_
from types import NoneType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from django.conf import settings
from django.db import Error, connections
from django.db.backends.base.base import NO_DB_ALIAS, BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper
from django.db.transaction import atomic
from django.utils.connection import ConnectionProxy

from syncpoint.adapter import Outcome, TransactionAborted, TransactionError, one_line
from syncpoint.coordinator.errors import usage_error
from syncpoint.coordinator.locks.lock import current_locks, note_plain_write
from syncpoint.coordinator.runtime import process_hooks
from syncpoint.coordinator.runtime.django_connections import (
    call_on_commit,
    is_test_environment_set_up,
)
from syncpoint.coordinator.runtime.frames import is_in_log_handler
from syncpoint.coordinator.runtime.import_hook import get_imported
from syncpoint.coordinator.runtime.outages import mark_database_outage, note_use
from syncpoint.coordinator.transaction import context
from syncpoint.coordinator.transaction.remote import CalleeTransaction, get_call_tables
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..interface import (
    ROLLBACK_FIXTURE_HINT,
    ORMBranch,
    ORMReader,
    SQLDatabase,
    Statement,
    StatementHistory,
    call_outside_snapshot,
    get_django_alias,
    is_branch_over,
    list_readers,
    list_request_readers,
    note_statement,
    reject_beside_request,
    reject_omitted,
    unwrap_proxy,
)
from ..savepoint_statements import note_sql
from ..watched_databases import is_certain_write
from .statement_hook import StatementHook
from .testing import (
    SurroundingWrites,
    has_test_database,
    is_blocked_by_pytest,
    is_forbidden_by_test,
    is_in_test_case,
    reject_snapshot_write,
)
from .unenlisted import uses_cache

_DRIVER_METHODS = ("copy", "stream", "copy_expert", "copy_from", "copy_to")
"""The methods of a driver's cursor that run a statement without Django's `execute_wrappers`."""
_SURROUNDING_WORK_FIX = (
    "With Django, move that work into the transactional function, or use atomic_requests(). An "
    "outbox record needs no such function: pass connection=django.db.connection to send()"
)
_UNSET = object()
_ALL_UNSET = repeat(_UNSET)
_OFFLINE_STATE = {
    **dict.fromkeys(("ensure_connection", "_commit", "_rollback"), lambda: None),
    "commit": _UNSET,  # the backend's own methods, without `_ConnectionHooks`
    "rollback": _UNSET,
    "closed_in_transaction": False,
    "errors_occurred": False,
    "run_commit_hooks_on_set_autocommit_on": False,
}
_COMMITTED: set[str] = set()
"""In place of its savepoints, marks a callback whose global transaction has committed."""
_aliases: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The alias of each participant that was created for one, or has enlisted its connection."""


class DjangoAlias:
    """Makes a participant the database of an alias. `read_url` returns its current address."""

    def __init__(self, participant: Any, alias: str, read_url: Callable[[], str]) -> None:
        self.alias = alias
        self.read_url = read_url
        self.initial_url = read_url()  # a test runner changes the database's name later
        self._real_name = None if is_test_environment_set_up() else self._settings["NAME"]
        _aliases[participant] = alias
        self._backend = type(connections[alias])
        self._first_connections = WeakSet(self._list_connections())
        """They include that of the thread in which a runner's tests run."""
        for connection in self._first_connections:
            _get_hooks(connection)

    @property
    def _settings(self) -> Any:
        return connections.settings[self.alias]

    def _list_connections(self) -> list[Any]:
        referrers = gc.get_referrers(self._backend)  # Django does not list other threads' ones
        found = (each for each in referrers if type(each) is self._backend)
        return [each for each in found if getattr(each, "alias", None) == self.alias]

    def is_in_test_case(self) -> bool:
        """Return True if this thread's connection is in the transaction of a `TestCase`."""
        return is_in_test_case(connections[self.alias])

    def is_left_out_of_tests(self) -> bool:
        """Return True in a test that may not use the alias, which still has its real database."""
        is_blocked = self.is_forbidden() or is_blocked_by_pytest(self._backend)
        return is_blocked and not self._has_test_database()

    def is_forbidden(self) -> bool:
        """Return True if a running test case omits the alias from its `databases`."""
        return any(map(is_forbidden_by_test, self._first_connections))

    def is_on_test_database(self) -> bool:
        """Return True if the runner has given the alias a database that this test may use."""
        return self._has_test_database() and not self.is_forbidden()

    def _has_test_database(self) -> bool:
        """A real database may have the name of a test database, so it must also have changed."""
        return has_test_database(self._settings) and self._settings["NAME"] != self._real_name

    def join(self, lock: Any = None) -> Any:
        """Begin the current transaction's branch, and return the driver's connection."""
        if (block := _get_hooks(connections[self.alias]).find_block()) is None:
            raise usage_error(f"the transaction on {self.alias!r} is over: begin another")
        block.join(lock)
        return block.connection.connection

    def has_driver_connection(self, candidate: object) -> bool:
        """Return True for the driver's connection behind this thread's, without joining."""
        own = _get_driver_connection(connections[self.alias])
        return unwrap_proxy(own) is unwrap_proxy(candidate)

    def open_snapshot(self, reader: ORMReader) -> Any:
        """Return the reader's private connection, which only the reader closes."""
        if reader.django is not None:
            return reader.django
        connection = connections.create_connection(self.alias)
        connection.inc_thread_sharing()
        reader.cleanup.callback(_close_private, connection)
        call_outside_snapshot(partial(connection.set_autocommit, False))  # it connects
        with connection.wrap_database_errors:
            reader.attach(connection.connection)

        def check(execute: Callable[..., Any], statement: Any, *args: Any) -> Any:
            reader.check_statement(connection.connection, statement)
            try:
                return execute(statement, *args)
            except Error as error:
                reader.note_error(error.__cause__ or error)
                raise

        connection.execute_wrappers.append(check)
        connection.health_check_enabled = False
        connection.close = connection.close_if_unusable_or_obsolete = lambda: None
        reader.django = connection
        return connection

    def enter_snapshot(self, reader: ORMReader) -> None:
        """Replace this thread's connection by the reader's, until the reader is left."""
        outer = connections[self.alias]
        if cachalot := get_imported("cachalot.api"):  # its results are not from the snapshot
            reader.cleanup.enter_context(cachalot.cachalot_disabled())
        if is_in_test_case(outer):
            reader.django = outer  # no other connection sees the data of a `TestCase`
            reader.cleanup.enter_context(outer.execute_wrapper(reject_snapshot_write))
            reader.cleanup.callback(outer.set_rollback, outer.needs_rollback)
            return
        private = self.open_snapshot(reader)
        _copy_tenant(outer, private)

        def restore() -> None:
            _exit_atomic(private, private.atomic_blocks, Outcome.ABORTED)  # caches drop old rows
            connections[self.alias] = outer
            _copy_tenant(private, outer)
            for _, callback, is_robust in private.run_on_commit:
                call_outside_snapshot(partial(outer.on_commit, callback, is_robust))

        connections[self.alias] = private
        _swap(private, _create_state([_enter_atomic(private)]))
        reader.cleanup.callback(restore)


def _copy_tenant(source: Any, target: Any) -> None:
    if hasattr(source, "include_public_schema"):  # django-tenants keeps it in the connection
        target.set_tenant(source.tenant, source.include_public_schema)


def _close_private(connection: Any) -> None:
    if connection.connection is not None:
        with suppress(connection.Database.Error):
            connection.connection.rollback()  # or Django's pool would log a warning
    connection.in_atomic_block = True  # so that it does not reconnect
    with suppress(Error):
        type(connection).close(connection)


def enlist(participant: Any, transaction: Any, given: Any, lock: Any = None) -> bool:
    """Enlist one of this thread's connections; see `enlist_django`."""
    raw = unwrap_proxy(given)
    for connection in connections.all(initialized_only=True) if settings.configured else ():
        if raw is not None and raw is unwrap_proxy(_get_driver_connection(connection)):
            given = connection
    if not isinstance(given, BaseDatabaseWrapper | ConnectionProxy):
        return False
    _aliases.setdefault(participant, given.alias)
    hooks = _get_hooks(connections[given.alias])
    block = hooks.find_block() or _Block(hooks, transaction, participant, is_explicit=True)
    block.join(lock, participant)
    return True


def _find_participants(transaction: Any) -> dict[str, Any]:
    """Return the participants of a transaction's coordinator that were created for an alias."""
    if not isinstance(transaction, RunningTransaction):  # None, or a conformance trial
        return {}
    participants: Sequence[Any] = transaction.engine.participants.configured  # open or not
    return {each._django.alias: each for each in participants if getattr(each, "_django", None)}


def _begin_blocks(transaction: RunningTransaction) -> None:
    for alias, participant in _find_participants(transaction).items():
        _Block(_get_hooks(connections[alias]), transaction, participant, is_explicit=False)


def is_rollback_expected(transaction: RunningTransaction) -> bool:
    """Return True after `set_rollback(True)`, or if errors have marked all used databases."""
    unmarked = {branch.participant for branch in transaction.driver.core.branches}
    for alias, participant in _find_participants(transaction).items():
        block = _get_hooks(connections[alias]).blocks[-1]
        if block.connection.needs_rollback:
            if block.is_rollback_requested:
                return True
            unmarked.discard(participant.name)
        elif block._test_savepoint:
            unmarked.add(participant.name)
    return not unmarked


def _on_connect(connection: Any, **_: object) -> None:
    if connection.alias == NO_DB_ALIAS:
        connection.execute_wrappers.append(_close_before_drop)
    elif connection.alias in list(_aliases.values()):
        hooks = _get_hooks(connection)
        hooks.history = StatementHistory()
        hooks.savepoints = {}
        try:
            hooks.find_block()
        except TransactionError:
            connection.close()  # the remaining receivers have not prepared it
            raise


def _close_before_drop(execute: Callable[..., Any], statement: str, *args: Any) -> Any:
    """Close the coordinators whose connections would keep the test runner from its cleanup."""
    for coordinator in process_hooks.list_coordinators():
        for alias in filter(None, map(_aliases.get, coordinator.participants)):
            name = connections[alias].ops.quote_name(connections[alias].settings_dict["NAME"] or "")
            if statement == f"DROP DATABASE {name}":
                coordinator.blocking.close()
    return execute(statement, *args)


context.begin_listeners.append(_begin_blocks)
connection_created.connect(_on_connect)


def _get_hooks(connection: Any) -> _ConnectionHooks:
    return getattr(connection, "syncpoint_hooks", None) or _ConnectionHooks(connection)


def _get_driver_connection(connection: Any) -> Any:
    """Return `connection.connection` without joining a transaction."""
    hooks = getattr(connection, "syncpoint_hooks", None)
    if hooks is None or "connection" in vars(connection):
        return connection.connection
    return next(
        block._outer["connection"] for block in hooks.blocks if "connection" in block._outer
    )


class _JoinOnAccess:
    """Provides `connection.connection` while a block that has not joined hides that attribute.

    Django does not see the statements on a driver's connection, so the block must watch for them.
    A proxy would not do, because the drivers' C functions accept only a real connection.
    """

    def __get__(self, connection: Any, owner: type | None = None) -> Any:
        if connection is None:
            return self
        if (hooks := getattr(connection, "syncpoint_hooks", None)) is None:
            raise AttributeError("connection")
        if hooks.blocks:
            hooks.blocks[-1].watch_driver()
        return _get_driver_connection(hooks.connection)  # `connection` may be a shallow copy


class _ConnectionHooks:
    """Sees the statements and transactions of one connection object, for as long as it exists."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.blocks: list[_Block] = []  # more than one under `requires_new`
        self.is_paused = False
        is_idle = connection.autocommit or connection.connection is None
        self.history = StatementHistory("" if is_idle else "began before its participant existed")
        self.savepoints = dict.fromkeys(filter(None, connection.savepoint_ids))
        self.test_writes = SurroundingWrites(connection)
        connection.syncpoint_hooks = self
        if not hasattr(type(connection), "connection"):
            type(connection).connection = _JoinOnAccess()  # an instance's attribute has precedence
        connection.ensure_connection = self._ensure_connection
        connection.is_usable = self._is_usable
        for method in ("commit", "rollback"):
            setattr(connection, method, partial(self._end_transaction, method))
        for method in ("on_commit", "get_rollback", "set_rollback"):
            setattr(connection, method, partial(self._call_in_block, method))
        for method in ("make_cursor", "make_debug_cursor"):
            setattr(connection, method, partial(self._make_cursor, getattr(connection, method)))
        connection.execute_wrappers.insert(0, self._execute)  # a wrapper's block pops the last one

    def find_block(self) -> _Block | None:
        """Return the current transaction's block. Raises if work would end up in another place."""
        if self.is_paused:
            return None
        transaction = context.active_transaction()
        if len(self.blocks) == 1 and self.blocks[0].transaction is transaction:
            return self.blocks[0]
        alias = self.connection.alias
        if self.blocks:
            raise usage_error(
                f"Django's connection {alias!r} belongs to a suspended transaction: under "
                "requires_new or not_supported, use an alias that is not a participant"
            )
        inherited = context.get_current()
        if inherited is not None and alias in _find_participants(inherited):
            context.check_remaining_work()
        if transaction is not None and alias in _find_participants(transaction):
            if isinstance(transaction, CalleeTransaction) and transaction.is_asgi:
                raise TransactionError(
                    f"Django's connection {alias!r} cannot join a call from another service under "
                    "ASGI: serve this view with WSGI, and wrap get_wsgi_application() in "
                    "WSGITransactionMiddleware"
                )
            raise usage_error(
                f"Django's connection {alias!r} cannot join a transaction of another thread or of "
                "an event loop: use the ORM in the thread of a synchronous transactional function. "
                "Asynchronous code calls that function with sync_to_async"
            )
        if context.current_snapshot() is None:
            return None
        reject_omitted(lambda each: get_django_alias(each) == alias)
        for reader in list_readers():
            django = reader.database.participant._django
            if django and django.alias == alias and reader.django is not self.connection:
                raise TransactionError(
                    f"Django's connection {alias!r} cannot read a snapshot of another thread or of "
                    "an event loop: use the ORM in the thread of a `with coordinator.blocking."
                    "snapshot(...)` block. Asynchronous code runs that block with sync_to_async"
                )
        return None

    def _call_in_block(self, method: str, *args: Any, **options: Any) -> Any:
        """Under `not_supported`, let Django act as it does outside of any block."""
        target = self.connection
        if self.blocks and context.suspended_transaction() and not context.active_transaction():
            target = SimpleNamespace(in_atomic_block=False, get_autocommit=lambda: True)
        elif self.blocks and method == "set_rollback":
            self.blocks[-1].is_rollback_requested = any((*args, *options.values()))
        return getattr(type(self.connection), method)(target, *args, **options)

    def _ensure_connection(self) -> None:
        if block := self.find_block():
            block.join()
        type(self.connection).ensure_connection(self.connection)

    def _is_usable(self) -> bool:
        """Check the connection without joining, which would raise if it is dead."""
        connection = self.connection
        was_paused = self.is_paused
        self.is_paused = True
        try:
            return bool(type(connection).is_usable(connection))
        finally:
            self.is_paused = was_paused

    def _call_joined(self, method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if block := self.find_block():
            block.join()
            if block.branch is not None:  # an older cursor cannot stream before BEGIN
                block.branch.ensure_begun()
        return method(*args, **options)

    def _make_cursor(self, make: Callable[[Any], Any], cursor: Any) -> Any:
        wrapper = make(cursor)
        wrapper.callproc = partial(self._call_procedure, cursor)  # it skips `execute_wrappers`
        for name in _DRIVER_METHODS:
            if hasattr(cursor, name):
                setattr(wrapper, name, partial(self._call_joined, getattr(wrapper, name)))
        return wrapper

    def _call_procedure(self, cursor: Any, procname: str, *args: Any, **options: Any) -> Any:
        call = partial(CursorWrapper(cursor, self.connection).callproc, procname, *args, **options)
        statement = f"CALL {procname}()"
        return self._execute(lambda *_: call(), statement, None, False, {"cursor": cursor})

    def _execute(
        self, execute: Callable[..., Any], statement: Any, params: Any, many: bool, call: Any
    ) -> Any:
        block = self.find_block()
        if block is None and current_locks():
            self._note_work_under_lock(str(statement))
        if block is not None:
            block.join()
        elif is_in_test_case(self.connection):
            return self.test_writes.execute(execute, statement, params, many, call)
        elif not self.connection.autocommit:
            self._record(statement, None if many else params)
        if block is None and context.open_snapshots:
            self._check_request_snapshots(str(statement))
        if block is None or block.branch is None:
            note_statement(statement, self.connection.vendor)
            result = execute(statement, params, many, call)
            if block is not None:
                block.note_test_statement(str(statement))
            return result
        self.connection.validate_no_broken_transaction()
        with self.connection.wrap_database_errors:
            block.branch.before_statement(str(statement))
        try:
            if str(statement).startswith("ROLLBACK TO SAVEPOINT"):
                block.note_reads_before_rollback()
            result = execute(statement, params, many, call)
        except BaseException as error:
            block.branch.note_error((isinstance(error, Error) and error.__cause__) or error)
            raise
        block.branch.after_statement(str(statement), call["cursor"].rowcount)
        return result

    def _note_work_under_lock(self, statement: str) -> None:
        connection = self.connection
        blocks = [each for each in connection.atomic_blocks if not each._from_testcase]
        if not blocks or not is_certain_write(statement, connection.vendor):
            return
        if not (uses_cache(connection, statement) or is_in_log_handler()):
            note_plain_write(connection, blocks[0])

    def _check_request_snapshots(self, statement: str) -> None:
        alias = self.connection.alias
        for reader in list_request_readers(statement, self.connection.vendor):
            is_target = get_django_alias(reader.database.participant) == alias
            if is_target and reader.django is not self.connection:
                reject_beside_request(f"Django's connection {alias!r}", reader)

    def _record(self, statement: Any, params: Any) -> None:
        """Record a statement, or a savepoint of Django, which `_Block` creates again later."""
        ops = self.connection.ops
        name = str(statement).rpartition(" ")[2][1:-1]
        is_newest = name.endswith(f"_x{self.connection.savepoint_state}")
        if is_newest and statement == ops.savepoint_create_sql(name):
            self.savepoints[name] = None
        elif name in self.savepoints and statement == ops.savepoint_commit_sql(name):
            del self.savepoints[name]
        elif name not in self.savepoints or statement != ops.savepoint_rollback_sql(name):
            self.history.record(statement, [params])

    def _end_transaction(self, method: str) -> None:
        connection = self.connection
        kept = [entry for entry in connection.run_on_commit if entry[0] is _COMMITTED]
        getattr(type(connection), method)(connection)
        self.history = StatementHistory()
        self.savepoints = {}
        if kept and method == "rollback":
            connection.run_on_commit = kept
            connection.run_commit_hooks_on_set_autocommit_on = True


def _create_state(blocks: list[Any]) -> dict[str, Any]:
    """Return the attributes of a connection inside `atomic()` blocks that have no savepoints."""
    return {
        "autocommit": not blocks,
        "in_atomic_block": bool(blocks),
        "commit_on_exit": True,
        "atomic_blocks": list(blocks),
        "savepoint_ids": [None] * (len(blocks) - 1),
        "run_on_commit": [],
        "needs_rollback": False,
        "rollback_exc": None,
        "health_check_enabled": False,
    }


def _swap(connection: Any, state: dict[str, Any]) -> dict[str, Any]:
    """Set attributes of a connection, and return the state that undoes this."""
    attributes = vars(connection)
    # A transaction swaps about 100 attributes for each alias, so these loops run in C.
    previous = dict(zip(state, map(attributes.get, state, _ALL_UNSET, strict=False), strict=True))
    attributes |= state
    for name in compress(state, map(is_, state.values(), _ALL_UNSET, strict=False)):
        del attributes[name]
    return previous


class _Offline:
    """Lets Django begin, commit or roll back without any effect on the server or on its state."""

    def __init__(self, connection: Any, blocks: list[Any]) -> None:
        self._connection = connection
        self._blocks = blocks
        self._undo: dict[str, Any] = {}

    def __enter__(self) -> None:
        state = _create_state(self._blocks) | _OFFLINE_STATE
        state["set_autocommit"] = self._set_autocommit
        self._undo = _swap(self._connection, state)

    def _set_autocommit(self, autocommit: bool, **_: object) -> None:
        if autocommit:  # the last step of `atomic()`, after which a cache's receivers may query
            self.__exit__()

    def __exit__(self, *_: object) -> None:
        if self._undo:
            _swap(self._connection, self._undo)
            self._undo = {}


def _enter_atomic(connection: Any) -> Any:
    block = atomic(connection.alias)
    with _Offline(connection, []):
        block.__enter__()
    return block


def _exit_atomic(connection: Any, blocks: list[Any], outcome: Outcome) -> None:
    """Exit the blocks. If they may commit, as in a called service, a cache must invalidate."""
    if connections[connection.alias] is not connection:  # `atomic()` cannot end in another thread
        return
    if outcome not in (Outcome.COMMITTED, Outcome.ABORTED):
        _forget_settings(connection)
    with _Offline(connection, blocks):
        for block in reversed(blocks):
            block.__exit__(Error if outcome is Outcome.ABORTED else None, None, None)


def _forget_settings(connection: Any) -> None:
    """Make a backend send its settings again, as django-tenants does after a rollback."""
    with _Offline(connection, []):
        connection.rollback()


class _Block:
    """A global transaction on one connection, from its start or from an explicit `enlist`.

    An explicit one needs an idle connection, and a surrounding block delays its callbacks.
    """

    def __init__(
        self, hooks: _ConnectionHooks, transaction: Any, participant: Any, *, is_explicit: bool
    ) -> None:
        connection = self.connection = hooks.connection
        self.transaction: RunningTransaction = transaction
        self.branch: ORMBranch | None = None
        self.is_rollback_requested = False
        self._hooks = hooks
        self._participant = participant
        self._is_explicit = is_explicit
        self._is_test = is_in_test_case(connection)
        self._database: SQLDatabase | None = None
        self._test_savepoint: str | None = None
        self._settings: Sequence[Statement] = ()
        self._savepoints = list(hooks.savepoints)
        self._is_taken = False
        """True once the surrounding code is known to have no work on the server's session."""
        self._is_lost = False
        self._is_request_over = False
        self._driver_hook: StatementHook | None = None
        # The surrounding blocks stay, because one that began before `enlist` may end before this.
        state = _create_state([*connection.atomic_blocks, _enter_atomic(connection)])
        state["temporary_connection"] = connection.cursor  # would close what it has opened
        state["close"] = self._close_later
        state["close_if_unusable_or_obsolete"] = partial(setattr, self, "_is_request_over", True)
        if not is_explicit and vars(connection).get("connection") is not None:
            state["connection"] = _UNSET  # see `_JoinOnAccess`
            state["close_if_health_check_failed"] = NoneType  # a no-op, since `join` checks
        self._outer = _swap(connection, state)
        hooks.blocks.append(self)
        transaction.before_commit(self._check_before_commit)
        transaction.after_end(self._end)

    @property
    def has_joined(self) -> bool:
        return bool(self.branch or self._test_savepoint)

    @property
    def surrounding_blocks(self) -> list[Any]:
        """The `atomic()` blocks that were open when the global transaction began."""
        return list(self._outer["atomic_blocks"])

    def _close_later(self) -> None:
        """Abort, but keep the connection from Django's pool while a branch may run on it."""
        if _get_driver_connection(self.connection) is not None:
            self._is_lost = True
            self.transaction.abort(f"Django's connection {self.connection.alias!r} was closed")

    def note_test_statement(self, statement: str) -> None:
        """Record a statement in a `TestCase`, where no branch sees it."""
        ledger = self.transaction.savepoints
        note_sql(ledger, self._participant.name, statement, self.connection.vendor)

    def note_reads_before_rollback(self) -> None:
        """In a called service, keep the reads of an `atomic()` block that may end in a refusal."""
        tables = get_call_tables(self.transaction)
        if self._database is not None and tables is not None and tables.needs_reads:
            with self.connection.wrap_database_errors:
                connection = self.connection.connection
                self._database.note_reads_before_rollback(self.transaction, connection)

    def watch_driver(self) -> None:
        """Join before a statement on the driver's connection, or now if the driver cannot tell."""
        driver_connection = unwrap_proxy(_get_driver_connection(self.connection))
        if driver_connection is not None and self._driver_hook is None:
            self._driver_hook = StatementHook.install(driver_connection, self._join_if_active)
            if self._driver_hook is None:
                self._join_if_active()

    def _unwatch_driver(self) -> None:
        if self._driver_hook is not None:
            self._driver_hook.remove()
            self._driver_hook = None

    def _join_if_active(self) -> None:
        if context.active_transaction() and (block := self._hooks.find_block()):
            block.join()

    def join(self, lock: Any = None, participant: Any = None) -> None:
        """Begin the branch unless it has begun. The adapter checks a lock or named participant."""
        if self._test_savepoint or (self.branch and lock is None and participant is None):
            return
        connection = self.connection
        inner = _swap(connection, self._outer)
        self._hooks.is_paused = True
        was_watching = self._driver_hook is not None
        self._unwatch_driver()
        try:
            database = (participant or self._participant)._sql_database()
            connection.validate_no_broken_transaction()
            if self._is_test:
                self._hooks.test_writes.ensure_none()
                self._test_savepoint = connection.savepoint()
                return
            note_use(database.participant.name)
            connection.close_if_health_check_failed()
            with mark_database_outage():
                connection.ensure_connection()
            if not self._is_taken:
                self._take_session(database)
            branch = database.begin(self.transaction, connection.connection, lock)
            if self.branch is None:
                self._restore_settings()
            self.branch = branch
            self._database = database
            self._is_taken = True
            if was_watching:  # the function may already hold the driver's cursors
                with connection.wrap_database_errors:
                    branch.ensure_begun()
        except Exception as error:
            if self.branch is None:  # an abort may be for a dead connection, unnoticed by Django
                self._is_lost |= self._is_taken and (
                    isinstance(error, TransactionAborted)
                    or is_branch_over(self.transaction, participant or self._participant)
                )
                if not self._is_explicit:  # catching it must not commit the other databases
                    inner.update(needs_rollback=True, rollback_exc=error)
            raise
        finally:
            if self.branch or self._test_savepoint:
                inner.pop("connection", None)
            elif was_watching:
                self.watch_driver()
            self._outer = _swap(connection, inner)
            self._hooks.is_paused = False

    def _take_session(self, database: Any) -> None:
        connection = self.connection
        history = self._hooks.history.statements
        try:
            if connection.autocommit:
                self._is_taken = True
                connection.set_autocommit(False)  # otherwise `iterator()` declares WITH HOLD
                connection.autocommit = True  # the state to return to
            elif not self._is_explicit:
                with connection.wrap_database_errors:
                    self._settings = database.end_read_transaction(connection.connection, history)
                self._is_taken = True
                self._hooks.history = StatementHistory()
        except TransactionError as error:
            cause, _, advice = str(error).partition(". ")
            if "enlist" in advice.lower():  # the adapter's advice is for an explicit `enlist()`
                error.args = (f"{cause}. {_SURROUNDING_WORK_FIX}. {ROLLBACK_FIXTURE_HINT}",)
            raise
        except Error as error:
            reason = f"{self._participant.name} did not begin: {one_line(error)}"
            raise TransactionAborted(reason, retryable=self._is_taken) from error

    def _restore_settings(self) -> None:
        for statement in self._settings:
            self.connection.cursor().execute(*statement)
        if self._settings:
            _forget_settings(self.connection)

    def _check_before_commit(self) -> None:
        connection = self.connection
        if connection.needs_rollback or (self._test_savepoint and not connection.is_usable()):
            raise TransactionAborted(
                f"Django's connection {connection.alias!r} is marked for rollback, by "
                "set_rollback() or a caught error: catch errors outside an atomic() block",
                transaction_id=self.transaction.id_in_logs,
            ) from connection.rollback_exc
        if connection.run_on_commit and isinstance(self.transaction, CalleeTransaction):
            raise TransactionError(
                "on_commit() cannot be used in a called service, which responds before its "
                "caller commits: register the callback in the service that began the transaction"
            )

    def _end(self, outcome: Outcome) -> None:
        """Leave the block, and schedule the callbacks for when all aliases have left theirs."""
        connection = self.connection
        after_end = self.transaction.after_end
        inner = _swap(connection, self._outer)
        self._hooks.blocks.remove(self)
        self._unwatch_driver()
        is_committed = outcome is Outcome.COMMITTED
        # Surrounding blocks that gave up their server transaction end too, and begin anew. A cache
        # would otherwise forget this commit when one of them rolls back.
        ending = inner["atomic_blocks"] if self._is_taken else inner["atomic_blocks"][-1:]
        after_end(partial(_exit_atomic, connection, ending), first=True)
        callbacks = inner["run_on_commit"] if is_committed else []
        if self._is_test or (self._is_explicit and connection.in_atomic_block):
            savepoints = set(connection.savepoint_ids) if self._is_test else _COMMITTED
            connection.run_on_commit += [(savepoints, *entry[1:]) for entry in callbacks]
        else:
            for _, callback, _ in callbacks:
                after_end(partial(lambda call, _: call_on_commit(call), callback))
        outer = _swap(connection, _create_state([])) if self._is_taken else None
        exited = len(self._outer["atomic_blocks"]) + 1 - len(inner["atomic_blocks"])
        resume = partial(self._resume, outer, len(ending) - 1, exited, is_committed)
        after_end(lambda _: after_end(lambda _: resume()))
        if self._test_savepoint:
            if not is_committed:
                connection.savepoint_rollback(self._test_savepoint)
            connection.savepoint_commit(self._test_savepoint)
        elif self._is_lost or (self.branch is not None and self.branch.is_lost):
            with suppress(Error):  # the driver's connection is closed already
                connection.close()
        elif self._is_taken:
            connection.set_autocommit(True)

    def _resume(
        self, outer: dict[str, Any] | None, ended: int, exited: int, is_committed: bool
    ) -> None:
        """Continue the surrounding blocks, and end those that the function has already left."""
        connection = self.connection
        for _ in range(ended + exited):
            _enter_atomic(connection)
        if outer is not None and not outer["autocommit"]:
            try:
                connection.set_autocommit(False)  # replaces a lost connection
                self._restore_settings()
                for name in self._savepoints:
                    connection.cursor().execute(connection.ops.savepoint_create_sql(name))
            except Error:
                outer["needs_rollback"] = True
                connection.closed_in_transaction = connection.connection is None
        _swap(connection, outer or {})
        for _ in range(exited):
            connection.atomic_blocks[-1].__exit__(None if is_committed else Error, None, None)
        if self._is_request_over and not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
