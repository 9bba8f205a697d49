"""Check an ORM's write in a task or thread that has outlived the body of its transaction.

`coordinator.transaction.tasks` has the rules.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, wait

from syncpoint.coordinator.runtime.asyncio_compat import running_loop
from syncpoint.coordinator.transaction import tasks
from syncpoint.coordinator.transaction.context import check_remaining_work
from syncpoint.coordinator.transaction.transaction import GRACE_SECONDS, RunningTransaction

from .interface import load_await


def check_late_write(transaction: RunningTransaction, *, is_async: bool) -> None:
    """Wait for the outcome, and raise `TransactionError` if the write continues aborted work."""
    if tasks.needs_outcome(transaction):
        _wait_for_commit(transaction, is_async=is_async)
    check_remaining_work()
    tasks.record_write(transaction)


def _wait_for_commit(transaction: RunningTransaction, *, is_async: bool) -> None:
    """Wait for the outcome, and raise `TransactionError` unless it is a commit.

    Refusing immediately would store only the task's earlier writes whenever the commit succeeds.
    """
    seconds = transaction.deadline + GRACE_SECONDS - transaction.loop.time()
    if seconds > 0:  # otherwise the caller has stopped waiting too
        ended: Future[object] = Future()
        transaction.after_end(ended.set_result, first=True)  # a later callback may await this task
        # Checked again, because another thread may have run the callbacks just before.
        if tasks.needs_outcome(transaction) and not transaction.has_ended:
            if is_async:
                load_await()(asyncio.wait({asyncio.wrap_future(ended)}, timeout=seconds))
            elif running_loop() is not transaction.loop:  # or the wait would block the commit
                wait([ended], seconds)
    tasks.require_commit(transaction)
