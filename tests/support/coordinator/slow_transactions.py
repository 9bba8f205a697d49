"""Makes transactions count as slow, without waiting."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from syncpoint.coordinator.engine.branch_sessions import BranchSessionLister
from syncpoint.coordinator.engine.work_report import PUBLISH_AFTER_SECONDS
from syncpoint.coordinator.transaction.transaction import RunningTransaction


@contextmanager
def slow_transactions() -> Iterator[None]:
    """List each transaction for a heartbeat just before it commits, as if it were old enough."""
    commit = RunningTransaction.commit

    async def list_and_commit(transaction: RunningTransaction) -> None:
        transaction.engine.reporter._publish_in_flight(
            transaction.loop.time() + 2 * PUBLISH_AFTER_SECONDS, BranchSessionLister({}, {})
        )
        await commit(transaction)

    with patch.object(RunningTransaction, "commit", list_and_commit):
        yield
