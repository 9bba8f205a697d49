"""Make the PostgreSQL connection that a session holds equivalent to a checkout, for other work.

A plain SET outlives the session's transaction, so the outbox and other sessions would inherit its
search path and role. SET LOCAL overrides both in the branch, until the session's next statement.
The session's schemas stay at the end of the path, for the tables that only a tenant has.
"""

from __future__ import annotations

import logging
from contextlib import closing
from functools import cache
from typing import Any, NamedTuple

from sqlalchemy import Connection, Dialect, Engine, Pool

from syncpoint.adapter import ConfigurationError
from syncpoint.coordinator.runtime.log_setup import emit

from .handover import LocalSettings, histories, use_driver
from .interface import Statement
from .shared_connection import LIBPQ_IDLE
from .sqlalchemy_compat import has_custom_creator

logger = logging.getLogger("syncpoint.postgres")

_INITIAL = "syncpoint.initial_settings"
"""In a connection's `info`: its search path and role when it was new."""
_SERVER_DEFAULTS = (None, None)  # `set_config` resets a setting for NULL
_INHERITED = ("search_path", "role", "default_transaction_read_only")
_READ_STATE = """
SELECT current_setting('search_path'), current_setting('role'), current_schemas(false)::text[],
       (SELECT oid FROM pg_class
         WHERE oid = to_regclass('syncpoint_outbox') AND has_any_column_privilege(oid, 'INSERT')),
       (SELECT reset_val FROM pg_settings WHERE name = 'search_path'),
       current_setting('default_transaction_read_only')::boolean AND NOT (
           SELECT reset_val::boolean FROM pg_settings WHERE name = 'default_transaction_read_only')
"""


class _State(NamedTuple):
    search_path: str
    role: str
    schemas: list[str]
    outbox: int | None
    """The oid of the outbox table on the path, if the role may write to it."""
    default_path: str
    is_read_only: bool
    """True if SET, not the server's configuration, has made new transactions read-only."""


def check_out(pool: Pool, dialect: Dialect) -> Any:
    """Return a connection of the pool, and record the settings of a new one."""
    proxy = type(pool).connect(pool)
    if _INITIAL not in proxy.info:
        is_needed = _allows_sharing(pool, dialect) and _has_custom_setup(pool, dialect)
        try:
            proxy.info[_INITIAL] = _read_initial(proxy) if is_needed else _SERVER_DEFAULTS
        except BaseException as error:
            proxy.invalidate(error)
            raise
    return proxy


def _has_custom_setup(pool: Pool, dialect: Dialect) -> bool:
    """Return True if the application may run SET on new connections, which RESET would undo."""
    listeners = (*pool.dispatch.connect, *dialect.dispatch.do_connect)
    built_in = ("sqlalchemy.engine.", "sqlalchemy.util.", "syncpoint.")
    return has_custom_creator(pool) or not all(_is_from(each, *built_in) for each in listeners)


def _read_initial(proxy: Any) -> tuple[str, ...]:
    was_idle = _is_idle(proxy.driver_connection)
    values = []
    with closing(proxy.cursor()) as cursor:
        for name in ("search_path", "role"):
            cursor.execute(f"SHOW {name}")  # takes no snapshot in a listener's open transaction
            values.append(cursor.fetchone()[0])
    if was_idle:
        proxy.commit()
    return tuple(values)


def _is_idle(driver: Any) -> bool:
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return not driver.is_in_transaction()
    return bool(driver.info.transaction_status == LIBPQ_IDLE)


def _is_from(listener: object, *packages: str) -> bool:
    return str(getattr(listener, "__module__", "")).startswith(packages)


def _allows_sharing(pool: Pool, dialect: Dialect) -> bool:
    only_counts = all(_is_from(each, "opentelemetry.") for each in pool.dispatch.checkout)
    return dialect.name == "postgresql" and only_counts


def can_replace_checkout(held: Connection, engine: Engine) -> bool:
    """Return False if a checkout could differ from the connection in more than its settings.

    Listeners of a checkout may select a tenant. On MySQL its caller may also choose an isolation
    level, which is too late once the branch has begun.
    """
    if _is_read_only(held) and not _is_read_only(engine):
        return False
    return held.dialect is engine.dialect and _allows_sharing(engine.pool, engine.dialect)


def _is_read_only(bind: Connection | Engine) -> bool:
    return bool(bind.get_execution_options().get("postgresql_readonly"))


def separate_settings(
    held: Connection, settings: LocalSettings, participant: str
) -> tuple[LocalSettings, LocalSettings]:
    """Return the settings for other work, and those for the connection's own next statement.

    `settings` is the result of `hand_over_connection`.

    Raises:
        ConfigurationError: The connection's transactions have been made read-only.
    """
    was_examined = held in histories and histories[held].statements
    if was_examined and not any(name in _INHERITED for _, (name, _) in settings):
        return (), settings
    if not _is_idle(held.connection.driver_connection):  # beginning the branch deals with that
        return (), settings
    with use_driver(held) as driver, closing(driver.cursor()) as cursor:
        own = _read_state(cursor)
        overrides = _choose_overrides(held, cursor, own, participant)
        driver.commit()
    if own.is_read_only:
        raise ConfigurationError("a read-only connection cannot be shared")
    if not overrides:
        return (), settings
    # The role comes last, because it may lack the privilege to change the other settings.
    values = dict(parameters for _, parameters in settings)
    path, role = values.get("search_path", own.search_path), values.get("role", own.role)
    return overrides, [*settings, _set_config(held.dialect, path, role)]


def _choose_overrides(
    held: Connection, cursor: Any, own: _State, participant: str
) -> LocalSettings:
    """Try the connection's initial settings in the cursor's transaction."""
    initial = held.info.get(_INITIAL, _SERVER_DEFAULTS)
    unchanged = (own.default_path, "none") if initial == _SERVER_DEFAULTS else initial
    if own.is_read_only or (own.search_path, own.role) == unchanged:
        return ()
    cursor.execute(*_set_config(held.dialect, *initial))
    fresh = _read_state(cursor)
    path = ", ".join(map(_quote, dict.fromkeys(fresh.schemas + own.schemas))) or "''"
    # Unlike `set_config`, SET takes no snapshot, so other work can still choose an isolation level.
    set_path = f"SET LOCAL search_path = {path}"
    if own.outbox and not fresh.outbox:
        cursor.execute(set_path)
        if not _read_state(cursor).outbox:  # only the session's role can send
            return ()
    elif own.outbox and own.outbox != fresh.outbox:
        _warn_of_two_outboxes(participant)
    return [(set_path, None), (f"SET LOCAL ROLE {_quote(fresh.role)}", None)]


def _read_state(cursor: Any) -> _State:
    cursor.execute(_READ_STATE)
    return _State(*cursor.fetchone())


def _set_config(dialect: Dialect, search_path: str | None, role: str | None) -> Statement:
    markers = ("$1", "$2") if dialect.driver == "asyncpg" else ("%s", "%s")
    query = "SELECT set_config('search_path', {}, true), set_config('role', {}, true)"
    return query.format(*markers), (search_path, role)


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


@cache
def _warn_of_two_outboxes(participant: str) -> None:
    message = (
        "a session of {participant} has set a search_path that leads to another outbox table than "
        "its engine's. send() writes to the engine's table until that session's first statement in "
        "the transaction. Fix: drop the table that no relay reads, or call session.connection() "
        "first to use the session's table"
    )
    emit(logger, logging.WARNING, "two-outboxes", message, participant=participant)
