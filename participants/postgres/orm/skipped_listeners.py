"""Find the tenant that an engine's `connect` listeners select.

With an engine on asyncpg or psycopg2, `connection()` is not from the engine, and skips them. Most
such listeners only register types, so the check is of their effect on a connection.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.util import greenlet_spawn

from syncpoint.adapter import run_in_thread

# The server does not list custom settings, so their names are taken from their usual readers.
_READ_SETTINGS = r"""
SELECT name, coalesce(current_setting(name, true), '') FROM (
    SELECT (regexp_matches(source, 'current_setting\(''(\w+\.[\w.]+)''', 'g'))[1] FROM (
        SELECT pg_get_expr(polqual, polrelid) FROM pg_catalog.pg_policy
        UNION SELECT pg_get_expr(polwithcheck, polrelid) FROM pg_catalog.pg_policy
        UNION SELECT pg_get_expr(adbin, adrelid) FROM pg_catalog.pg_attrdef
        UNION SELECT prosrc FROM pg_catalog.pg_proc WHERE oid >= 16384
    ) AS sources (source)
    UNION VALUES ('search_path'), ('role')
) AS names (name)
"""


async def list_tenant_settings(engine: Engine) -> list[str]:
    """Open a connection, and return the settings that the listeners change to choose rows."""
    probe = partial(_probe, engine)
    return await (greenlet_spawn(probe) if engine.dialect.is_async else run_in_thread(probe))


def _probe(engine: Engine) -> list[str]:
    proxy = engine.pool.recreate().connect()  # the engine's own pool may be exhausted
    try:
        with closing(proxy.cursor()) as cursor:
            configured = _read_settings(cursor)
            cursor.execute("RESET ALL")
            cursor.execute("RESET ROLE")
            defaults = _read_settings(cursor)
    finally:
        proxy.invalidate()
    return sorted(name for name, value in configured.items() if defaults.get(name) != value)


def _read_settings(cursor: Any) -> dict[str, str]:
    cursor.execute(_READ_SETTINGS)
    return dict(cursor.fetchall())
