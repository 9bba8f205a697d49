"""Warn of a saga that is enqueued in Django's `atomic()`, and runs even if that rolls back."""

from __future__ import annotations

import logging
from functools import lru_cache

from syncpoint.coordinator.runtime.django_connections import list_connections
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.transaction.context import active_transaction, suspended_transaction

logger = logging.getLogger("syncpoint.sagas")

MAX_REPORTED_FUNCTIONS = 1000


def warn_if_in_atomic(function: str) -> None:
    """Log that a saga is enqueued in a plain `atomic()` block, once for each saga function."""
    if active_transaction() is None and suspended_transaction() is None:
        blocks = (block for each in list_connections() for block in each.atomic_blocks)
        if not all(block._from_testcase for block in blocks):
            _warn(function)


@lru_cache(MAX_REPORTED_FUNCTIONS)
def _warn(function: str) -> None:
    message = (
        "{function} was enqueued in Django's atomic() but is not part of it, and runs even if that "
        "block rolls back: enqueue it in a transactional function, or under atomic_requests()"
    )
    emit(logger, logging.WARNING, "enqueued-in-atomic", message, function=function)
