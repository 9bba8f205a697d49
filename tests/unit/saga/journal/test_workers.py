"""Membership decides whether a due saga lacks a process, or only waits for a busy one."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from syncpoint.coordinator.engine.statistics.stats import CoordinatorStats
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.members.base import DrainOrder, Heartbeat
from syncpoint.coordinator.members.keys import decode_heartbeat, encode_heartbeat
from syncpoint.coordinator.model import SagaStart, id_floor
from syncpoint.saga.core.status import UNOWNED_AFTER_MS, SagaStatus
from syncpoint.saga.journal.monitor import SagaMonitor
from syncpoint.saga.journal.store import BACKLOG_DUE_TIMES, DUE_AT_EVENT, PASSED_ON
from syncpoint.saga.journal.workers import WorkerDirectory, describe_worker
from tests.support.saga.ordering import Shop
from tests.support.virtual_time import virtual_clock

NOW_MS = 1_800_000_000_000
DUE = SagaStatus(saga="a", run="run", function="ship", began_ms=10, due_ms=10, service="shop")


def build_heartbeat(services=("shop",), functions=("ship",), rejected=()):
    worker = describe_worker(services, functions, rejected)
    return Heartbeat(1, 1, service="shop", offers=("sagas/1",), saga_workers=(worker,))


@pytest.mark.parametrize(
    ("heartbeat", "is_unowned"),
    [
        (build_heartbeat(), False),
        (build_heartbeat(services=()), False),
        (build_heartbeat(services=("store", "shop")), False),
        (build_heartbeat(services=("billing",)), True),
        (build_heartbeat(functions=("pack",)), True),
        (build_heartbeat(rejected=("run",)), True),
        (build_heartbeat(rejected=("another",)), False),
        (replace(build_heartbeat(), drain_order=DrainOrder(1, drains=True)), True),
        (Heartbeat(1, 1, service="shop"), True),
    ],
)
def test_due_saga_is_unowned_unless_a_member_can_run_it(heartbeat, is_unowned):
    workers = WorkerDirectory()
    workers.update({"member": decode_heartbeat(encode_heartbeat(heartbeat))}, NOW_MS, 300)
    assert workers.is_unowned(DUE, NOW_MS) == is_unowned


def test_old_backlog_is_not_unowned_while_its_worker_restarts():
    workers = WorkerDirectory()
    workers.update({"member": build_heartbeat()}, NOW_MS, 300)
    assert_grace_from(NOW_MS + 10 * UNOWNED_AFTER_MS, workers)  # the log was down in between


def test_old_backlog_is_not_unowned_while_daemon_and_worker_restart():
    workers = WorkerDirectory()
    workers.expect_workers()
    assert_grace_from(NOW_MS, workers)


def assert_grace_from(at_ms, workers):
    for absent_ms in 0, UNOWNED_AFTER_MS, UNOWNED_AFTER_MS + 1:
        workers.update({}, at_ms + absent_ms, 300)
        assert workers.is_unowned(DUE, at_ms + absent_ms) == (absent_ms > UNOWNED_AFTER_MS)


def test_heartbeat_of_a_large_service_stays_below_the_toast_threshold():
    names = [f"process_order_{number}" for number in range(500)]
    stats = CoordinatorStats()
    stats.sagas.totals.finished["completed"] = len(names)
    stats.sagas.totals.completed.update(dict.fromkeys(names, 1))
    heartbeat = replace(build_heartbeat(functions=names), counters=stats.heartbeat_counters())
    assert len(encode_heartbeat(heartbeat)) < 1500
    workers = WorkerDirectory()
    workers.update({"member": heartbeat}, NOW_MS, 300)
    assert not any(workers.is_unowned(replace(DUE, function=name), NOW_MS) for name in names)


@virtual_clock
async def test_worker_publishes_its_functions_and_the_runs_that_it_cannot_continue():
    shop = Shop()
    async with shop.coordinator:
        engine = shop.coordinator._require_engine()
        damaged = SagaStart("a", id_floor(10), shop.place_order.name, b"damaged")
        await engine.log.start_saga(damaged)
        await asyncio.sleep(60)
        workers = WorkerDirectory()
        workers.update(await engine.cluster.read_members(), NOW_MS, 300)
    status = replace(DUE, function=damaged.definition, service="")
    assert not workers.is_unowned(status, NOW_MS)
    assert workers.is_unowned(replace(status, run=damaged.run), NOW_MS)


async def test_unloaded_saga_is_due_according_to_the_log():
    monitor = SagaMonitor()

    async def read(run):
        return replace(DUE, due_ms=None, is_unloaded=True)

    async def queued_since(mark, now_ms=NOW_MS):
        async def pages():
            yield [SagaRun(SagaStart("a", id_floor(10), "ship"), 3, due_ms=mark)]

        await monitor.track(pages(), read, now_ms)
        return monitor.statuses[0].queued_since(now_ms, ())

    assert await queued_since(0) is None
    assert await queued_since(PASSED_ON) == NOW_MS
    assert await queued_since(PASSED_ON, NOW_MS + 5) == NOW_MS
    assert await queued_since(DUE_AT_EVENT) is None
    assert await queued_since(NOW_MS - 7) == NOW_MS - 7
    assert await queued_since(BACKLOG_DUE_TIMES[0]) == NOW_MS
