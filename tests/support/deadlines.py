"""Make a transaction's deadline pass when a test is ready for it."""

from __future__ import annotations

from syncpoint.coordinator.transaction.transaction import GlobalTransaction


def expire(transaction: GlobalTransaction) -> None:
    """Move the deadline, and the timers that are set to it, to the present. Thread-safe.

    It takes effect in the next iteration of the transaction's event loop.
    """
    transaction.loop.call_soon_threadsafe(_move_deadline, transaction)


def _move_deadline(transaction: GlobalTransaction) -> None:
    driver, now = transaction._driver, transaction.loop.time()
    for key, (deadline, callback) in list(driver.timer._deadlines.items()):
        if deadline == transaction.deadline and key in (transaction, *driver._done_waiters):
            driver.timer.set(key, now, callback)
    transaction.deadline = transaction.waits_end = driver.deadline = now
