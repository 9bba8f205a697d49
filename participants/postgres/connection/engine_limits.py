"""Derive a participant's pool limits from those of its SQLAlchemy engine."""

from __future__ import annotations

import copy
from typing import Any

import msgspec


class _DefaultSize(int):
    """The default of `pool_size`, which is distinguishable from an explicit 20."""


DEFAULT_POOL_SIZE: int = _DefaultSize(20)


class PoolLimits(msgspec.Struct, frozen=True):
    """Limits of the pool that a participant's transactions use.

    Attributes:
        size: The maximum number of connections.
        recycle: Seconds after which a connection is not reused, or None for no limit.
        reuses_connections: False if each transaction gets a new connection.
    """

    size: int = int(DEFAULT_POOL_SIZE)
    recycle: float | None = None
    reuses_connections: bool = True


def derive_pool_limits(engine: Any, pool_size: int) -> PoolLimits:
    """Return the limits for a participant. An explicit `pool_size` replaces the engine's.

    More concurrent transactions than an engine has connections could deadlock in two pools.
    """
    if engine is None:
        return PoolLimits(int(pool_size))
    from sqlalchemy.pool import NullPool

    arguments = _read_pool_arguments(engine.pool)
    recycle = arguments.get("recycle", -1)
    recycle = None if recycle < 0 else recycle
    if pool_size is not DEFAULT_POOL_SIZE:
        return PoolLimits(pool_size, recycle)
    size, overflow = arguments.get("pool_size", 0), arguments.get("max_overflow", -1)
    limit = DEFAULT_POOL_SIZE if size == 0 or overflow < 0 else size + overflow
    reuses_connections = not isinstance(engine.pool, NullPool)
    return PoolLimits(int(min(limit, DEFAULT_POOL_SIZE)), recycle, reuses_connections)


def _read_pool_arguments(pool: Any) -> dict[str, Any]:
    """Return the keyword arguments with which a pool was created, or none if they are unknown.

    `max_overflow` and `recycle` have no public getter, but `Pool.recreate` is documented to call
    the pool's class with the same arguments. A copy with a recording subclass receives them.
    """
    arguments: dict[str, Any] = {}

    def record(self: object, *_: object, **keywords: Any) -> None:
        arguments.update(keywords)

    try:
        clone = copy.copy(pool)
        clone.__class__ = type(type(pool).__name__, (type(pool),), {"__init__": record})
        clone.recreate()
    except (AttributeError, TypeError):  # a custom pool that recreates itself in another way
        return {}
    return arguments
