"""Exempt the reload of a call's own new row from the check for stale reads.

After `add()` and `commit()`, `refresh()` or an expired attribute selects the row by its key. That
cannot miss an earlier call's write; see `coordinator.transaction.stale_reads`. On PostgreSQL its
lock would hide further reads of the table, so the exemption ends with any other statement.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from typing import Any, cast
from weakref import WeakSet

from sqlalchemy.engine.interfaces import ExecutionContext
from sqlalchemy.orm import InstanceState

from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from . import sqlalchemy_compat
from .shared_connection import SharedConnection

_NEW_OBJECTS = "new objects"
"""The key in `adapter_state` of the objects that the call has added to a session."""
_ONE_TABLE = re.compile(r"SELECT [^()]+\sFROM \S+\s+WHERE (?!.*SELECT)", re.DOTALL)
"""Excludes the joins, subqueries and functions that a mapping can add to a reload."""


def note_new_object(transaction: RunningTransaction, state: InstanceState[Any]) -> None:
    """Record an object that a called service adds to a session, and that has no row yet."""
    transaction.adapter_state.setdefault(_NEW_OBJECTS, WeakSet()).add(state)


def note_statement(
    shared: SharedConnection, statement: str, context: ExecutionContext | None
) -> bool:
    """Record the next statement of a called service. Return True if it begins a run of reloads."""
    transaction = cast(CalleeTransaction, shared.transaction)
    if not transaction.tables.needs_reads:
        return False
    was_reloading = shared.is_reloading
    state = sqlalchemy_compat.find_refreshed_state(context)
    shared.is_reloading = (
        state is not None
        and state in transaction.adapter_state.get(_NEW_OBJECTS, ())
        and _ONE_TABLE.match(statement) is not None
    )
    name = shared.database.participant.name
    transaction.tables.reload_checks[name] = partial(_is_only_reloading, shared)
    return not was_reloading and _is_only_reloading(shared)


def note_earlier_reads(shared: SharedConnection) -> None:
    """Note the branch's reads before the locks of a reload join them."""
    # After an error, the application's statement fails too and reports it.
    with suppress(shared.dialect.loaded_dbapi.Error):
        shared.database.note_tables(shared.transaction, shared.proxy)


def _is_only_reloading(shared: SharedConnection) -> bool:
    """Return True if the latest statement is a reload, and SQLAlchemy sees all statements."""
    if not shared.is_reloading or shared.has_raw_use:
        return False
    return not shared.database.has_lent_connection(shared.transaction)
