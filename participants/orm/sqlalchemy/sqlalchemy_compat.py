"""All uses of SQLAlchemy's private and undocumented names, and the patches of its objects.

The exception is the public methods of a session or connection, which its guard or `method_hooks`
replaces. The module `state` also adds one attribute to these objects.

Call `verify` before anything else here. Importing this module never fails because a name is
missing. The contract test is `tests/integration/postgres/orm/test_sqlalchemy_compat.py`.
"""

from __future__ import annotations

import asyncio
import copy
import sys
from collections.abc import Callable, Iterator, MutableSequence
from contextlib import contextmanager
from functools import cache, partial
from itertools import islice
from typing import Any, cast
from weakref import ref

import sqlalchemy
from sqlalchemy import (
    ClauseElement,
    Connection,
    Dialect,
    Engine,
    NestedTransaction,
    Pool,
    QueuePool,
)
from sqlalchemy.engine.default import DefaultDialect
from sqlalchemy.engine.interfaces import ExecutionContext
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.pool.events import PoolEvents

from syncpoint.coordinator.runtime.asyncio_compat import class_uses, require_names
from syncpoint.coordinator.runtime.posix import get_start_time

ACQUIRE_CONNECTION = "_connection_for_bind"
"""The method in which a session's transaction begins on a connection, or sends its SAVEPOINT."""
EXECUTION_GLOBALS = vars(sqlalchemy.engine.default)
"""The globals of the module that creates the cursors of SQLAlchemy's own statements."""
_POOL_EVENTS = [name for name in vars(PoolEvents) if name[0] != "_" and name != "dispatch"]


@cache
def verify() -> None:
    """Raise `ConfigurationError` if the installed SQLAlchemy lacks a name that this module uses.

    It opens no connection and begins no session, so the application's listeners see nothing.
    """
    present = {
        "SessionTransaction._prepare_impl": hasattr(SessionTransaction, "_prepare_impl"),
        "SessionTransaction._connections": class_uses(SessionTransaction, "_connections"),
        "Session._trans_context_manager": hasattr(Session, "_trans_context_manager"),
        "NestedTransaction._previous_nested": class_uses(NestedTransaction, "_previous_nested"),
        "Pool._invalidate": hasattr(Pool, "_invalidate"),
        "Connection._dbapi_connection": class_uses(Connection, "_dbapi_connection"),
        "the pooled connection's _close_special": class_uses(Connection, "_close_special"),
        "Dialect._on_connect_isolation_level": class_uses(
            DefaultDialect, "_on_connect_isolation_level"
        ),
        "Session._flushing": class_uses(Session, "_flushing"),
        "Session._new": class_uses(Session, "_new"),
        "Session._deleted": class_uses(Session, "_deleted"),
    }
    for name in ("_restore_snapshot", "_connection_for_bind", "_transaction_is_active"):
        present[f"SessionTransaction.{name}"] = hasattr(SessionTransaction, name)
    for name in ("_state", "_new", "_deleted", "_key_switches"):
        present[f"SessionTransaction.{name}"] = class_uses(SessionTransaction, name)
    for name in ("_pool", "_max_overflow", "_do_get"):
        present[f"QueuePool.{name}"] = class_uses(QueuePool, name)
    record = getattr(sqlalchemy.pool.base, "_ConnectionRecord", object)
    for name in ("_invoke_creator", "_ConnectionRecord__close", "starttime"):
        present[f"the pool entry's {name}"] = class_uses(record, name)
    queues = getattr(sqlalchemy.util, "queue", None)
    for owner, name in (("Queue", "queue"), ("Queue", "mutex"), ("AsyncAdaptedQueue", "_queue")):
        present[f"{owner}.{name}"] = class_uses(getattr(queues, owner, object), name)
    present["asyncio.Queue._queue"] = class_uses(asyncio.Queue, "_queue")
    version = sqlalchemy.__version__
    fix = f"install an earlier SQLAlchemy: pip install 'sqlalchemy<{version}'"
    require_names("SQLAlchemy", version, present, fix)


def configured_isolation_level(dialect: Dialect) -> str | None:
    """Return the `isolation_level` that was passed to `create_engine`."""
    return dialect._on_connect_isolation_level


