"""A copy of an engine's pool, for the connections that a participant hands out.

The callers of transactional functions may hold all connections of the engine's own pool, and the
state of those connections belongs to the application.

The server may have room for only one of the pools. So when a pool and its copies together are at
the engine's limit, each closes an idle connection of another before it opens one. If none is idle,
it exceeds the limit, because waiting could deadlock.

Under steady load on both pools, that costs a login for most checkouts, so they warn. They cannot
keep more connections instead: the server might then refuse another process.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Engine, Pool, QueuePool, event
from sqlalchemy.util.concurrency import greenlet_spawn, in_greenlet

from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.posix import get_start_time, register_at_fork

from . import sqlalchemy_compat
from .state import AttachedState

logger = logging.getLogger("syncpoint.transactional")

WARNING_EVICTIONS_PER_CONNECTION = 4
"""In `EVICTION_PERIOD`. A few bursts may move all connections between pools without a warning."""
EVICTION_PERIOD = 60.0
DISCARD_IF_CHANGED = "syncpoint.discard_if_changed"
"""In the `info` of a connection that must not be reused if its branch changes the session."""
_SAVED_INFO = "syncpoint.saved_info"
_SELECT_NO_TENANT = ("sqlalchemy.engine.", "sqlalchemy.util.", "syncpoint.", "opentelemetry.")

_open_pools: WeakSet[ParticipantPool] = WeakSet()
_inherited: list[Pool | None] = []
"""Kept alive, because a driver may end the parent's sessions when they are garbage collected."""
_lock = threading.Lock()


class ParticipantPool:
    """The copy, which is replaced whenever the engine's pool or its listeners change.

    Args:
        name: The participant's name.
        size: The number of connections that it allows even if the engine has a lower limit.
        enable_reset: Receives each new connection of the driver before the engine's listeners do.
            Without it, a branch must discard a connection whose session it may have changed.
    """

    def __init__(
        self, engine: Engine, name: str, size: int, enable_reset: Callable[[Any], None] | None
    ) -> None:
        self.engine = engine
        self._name = name
        self._size = size
        self._enable_reset = enable_reset
        self._pool: Pool | None = None
        self._source: list[object] = []
        """The pool and the listeners that were copied."""

    def get_pool(self) -> Pool:
        """Return the current copy."""
        original = get_own_pool(self.engine)
        source = [original, *sqlalchemy_compat.list_pool_listeners(original)]
        with _lock:
            previous = self._pool
            if previous is not None and source == self._source:
                return previous
            pool = self._copy(original)
            self._pool = pool
            self._source = source
            _open_pools.add(self)
        if previous is not None:
            previous.dispose()
        return pool

    def _copy(self, original: Pool) -> Pool:
        pool = _recreate(original, self._size)
        if isinstance(original, QueuePool) and isinstance(pool, QueuePool) and original.size() > 0:
            _share_limit(original, original, self._name)
            _share_limit(pool, original, self._name)

        def on_connect(_: object, entry: Any) -> None:
            if self._enable_reset is not None:
                self._enable_reset(entry.driver_connection)

        def close_if_replaced(connection: Any, entry: Any) -> None:
            if connection is not None and pool is not self._pool and pool not in _inherited:
                entry.close()

        event.listen(pool, "connect", on_connect, insert=True)
        event.listen(pool, "reset", _restore_info, insert=True)
        event.listen(pool, "checkin", close_if_replaced)
        if not event.contains(Engine, "engine_disposed", dispose_copies):
            event.listen(Engine, "engine_disposed", dispose_copies)
        return pool

    def connect(self) -> Connection:
        """Return a Connection that has the engine's options and listeners."""
        proxy = self.get_pool().connect()
        try:
            connection = Connection(self.engine, proxy)
        except BaseException:
            proxy.close()
            raise
        if self._enable_reset is None:
            proxy.info[DISCARD_IF_CHANGED] = True
        else:
            saved = {key: (value, _list_contents(value)) for key, value in proxy.info.items()}
            proxy.info[_SAVED_INFO] = saved
        return connection

    def dispose(self) -> None:
        """Close the idle connections now, and the others when they are returned."""
        with _lock:
            self._source = []
            if self.engine.dialect.is_async and not in_greenlet():
                return  # the next checkout closes them
            pool = self._pool
            self._pool = None
            _open_pools.discard(self)
        if pool is not None:
            pool.dispose()

    async def close(self) -> None:
        """Like `dispose`, from a coroutine."""
        await greenlet_spawn(self.dispose)


class PoolState(AttachedState[Pool]):
    """The process in which a pool was first seen, and the limit that it shares with its copies."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.limit: _SharedLimit | None = None


def get_own_pool(engine: Engine) -> Pool:
    """Return the engine's pool; a forked child gets a new one, so that no session is shared."""
    if PoolState.of(engine.pool).pid != os.getpid():
        _inherited.append(engine.pool)
        engine.dispose(close=False)
        PoolState.of(engine.pool).pid = os.getpid()
    return engine.pool


