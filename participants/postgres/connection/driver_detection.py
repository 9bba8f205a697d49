"""Recognize connections of asyncpg and psycopg2, without importing a driver that is not in use."""

from __future__ import annotations

import sys

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.greenlets import is_gevent_active

from .driver import Driver

OTHER_DRIVERS = ("asyncpg", "psycopg2")


def find_driver(candidate: object) -> Driver | None:
    """Return the adapter for a connection of asyncpg or psycopg2, or None for anything else.

    Raises `ConfigurationError` for a psycopg2 connection that would block a gevent worker.
    """
    asyncpg = sys.modules.get("asyncpg")
    if asyncpg is not None and isinstance(candidate, asyncpg.Connection):  # or its pool proxy
        from .asyncpg_driver import AsyncpgDriver

        return AsyncpgDriver(candidate)
    extensions = sys.modules.get("psycopg2.extensions")
    if extensions is not None and isinstance(candidate, extensions.connection):
        from .psycopg2_driver import Psycopg2Driver

        if is_gevent_active() and extensions.get_wait_callback() is None:
            raise ConfigurationError(
                "psycopg2 has no wait callback in this gevent process, so a statement that waits "
                "for a row would block all greenlets, including the one that holds the row: call "
                "psycopg2.extensions.set_wait_callback(psycopg2.extras.wait_select) at startup"
            )
        return Psycopg2Driver(candidate)
    return None
