"""Reject a keyed record that is sent before the UPDATE of its row, and so before the row's lock.

Without an outbox, a record takes its place in the partition at once. Two transactions could then
send in one order, and update the row in the other.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import TransactionAborted, usage_error
from syncpoint.coordinator.transaction.context import active_transaction

from ..orm.direct_writes import SQLALCHEMY_SCOPE


def reject_unflushed_update(participant: str) -> None:
    """Doom the current transaction and raise, if one of its sessions has yet to update a row."""
    transaction = active_transaction()
    if transaction is None or (scope := transaction.adapter_state.get(SQLALCHEMY_SCOPE)) is None:
        return
    if (model := scope.find_unflushed_update()) is not None:
        message = (
            f"{participant} cannot send a keyed record while a session has an unflushed update of "
            f"{model}: the records of concurrent transactions might not follow the order of their "
            "updates. Fix: call the session's flush() first, or use an outbox. If the records need "
            "no order, pass ordered=False to Kafka()"
        )
        transaction.doom(TransactionAborted(message))
        raise usage_error(message)
