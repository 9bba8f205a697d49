"""Purge ended sagas periodically, and release the locks that they have left behind."""

from __future__ import annotations

import logging
import random
from functools import partial

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.log.space import SpaceMonitor
from syncpoint.coordinator.runtime.log_setup import emit

from ..journal.retention import build_tombstone, purge_sagas
from ..log_records import logger
from .election import WorkerElection
from .locks import release_ended_saga_locks

PURGE_INTERVAL = 60.0
"""Average seconds between purges."""

IDLE_LOCK_ROUNDS = 60
"""Purges that skip the search for locks after one search found no saga locks.

To find them, ZooKeeper has to list the names of all idempotency keys.
"""


class SagaPurger:
    """Applies `journal.retention` in the elected processes."""

    def __init__(
        self,
        coordinator: Coordinator,
        transactions: TransactionEngine,
        journal: Journal,
        election: WorkerElection,
    ) -> None:
        self._log = transactions.log
        self._journal = journal
        self._election = election
        self._purge_sagas = partial(purge_sagas, coordinator, cursors={})
        self._lock_rounds_to_skip = 0
        self._space_monitor = SpaceMonitor()

    async def run(self) -> None:
        """Purge until cancelled."""
        await self._election.create_job("saga-purge").run_costly(
            self._purge,
            lambda: PURGE_INTERVAL * random.uniform(0.5, 1.5),
            report_outage=_report_failed_purge,
        )

    async def _purge(self) -> None:
        await self._space_monitor.check_if_due(self._log)
        result = await self._purge_sagas(self._journal, build_tombstone)
        self._lock_rounds_to_skip -= 1
        if result.sagas and self._lock_rounds_to_skip < 0:
            is_used = await release_ended_saga_locks(self._log)
            self._lock_rounds_to_skip = 0 if is_used else IDLE_LOCK_ROUNDS
        for name, reason in result.errors.items():
            message = "{participant} still has barrier rows of purged sagas: {why}"
            emit(logger, logging.WARNING, "rows-left", message, participant=name, why=reason)


def _report_failed_purge(error: Exception, _failures: int) -> None:
    message = "purging ended sagas failed and will be retried: {error}"
    emit(logger, logging.WARNING, "not-forgotten", message, error=str(error))