def list_connections(transaction: SessionTransaction) -> list[Connection]:
    """Return the connections on which the session's transaction has begun."""
    return list({entry[0] for entry in transaction._connections.values()})


def list_session_connections(session: Session) -> list[Connection]:
    """Return the connections on which a session's open transaction has begun."""
    root = session.get_transaction()
    return [] if root is None else list_connections(root)


def begin_again(session: Session, connection: Connection) -> None:
    """Replace the ended transaction of a connection in the open transaction of its session."""
    entries = cast(SessionTransaction, session.get_transaction())._connections
    entry = connection, connection.begin(), *entries[connection][2:]
    entries[connection] = entries[connection.engine] = entry


def has_begun(root: SessionTransaction, connection: Connection) -> bool:
    """Return True if the connection's outermost transaction belongs to the session."""
    return root._connections[connection][2] and not connection.in_nested_transaction()


def forget_connection(root: SessionTransaction, connection: Connection) -> None:
    """Undo a session's begin on a connection, so that its next use fires `after_begin` again."""
    _, transaction, commits, closes = root._connections.pop(connection)
    del root._connections[connection.engine]
    try:
        if commits:
            transaction.close()
    finally:
        if closes:
            connection.close()


def send_savepoint(nested: SessionTransaction, bind: Engine | Connection) -> None:
    """Send the SAVEPOINT that `begin_nested()` has delayed.

    `Session.connection` would too, but the session rejects the calls of other tasks meanwhile.
    """
    assert nested.parent is not None
    connection = nested.parent._connection_for_bind(bind, None)
    entry = connection, connection.begin_nested(), True, False  # commit it, but close nothing
    entries = nested._connections
    entries[connection] = entries[connection.engine] = entry
    nested.session.dispatch.after_begin(nested.session, nested, connection)


def get_savepoints(nested: SessionTransaction) -> set[Any]:
    """Return the `NestedTransaction` of each connection on which a block has its savepoint."""
    return {entry[1] for entry in nested._connections.values()}


def find_last_added_mapper(session: Session) -> Mapper[Any] | None:
    """Return the mapper of the latest pending object. `Session.new` would copy all of them."""
    return next(reversed(session._new)).mapper if session._new else None


def list_model_binds(session: Session) -> list[Engine | Connection]:
    """Return the values of a session's `binds`, which are private before SQLAlchemy 2.1."""
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
    return list(binds.values())


def get_ended_block(session: Session) -> SessionTransaction | None:
    """Return the transaction of the surrounding `with session.begin()`, if that has ended."""
    block = session._trans_context_manager
    if block is None or block is session.get_transaction() or session.in_nested_transaction():
        return None
    return cast(SessionTransaction, block)


def suspend_ended_block(session: Session) -> Callable[[], None]:
    """Let a session work in a `with session.begin()` block whose transaction has ended.

    Returns:
        A function that makes the session reject such work again, since the block would not commit
        it.
    """
    if (block := get_ended_block(session)) is None:
        return lambda: None
    session._trans_context_manager = None
    return partial(setattr, session, "_trans_context_manager", block)


def has_ended_block(connection: Connection) -> bool:
    """Return True in a `with connection.begin()` block whose transaction has ended."""
    block = connection._trans_context_manager
    return block is not None and not block._transaction_is_active()


def explain_ended_block(session: Session, reject: Callable[[Session], None]) -> None:
    """Let a function raise first if a session is used in a block whose transaction has ended."""
    if (block := get_ended_block(session)) is None:
        return
    reference = ref(session)

    def is_active() -> bool:
        is_use = sys._getframe(1).f_code.co_name == "_trans_ctx_check"  # and not the block's exit
        if is_use and (used := reference()) is not None:
            reject(used)
        return False

    vars(block)["_transaction_is_active"] = is_active


def prepare_transaction(transaction: SessionTransaction) -> None:
    """Run `before_commit` listeners, release savepoints and flush, but do not commit.

    Afterwards the session rejects statements. The public `prepare()` requires `twophase=True`.
    """
    transaction._prepare_impl()


def is_prepared(transaction: SessionTransaction) -> bool:
    """Return True if `prepare_transaction` has succeeded and the transaction is still open."""
    return _get_state(transaction) == "PREPARED"


