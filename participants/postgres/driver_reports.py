"""Interpret the exceptions and notices of an application's connection, whatever its driver."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg

from syncpoint.coordinator.runtime.log_setup import get_sqlstate
from syncpoint.coordinator.transaction.decorator import is_stale_plan_error

from ..local.adapters import is_instance
from .managed.base import is_transient
from .sql.responses import is_replication_warning, is_retryable


def is_transient_driver_error(error: BaseException) -> bool:
    """Return True for a driver's exception after which a retry may succeed."""
    if isinstance(error, psycopg.Error):
        return is_transient(error)
    has_sqlstate = is_instance(error, "psycopg2", "Error") or is_instance(
        error, "asyncpg", "PostgresError"
    )
    if has_sqlstate and (sqlstate := get_sqlstate(error)):
        return is_retryable(sqlstate) or is_stale_plan_error(error)
    if is_instance(error, "psycopg2", "OperationalError"):
        return True
    if is_instance(error, "psycopg2", "Error"):
        return "connection already closed" in str(error) or "closed the connection" in str(error)
    if is_instance(error, "asyncpg", "InterfaceError"):
        # A pool takes a lost connection back without waiting for its user.
        return "connection is closed" in str(error) or "released back to the pool" in str(error)
    # asyncpg does not wrap the errors of its socket.
    return isinstance(error, OSError) and any(
        frame.f_globals.get("__name__") == "asyncpg.connect_utils"
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


@contextmanager
def collect_replication_warnings(raw: Any) -> Iterator[list[object]]:
    """Yield a list that, after the block, has the warnings about cancelled waits for standbys."""
    warnings: list[object] = []

    def on_notice(notice: object, sqlstate: str | None, source_file: str | None) -> None:
        if is_replication_warning(sqlstate or "", source_file or ""):
            warnings.append(notice)

    def on_asyncpg_notice(_: object, notice: Any) -> None:
        on_notice(notice, notice.sqlstate, notice.server_source_filename)

    def on_psycopg_notice(notice: psycopg.errors.Diagnostic) -> None:
        on_notice(notice, notice.sqlstate, notice.source_file)

    if is_instance(raw, "asyncpg", "Connection"):
        raw.add_log_listener(on_asyncpg_notice)
        try:
            yield warnings
        finally:
            with suppress(Exception):  # its pool has taken a lost connection back
                raw.remove_log_listener(on_asyncpg_notice)
    elif is_instance(raw, "psycopg2.extensions", "connection"):
        from .connection.psycopg2_driver import REPLICATION_WARNING

        notices: list[str] = []
        owners_notices, raw.notices = raw.notices, notices
        try:
            yield warnings
        finally:
            raw.notices = owners_notices
            for notice in notices:
                owners_notices.append(notice)
            warnings += [notice for notice in notices if REPLICATION_WARNING.match(notice)]
    else:
        raw.add_notice_handler(on_psycopg_notice)
        try:
            yield warnings
        finally:
            raw.remove_notice_handler(on_psycopg_notice)