def sets_up_connections(engine: Engine) -> bool:
    """Return True if the application's code runs on each new connection, and so may send a SET."""
    listeners = (*engine.pool.dispatch.connect, *engine.dialect.dispatch.do_connect)
    return sqlalchemy_compat.has_custom_creator(engine.pool) or may_select_tenant(listeners)


def starts_with_defaults(engine: Engine) -> bool:
    """Return True if no code of the application prepares the engine's connections."""
    return not (may_select_tenant(engine.pool.dispatch.checkout) or sets_up_connections(engine))


def may_select_tenant(listeners: Iterable[object]) -> bool:
    return not all(is_defined_in(each, *_SELECT_NO_TENANT) for each in listeners)


def is_defined_in(listener: object, *packages: str) -> bool:
    return str(getattr(listener, "__module__", "")).startswith(packages)


def _recreate(pool: Pool, size: int) -> Pool:
    """Copy a pool, with room for at least `size` connections."""

    def create(*args: Any, **options: Any) -> Pool:
        overflow = options.get("max_overflow", -1)
        if overflow >= 0 and options["pool_size"] > 0:
            options["pool_size"] = max(options["pool_size"], size - overflow)
        return type(pool)(*args, **options)

    return sqlalchemy_compat.recreate_pool(pool, create)


def _share_limit(pool: QueuePool, original: QueuePool, participant: str) -> None:
    """Make an engine's pool, or a copy of it, count the others' connections before it connects."""
    if PoolState.of(pool).limit is None:
        shared = PoolState.of(original).limit or _SharedLimit(original, participant)
        PoolState.of(pool).limit = shared
        sqlalchemy_compat.call_before_connect(pool, partial(shared.make_room, pool, original))
        # Otherwise the pools would keep closing each other's connections, even under light load.
        sqlalchemy_compat.prefer_open_connections(pool)


class _SharedLimit:
    """The connection limit of an engine's pool and its copies. It keeps none of them alive."""

    def __init__(self, original: QueuePool, participant: str) -> None:
        self._participant = participant
        self._limit = original.size() + max(sqlalchemy_compat.get_max_overflow(original), 0)
        self._evictions: deque[float] = deque(maxlen=WARNING_EVICTIONS_PER_CONNECTION * self._limit)
        """The times at which the pools last closed each other's connections."""
        self._has_warned = False

    def make_room(self, pool: QueuePool, original: QueuePool) -> None:
        """Close another pool's idle connection if the one that `pool` opens exceeds the limit."""
        with _lock:
            copies = [each._pool for each in _open_pools if each.engine.pool is original]
            counts = {
                each: sqlalchemy_compat.count_connections(each)
                for each in (original, *copies)
                if isinstance(each, QueuePool)
            }
            if pool not in counts or sum(counts.values()) <= self._limit:
                return
            del counts[pool]
            others = sorted(counts, key=counts.__getitem__, reverse=True)
            idle = map(sqlalchemy_compat.take_idle_connection, others)
            if (entry := next(filter(None, idle), None)) is None:
                return
            self._evictions.append(monotonic())
            warns = self._evicts_frequently and not self._has_warned
            self._has_warned |= warns
        sqlalchemy_compat.close_idle_connection(entry)
        if warns:
            self._warn()

    @property
    def _evicts_frequently(self) -> bool:
        times = self._evictions
        return len(times) == times.maxlen and monotonic() - times[0] < EVICTION_PERIOD

    def _warn(self) -> None:
        message = (
            "the engine of {participant} and the participant's pool keep closing each other's "
            "connections to share a limit of {limit}, so many requests wait for a login. Fix: add "
            "pool_size to max_overflow of the engine, and allow for that in max_connections; or "
            "use auto_enlist, which needs only one pool"
        )
        emit(
            logger,
            logging.WARNING,
            "pools-reconnecting",
            message,
            participant=self._participant,
            limit=self._limit,
        )


def _list_contents(value: Any) -> list[object]:
    value = getattr(value, "__dict__", None) or value
    if isinstance(value, dict):
        return [*value, *value.values()]
    return list(value) if isinstance(value, list | set) else []


def _restore_info(_: object, entry: Any, __: object) -> None:
    """Reset `info` with the session, because listeners record there what they need not repeat."""
    if entry is None or (saved := entry.info.pop(_SAVED_INFO, None)) is None:
        return
    entry.info.clear()
    for key, (value, contents) in saved.items():
        entry.info[key] = value
        if list(map(id, contents)) != list(map(id, _list_contents(value))):
            entry.invalidate(soft=True)  # the value may be shared, so it cannot be changed back


def dispose_copies(engine: Engine) -> None:
    """Close the connections of every participant's copy of the engine's pool."""
    with _lock:
        copies = [each for each in _open_pools if each.engine.pool is engine.pool]
    for each in copies:
        each.dispose()


def _forget_parent() -> None:
    get_start_time()  # so that all later connections count as the child's own
    for each in _open_pools:
        _inherited.append(each._pool)
        each._pool = None
    _open_pools.clear()
    _lock.release()


register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_forget_parent)
