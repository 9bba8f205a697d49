"""Decide whether other work may use the PostgreSQL connection that a session holds.

A plain SET outlives the session's transaction, so that work inherits it. Other sessions may rely
on this to see only a tenant's rows. A second connection is therefore used only if `send()` begins
the branch and cannot reach the outbox, or if the connection is read-only and selects no tenant.
"""

from __future__ import annotations

from contextlib import closing
from contextvars import ContextVar
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine

from .local_settings import build_settings, use_driver
from .participant_pool import is_defined_in, sets_up_connections
from .shared_connection import LIBPQ_IDLE
from .state import LocalSettings, ORMConnectionState

is_for_outbox: ContextVar[bool] = ContextVar("syncpoint_is_for_outbox", default=False)
"""True during a checkout for `send()`."""

_READ_STATE = """
SELECT setting, setting <> reset_val, current_setting('role'), current_schemas(false)::text[],
       (SELECT nspname::text FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
         WHERE pg_class.oid = to_regclass('syncpoint_outbox')
           AND has_any_column_privilege(pg_class.oid, 'INSERT')),
       (SELECT count(*) FROM pg_class WHERE relname = 'syncpoint_outbox'),
       current_setting('transaction_read_only')::boolean
  FROM pg_settings WHERE name = 'search_path'
"""


class _State(NamedTuple):
    search_path: str
    has_changed_path: bool
    role: str
    schemas: list[str]
    outbox_schema: str | None
    """The schema of the first outbox table on the path, if the role may write to that table."""
    outbox_count: int
    is_read_only: bool


def allows_sharing(engine: Engine) -> bool:
    """Return False if a held connection can never replace a checkout.

    Listeners of a checkout may select a tenant. On MySQL its caller may also choose an isolation
    level, which is too late once the branch has begun.
    """
    only_counts = all(
        is_defined_in(each, "opentelemetry.") for each in engine.pool.dispatch.checkout
    )
    return engine.dialect.name == "postgresql" and only_counts


def find_conflicting_settings(
    held: Connection, engine: Engine, settings: LocalSettings
) -> LocalSettings:
    """Return nothing if a connection can be shared, or else the statements for its path and role.

    `settings` is the result of `hand_over_connection`.
    """
    names = {name for _, (name, _) in settings}
    was_examined = (history := ORMConnectionState.of(held).history) and history.statements
    may_miss_outbox = is_for_outbox.get() and (not was_examined or names & {"search_path", "role"})
    has_read_only_option = _is_read_only(held) and not _is_read_only(engine)
    if not (may_miss_outbox or has_read_only_option or "default_transaction_read_only" in names):
        return ()
    if not _is_idle(held.connection.driver_connection):  # beginning the branch deals with that
        return ()
    with use_driver(held) as driver, closing(driver.cursor()) as cursor:
        own = _read_state(cursor)
        if is_for_outbox.get():
            has_conflict = own.is_read_only or _misses_outbox(held, cursor, own)
        else:
            has_custom_setting = any("." in name for name in names)
            selects_tenant = own.has_changed_path or own.role != "none" or has_custom_setting
            has_conflict = own.is_read_only and not selects_tenant
        driver.commit()
    if not has_conflict:
        return ()
    return build_settings(held.dialect, {"search_path": own.search_path, "role": own.role})


def _misses_outbox(held: Connection, cursor: Any, own: _State) -> bool:
    """Return True if `send()` would fail, or if SET has removed the shared outbox from the path."""
    if own.outbox_schema is None:
        return own.outbox_count > 0
    if own.outbox_count == 1 or not own.has_changed_path or _may_have_engine_path(held):
        return False
    cursor.execute("SET LOCAL search_path TO DEFAULT")
    shared_schema = _read_state(cursor).outbox_schema
    if shared_schema in (None, own.outbox_schema):
        return False
    # A path with both tables states their order, and another connection would lack the role.
    return shared_schema not in own.schemas and own.role == "none"


def _may_have_engine_path(held: Connection) -> bool:
    """Return True if the path may come from a SET that the engine runs on each new connection."""
    statements = history.statements if (history := ORMConnectionState.of(held).history) else None
    if any("search_path" in statement.lower() for statement, _ in statements or ()):
        return False
    return sets_up_connections(held.engine)


def _read_state(cursor: Any) -> _State:
    cursor.execute(_READ_STATE)
    return _State(*cursor.fetchone())


def _is_idle(driver: Any) -> bool:
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return not driver.is_in_transaction()
    return bool(driver.info.transaction_status == LIBPQ_IDLE)


def _is_read_only(bind: Connection | Engine) -> bool:
    return bool(bind.get_execution_options().get("postgresql_readonly"))
