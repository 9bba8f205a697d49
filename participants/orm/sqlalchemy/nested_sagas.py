"""Report the sagas and events of a `Session.begin_nested()` block that is rolled back.

SQLAlchemy delays SAVEPOINT until the session's next statement, so this follows the session's events
instead of the statements. The session need not have joined the transaction yet.
"""

from __future__ import annotations

from sqlalchemy.orm import Session, SessionTransaction

from syncpoint.coordinator.transaction.context import active_transaction

from ..savepoint_warnings import SavepointSagas

_ATTRIBUTE = "syncpoint_sagas"
"""Holds a block's `SavepointSagas`. A weak dictionary's value would keep its key alive."""


def watch_block(nested: SessionTransaction) -> None:
    """Follow a block that has just begun."""
    if (transaction := active_transaction()) is not None:
        setattr(nested, _ATTRIBUTE, SavepointSagas(transaction))


def on_rollback(session: Session) -> None:
    """Handle `after_rollback`, during which a block is still the session's innermost one."""
    if sagas := getattr(session.get_nested_transaction(), _ATTRIBUTE, None):
        sagas.note_rollback()
