"""The error `no-worker` is logged for a missing worker, but not for a backlog or a restart."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Sagas, Settings
from syncpoint._operations.admin.missing_workers import REPEAT_MS, MissingWorkerReporter
from syncpoint._operations.admin.sagas import survey_sagas
from syncpoint.coordinator.engine.statistics.stats import DueWork
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.saga.core.failing import FailureThreshold
from syncpoint.saga.core.status import UNOWNED_AFTER_MS, SagaStatus
from syncpoint.saga.journal.monitor import SagaMonitor, find_stuck
from syncpoint.saga.journal.workers import WorkerDirectory, describe_worker
from tests.support.round_trips import count_calls

START_MS = 10**9
BACKLOG = [SagaStatus(saga="a", run="a", function="order", began_ms=1, service="shop", due_ms=1)]
SCHEDULE = [DueWork("schedule", "order@shop", 1, 900.0, overdue=True, service="shop")]


@pytest.fixture(params=[(BACKLOG, []), ([], SCHEDULE)], ids=["saga", "schedule"])
def observe(request, caplog):
    """A function that polls at a time, with workers of some functions, and counts the errors."""
    statuses, due = request.param
    workers = WorkerDirectory()
    workers.expect_workers()
    reporter = MissingWorkerReporter(workers)

    def observe(elapsed_ms, *functions):
        at_ms = START_MS + elapsed_ms
        workers.update({name: build_heartbeat(name) for name in functions}, at_ms, 300)
        stuck = find_stuck(statuses, FailureThreshold.from_settings(Settings()), workers, at_ms)
        caplog.clear()
        reporter.report(stuck, due, at_ms)
        return [(record.levelname, record.function) for record in caplog.records]

    return observe


def build_heartbeat(function):
    worker = describe_worker(["shop"], [function])
    return Heartbeat(1, 1, service="shop", offers=("sagas/1",), saga_workers=(worker,))


def test_backlog_and_restart_log_nothing(observe):
    assert not observe(0)
    assert not observe(UNOWNED_AFTER_MS)
    assert not observe(2 * UNOWNED_AFTER_MS, "order")
    assert not observe(REPEAT_MS, "order")
    assert not observe(REPEAT_MS + 1)
    assert not observe(REPEAT_MS + UNOWNED_AFTER_MS)


def test_error_repeats_until_a_worker_has_the_function(observe):
    missed_ms = UNOWNED_AFTER_MS + 1
    assert not observe(0)
    assert observe(missed_ms, "other") == [("ERROR", "order")]
    assert not observe(missed_ms + 1)
    assert observe(missed_ms + REPEAT_MS) == [("ERROR", "order")]
    assert not observe(missed_ms + 2 * REPEAT_MS, "order")


async def test_survey_reads_no_journal_of_a_saga_that_has_not_begun():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, run=False)
    async with coordinator:
        await sagas.enqueue("order", {}, service="shop")
        reads = count_calls(coordinator._require_engine().log, "entries")
        [status] = (await survey_sagas(coordinator, SagaMonitor(), {})).statuses
    assert status.is_queued and status.service == "shop"
    assert not reads