def is_committed(transaction: SessionTransaction) -> bool:
    """Return True if a transaction that is about to close has committed."""
    return _get_state(transaction) == "COMMITTED"


def is_beginning(transaction: SessionTransaction) -> bool:
    """Return True while a transaction begins on a connection, and runs its listeners."""
    return _get_state(transaction) == "PROVISIONING_CONNECTION"


def has_ended(transaction: SessionTransaction) -> bool:
    """Return True if a transaction is closed, or a failed flush has rolled it back."""
    return _get_state(transaction) in ("CLOSED", "DEACTIVE")


def _get_state(transaction: SessionTransaction) -> str:
    return transaction._state.name


def is_flushing(session: Session) -> bool:
    """Return True during a flush."""
    return session._flushing


def get_write_bind(session: Session, clause: ClauseElement) -> Engine | Connection:
    """Return the bind of a write. The routing session in SQLAlchemy's manual tests `_flushing`."""
    was_flushing, session._flushing = session._flushing, True
    try:
        return session.get_bind(None, clause=clause)
    finally:
        session._flushing = was_flushing


def is_in_block(target: Session | Connection) -> bool:
    """Return True inside `with target.begin()`."""
    return target._trans_context_manager is not None


def list_shards(session: Session) -> list[Engine | Connection]:
    """Return the binds of a `ShardedSession`, or none for another session."""
    return list(getattr(session, "_ShardedSession__shards", {}).values())


def set_default_options(root: SessionTransaction, get: Callable[[Any], dict[str, Any]]) -> None:
    """Apply the execution options `get(bind)` to each connection that a transaction acquires."""
    acquire = root._connection_for_bind

    def acquire_with_defaults(bind: Any, execution_options: Any) -> Connection:
        defaults = {} if bind in root._connections else get(bind)
        return acquire(bind, {**defaults, **(execution_options or {})})

    vars(root)["_connection_for_bind"] = acquire_with_defaults


def wrap_to_join_outermost(root: SessionTransaction) -> Callable[[Any, Any], Connection]:
    """Return an `ACQUIRE_CONNECTION` with which "rollback_only" does not join a savepoint."""
    acquire = root._connection_for_bind

    def acquire_outermost(bind: Any, execution_options: Any) -> Connection:
        entries = root._connections
        if bind in entries:
            return acquire(bind, execution_options)
        try:
            return acquire(bind, execution_options)
        finally:  # the session has also begun if an `after_begin` listener fails
            if bind in entries and isinstance(entries[bind][1], NestedTransaction):
                entry = bind, bind.get_transaction(), *entries[bind][2:]
                entries[bind] = entries[bind.engine] = entry

    return acquire_outermost


def observe_deletions(
    session: Session, delete: Callable[[], Any], observe: Callable[[Any], object]
) -> Any:
    """Call `delete`, and pass the state of each object that it marks as deleted to `observe`."""
    count = len(session._deleted)
    result = delete()
    for state in islice(reversed(session._deleted), max(len(session._deleted) - count, 0)):
        observe(state)
    return result


def replace_get(session: Session, get: Callable[..., Any]) -> None:
    """Make `session.get` call a function, with the session as its first argument."""
    vars(session)["get"] = partial(get, session)


def restore_get(session: Session, get: Callable[..., Any]) -> None:
    """Undo `replace_get`, if that function is still in place."""
    if getattr(session.get, "func", None) is get:
        del vars(session)["get"]


@contextmanager
def replace_lookup(session: Session, get: Callable[..., Any]) -> Iterator[None]:
    """Replace `get` of a session's identity map in the block, unless an outer block has."""
    attributes = vars(session.identity_map)
    is_outermost = attributes.setdefault("get", get) is get
    try:
        yield
    finally:
        if is_outermost:
            del attributes["get"]


def call_muted(session: Session, event: str, function: Callable[..., None], *args: Any) -> None:
    """Call a function, and keep one session's listeners of an event from running meanwhile."""
    dispatch = session.dispatch
    listeners = getattr(dispatch, event)
    setattr(dispatch, event, lambda *_: None)
    try:
        function(*args)
    finally:
        setattr(dispatch, event, listeners)


