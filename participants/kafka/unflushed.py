"""Warn of a keyed record that is sent before the UPDATE of its row, and so before the row's lock.

Two transactions can then send in one order, and update the row in the other.
"""

from __future__ import annotations

import logging

from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.transaction.context import active_transaction

logger = logging.getLogger("syncpoint.kafka")


class UnflushedUpdateWarning:
    """The warning of one participant, which is logged once unless its outbox is ordered."""

    def __init__(self, participant: str, *, is_ordered: bool) -> None:
        self._participant = participant
        self._is_needed = not is_ordered

    def check(self, topic: str) -> None:
        """Examine the current transaction's sessions before a keyed record is sent."""
        if not self._is_needed or (transaction := active_transaction()) is None:
            return
        scope = transaction._hooks.sqlalchemy_scope
        if scope is None or (model := scope.find_unflushed_update()) is None:
            return
        self._is_needed = False
        emit(
            logger,
            logging.WARNING,
            "unflushed-update",
            "{participant} sends a keyed record to {topic} while a session has an unflushed update "
            "of {model}, so the records of concurrent transactions may not follow the order of "
            "their updates. Call the session's flush() first, or use mode='outbox' with "
            "ordered=True",
            participant=self._participant,
            topic=topic,
            model=model,
        )
