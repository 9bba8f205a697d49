"""Refuse a transaction's writes to further aliases, until the setting says which of them join."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db.backends.base.base import NO_DB_ALIAS

from syncpoint.coordinator.errors import TransactionAborted, add_advice, usage_error
from syncpoint.coordinator.runtime.frames import is_in_log_handler
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.coordinator.transaction.transaction import RunningTransaction
from syncpoint.participants.orm.django.unenlisted import uses_cache
from syncpoint.participants.orm.watched_databases import is_certain_write

from .project import require_project


def watch_other_alias(connection: Any, **_: object) -> None:
    """Receive `connection_created`, and check the statements of an alias without a participant."""
    is_other = connection.alias not in (NO_DB_ALIAS, *require_project().databases)
    if is_other and _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # a wrapper's block pops the last one


def _execute(
    execute: Callable[..., Any], statement: Any, params: Any, many: bool, call: Any
) -> Any:
    transaction = active_transaction()
    if isinstance(transaction, RunningTransaction):
        _check_statement(transaction, call["connection"], str(statement))
    return execute(statement, params, many, call)


def _check_statement(transaction: RunningTransaction, connection: Any, statement: str) -> None:
    [main_database] = require_project().databases.values()
    if main_database not in transaction.engine.participants.configured:
        return  # the transaction of another coordinator
    if not is_certain_write(statement, connection.vendor):
        return
    if uses_cache(connection, statement) or is_in_log_handler():
        return
    alias = connection.alias
    reason = (
        f"a write to Django's alias {alias!r} would commit on its own, outside the transaction. "
        f"Fix: set SYNCPOINT['databases'] = [{alias!r}], so that it joins. To keep all further "
        "aliases out of transactions, set that key to []"
    )
    abort = TransactionAborted(reason, transaction_id=transaction.id_in_logs)
    transaction.doom(add_advice(abort, reason))
    raise usage_error(reason)
