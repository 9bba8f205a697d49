"""Derive a participant's pool limits from those of its SQLAlchemy engine."""

from __future__ import annotations

import copy
import logging
from typing import Any

import msgspec

from syncpoint.coordinator.runtime.log_setup import log_event

from .driver_session import OTHER_DRIVERS

logger = logging.getLogger("syncpoint.postgres")


class _DefaultSize(int):
    """The default of `pool_size`, which is distinguishable from an explicit 20."""


DEFAULT_POOL_SIZE: int = _DefaultSize(20)
_SQLALCHEMY_DEFAULTS = {"pool_size": 5, "max_overflow": 10, "timeout": 30}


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


def derive_pool_limits(name: str, engine: Any, pool_size: int) -> PoolLimits:
    """Return the limits for a participant, and warn once about those that cannot be kept.

    Args:
        name: The participant's name.
        engine: Its SQLAlchemy engine, or None.
        pool_size: Its `pool_size`. An explicit one replaces the engine's size and pool class.
    """
    if engine is None:
        return PoolLimits(int(pool_size))
    from sqlalchemy.pool import NullPool, QueuePool

    pool = engine.pool
    arguments = _read_pool_arguments(pool)
    recycle = arguments.get("recycle", -1)
    recycle = None if recycle < 0 else recycle
    if pool_size is not DEFAULT_POOL_SIZE:
        return PoolLimits(pool_size, recycle)
    if isinstance(pool, NullPool):
        _warn(name, engine, "NullPool is applied, so each transaction opens a connection")
        return PoolLimits(recycle=recycle, reuses_connections=False)
    if not isinstance(pool, QueuePool) or not arguments.keys() >= _SQLALCHEMY_DEFAULTS.keys():
        problem = f"the limits of a {type(pool).__name__} cannot be read"
        _warn(name, engine, f"{problem}, so transactions use up to {DEFAULT_POOL_SIZE} connections")
        return PoolLimits(recycle=recycle)
    is_unlimited = arguments["pool_size"] == 0 or arguments["max_overflow"] < 0
    limit = arguments["pool_size"] + arguments["max_overflow"]
    size = DEFAULT_POOL_SIZE if is_unlimited else min(limit, DEFAULT_POOL_SIZE)
    changed = {key for key, default in _SQLALCHEMY_DEFAULTS.items() if arguments[key] != default}
    if engine.dialect.driver in OTHER_DRIVERS:
        if changed - {"timeout"} and not is_unlimited:
            _warn_about_additional_connections(name, limit, size)
    elif changed:
        _warn(
            name,
            engine,
            f"transactions use up to {size} connections (the engine's pool_size + max_overflow, "
            f"at most {DEFAULT_POOL_SIZE}), and wait for one until their own timeout instead of "
            "pool_timeout",
        )
    return PoolLimits(int(size), recycle)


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


def _warn_about_additional_connections(name: str, limit: int, size: int) -> None:
    message = (
        "participant %s can exceed its engine's limit of %d connections: sessions use the engine's "
        "pool, but up to four connections that complete branches, and up to %d for connection(), "
        "need psycopg 3 and are in addition. Give PostgreSQL(..., pool_size=N) to limit concurrent "
        "transactions and silence this warning"
    )
    log_event(logger, logging.WARNING, "engine-pool", message, name, limit, size, participant=name)


def _warn(name: str, engine: Any, applied: str) -> None:
    if engine.dialect.driver in OTHER_DRIVERS:  # its sessions do come from its own pool
        return
    message = (
        "participant %s keeps its psycopg 3 connections in a pool of its own, because waiting in "
        "the engine's pool could deadlock: %s. These connections, and up to four that complete "
        "branches, are in addition to the engine's. Give PostgreSQL(..., pool_size=N) to choose "
        "the limit and silence this warning"
    )
    log_event(logger, logging.WARNING, "engine-pool", message, name, applied, participant=name)
