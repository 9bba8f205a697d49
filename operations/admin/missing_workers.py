"""Log an error while sagas or schedules are due and no live process can run them.

The daemon and the relay run no sagas, even if they have their code, so both report this.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.statistics.stats import DueWork
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.scheduling import now_ms, run_background_job
from syncpoint.saga.journal.monitor import SagaMonitor, StuckSaga
from syncpoint.saga.journal.workers import WorkerDirectory

from .collect import read_members
from .due import read_schedules
from .saga_outbox import read_waiting
from .sagas import survey_sagas

logger = logging.getLogger("syncpoint.sagas")

REPEAT_MS = 600_000
MIN_WATCH_INTERVAL = 0.5
MAX_WATCH_INTERVAL = 60.0


class MissingWorkerReporter:
    """Logs `no-worker` for each affected function at once, and again while the problem lasts."""

    def __init__(self, workers: WorkerDirectory) -> None:
        self._workers = workers
        self._logged_ms: dict[tuple[str, str], int] = {}
        """By service and function."""

    def report(self, stuck: Iterable[StuckSaga], due: Iterable[DueWork], at_ms: int) -> None:
        """Log the functions of the unowned sagas, and of overdue schedules without a worker."""
        counts = Counter(
            (saga.status.service, saga.status.function)
            for saga in stuck
            if saga.is_unowned and not (saga.status.parked or saga.status.is_lra)
        )
        for work in due:
            if work.kind == "schedule" and work.overdue:
                function = work.name.partition("@")[0]  # the suffix makes the name unique
                if not self._workers.has_worker(work.service, function):
                    counts[work.service, function] += work.count or 0
        self._logged_ms = {
            key: logged_ms
            for key, logged_ms in self._logged_ms.items()
            if key in counts and at_ms - logged_ms < REPEAT_MS
        }
        for service, function in sorted(counts.keys() - self._logged_ms.keys()):
            self._logged_ms[service, function] = at_ms
            emit(
                logger,
                logging.ERROR,
                "no-worker",
                "sagas of {function} are due ({count}), and no live process runs them: start their "
                "service or `syncpoint worker`; the daemon and the relay run no sagas",
                function=function,
                service=service,
                count=counts[service, function],
            )


async def watch_workers(coordinator: Coordinator, functions: Collection[str]) -> None:
    """Report missing workers until cancelled, reading sagas only while `functions` lack one."""
    monitor = SagaMonitor()
    monitor.workers.expect_workers()
    reporter = MissingWorkerReporter(monitor.workers)
    overdue_after = coordinator.settings.overdue_after

    async def check() -> None:
        members = await read_members(coordinator)
        monitor.workers.update(members, now_ms(), overdue_after)
        if not all(monitor.workers.has_worker("", function) for function in functions):
            survey = await survey_sagas(
                coordinator, monitor, members, await read_waiting(coordinator)
            )
            reporter.report(survey.stuck, await read_schedules(coordinator), now_ms())

    interval = max(MIN_WATCH_INTERVAL, min(overdue_after / 4, MAX_WATCH_INTERVAL))
    await run_background_job(
        "missing-workers", check, interval, immediately=True, expected=(TransactionError,)
    )