def commit_reversibly(root: SessionTransaction) -> None:
    """Commit a prepared transaction without `after_commit`, so that `undo_ended` can undo it."""
    deleted = dict(root._deleted) if root._deleted else None
    call_muted(root.session, "after_commit", SessionTransaction.commit, root)
    if deleted:
        root._deleted.update(deleted)


def undo_ended(roots: list[SessionTransaction]) -> None:
    """Restore the objects as if a session's ended transactions were one that is rolled back."""
    merged = roots[-1]
    for root in reversed(roots[:-1]):
        merged._new.update(root._new)
        merged._deleted.update(root._deleted)
        merged._key_switches.update(root._key_switches)
    for state in list(merged._deleted):
        if state in merged._new or state.key is None:
            del merged._deleted[state]
        elif state.session_id is None:  # the commit has detached it
            state.session_id = merged.session.hash_key
    merged._restore_snapshot()


def deactivate_savepoints(connection: Connection) -> None:
    """Keep SQLAlchemy from rolling back to savepoints whose transaction the server has ended."""
    savepoint = connection.get_nested_transaction()
    while savepoint is not None:
        savepoint.is_active = False
        savepoint = savepoint._previous_nested


def set_connection_class(connection: Connection, subclass: type[Connection]) -> None:
    """Change the class of a connection, unless it has one of the application's."""
    if type(connection) is Connection:
        connection.__class__ = subclass


def wrap_dialect_method(
    dialect: Dialect, name: str, wrapper: Callable[..., Any], *args: object
) -> None:
    """Replace a method, if the dialect has it. `wrapper` first receives the method and `args`."""
    if hasattr(dialect, name):
        vars(dialect)[name] = partial(wrapper, getattr(dialect, name), *args)


def replace_checkout(pool: Pool, check_out: Callable[[], Any]) -> None:
    """Replace `connect` of one pool, unless it has been replaced."""
    vars(pool).setdefault("connect", check_out)


def list_pool_listeners(pool: Pool) -> list[tuple[object, ...]]:
    """Return the listeners of each of a pool's events."""
    return [tuple(getattr(pool.dispatch, name)) for name in _POOL_EVENTS]


def recreate_pool(pool: Pool, create: Callable[..., Pool]) -> Pool:
    """Run `pool.recreate()` with a function in place of the pool's class.

    The limits have no public getters or setters, but `recreate` passes them to the class.
    """

    def new(_: type, *args: Any, **options: Any) -> Pool:
        return create(*args, **options)

    template = copy.copy(pool)
    template.__class__ = type(type(pool).__name__, (type(pool),), {"__new__": new})
    return template.recreate()


def read_pool_arguments(pool: Pool) -> dict[str, Any]:
    """Return the keyword arguments with which a pool was created, or none if they are unknown."""
    arguments: dict[str, Any] = {}

    def record(*_: object, **options: Any) -> Pool:
        arguments.update(options)
        return object.__new__(type(pool))

    try:
        recreate_pool(pool, record)
    except AttributeError, TypeError:  # a custom pool that recreates itself in another way
        return {}
    return arguments


def expire_pool(pool: Any) -> None:
    """Replace each existing connection at its next checkout, as after a disconnect."""
    pool._invalidate(None)


def get_max_overflow(pool: QueuePool) -> int:
    """Return the pool's `max_overflow`, which is negative if it has no limit."""
    return pool._max_overflow


def cap_at_pool_limit(pool: Pool, count: int) -> int:
    """Return `count`, or the pool's maximum number of connections if that is lower."""
    arguments = read_pool_arguments(pool)
    size: int = arguments.get("pool_size", 0)
    overflow: int = arguments.get("max_overflow", -1)
    return int(count if size == 0 or overflow < 0 else min(size + overflow, count))


def is_exhausted(pool: Pool) -> bool:
    """Return True if a checkout would have to wait for a connection to be returned."""
    if not isinstance(pool, QueuePool):
        return False
    return 0 <= pool._max_overflow <= pool.overflow() and pool.checkedin() == 0


def call_before_connect(pool: Pool, function: Callable[[], None]) -> None:
    """Call a function before this pool, but no copy of it, opens a connection.

    The only public event at that time, `do_connect`, does not fire for an engine with a `creator`.
    """
    create = pool._invoke_creator

    def connect(entry: ConnectionPoolEntry) -> Any:
        function()
        return create(entry)

    vars(pool)["_invoke_creator"] = connect


def prefer_open_connections(pool: QueuePool) -> None:
    """Make a checkout use an idle connection, if there is one, before it fills an empty entry."""
    get = pool._do_get

    def get_open() -> ConnectionPoolEntry:
        entry = get()
        if entry.dbapi_connection is not None:
            return entry
        return _exchange_entry(pool, entry, newest=pool._pool.use_lifo) or entry

    vars(pool)["_do_get"] = get_open


def count_connections(pool: QueuePool) -> int:
    """Count the connections that are idle, in use or being opened."""
    with _lock_queue(pool) as entries:
        empty = sum(entry.dbapi_connection is None for entry in list(entries))
        return pool.size() + pool.overflow() - empty


def take_idle_connection(pool: QueuePool) -> ConnectionPoolEntry | None:
    """Remove the connection that has been idle longest, if any. The caller must close it.

    An empty entry takes its place, since a checkout that has found the pool full waits for one.
    A connection that may be inherited stays, because closing it would end the parent's session.
    """
    empty = sqlalchemy.pool.base._ConnectionRecord(pool, connect=False)
    return _exchange_entry(pool, empty, newest=False, opened_since=get_start_time())


def close_idle_connection(entry: Any) -> None:
    """Close a connection as `pool_recycle` does; `close()` may wait forever for a silent server."""
    entry._ConnectionRecord__close(terminate=True)


def _exchange_entry(
    pool: QueuePool, empty: ConnectionPoolEntry, *, newest: bool, opened_since: float = 0.0
) -> ConnectionPoolEntry | None:
    """Put an empty entry in the place of an idle connection, if any, and return that one."""
    with _lock_queue(pool) as entries:
        indexes = range(len(entries))
        for index in reversed(indexes) if newest else indexes:
            entry = entries[index]
            if entry.dbapi_connection is not None and cast(Any, entry).starttime >= opened_since:
                entries[index] = empty
                return entry
    return None


@contextmanager
def _lock_queue(pool: QueuePool) -> Iterator[MutableSequence[ConnectionPoolEntry]]:
    """Yield the entries that are checked in, oldest first. The block must not wait."""
    queue: Any = pool._pool
    if hasattr(queue, "mutex"):
        with queue.mutex:
            yield queue.queue
    else:
        yield queue._queue._queue


def replace_proxy(connection: Connection, proxy: Any) -> None:
    """Make an open connection use another object in place of the pool's proxy."""
    if not (connection.closed or connection.invalidated):
        connection._dbapi_connection = proxy


def can_track_transaction(adapter: Any) -> bool:
    """Return True if the DBAPI adapter of asyncpg has its modes and transaction where expected."""
    names = ("_transaction", "isolation_level", "readonly", "deferrable")
    return all(map(partial(hasattr, adapter), names))


def get_statement_lock(adapter: Any) -> Any:
    """Return the lock that the adapter holds during a statement, or None if it is missing."""
    return getattr(adapter, "_execute_mutex", None)


def track_transaction(adapter: Any, transaction: object) -> None:
    """Tell the adapter that an asyncpg transaction is open, or with None that it has ended."""
    adapter._transaction = transaction
    if hasattr(adapter, "_started"):  # before SQLAlchemy 2.1
        adapter._started = transaction is not None


class BaseProxy:
    """Base class of a substitute for the pool's proxy, whose `close` receives every close."""

    def close(self) -> None:
        raise NotImplementedError

    def _close_special(self, transaction_reset: bool = False) -> None:
        self.close()


def has_custom_creator(pool: Pool) -> bool:
    """Return True if the application, instead of the dialect, opens the pool's connections."""
    return getattr(pool._invoke_creator, "__module__", "") != "sqlalchemy.engine.create"


def find_refreshed_state(context: ExecutionContext | None) -> InstanceState[Any] | None:
    """Return the object whose attributes a statement reloads, if that is known."""
    options = getattr(context, "execution_options", {}).get("_sa_orm_load_options")
    return getattr(options, "_refresh_state", None)
