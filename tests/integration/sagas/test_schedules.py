"""Schedules on every log, in synchronous code, and the manual's example."""

from __future__ import annotations

from datetime import date, datetime, timedelta

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.log.base import LockNotHeld, Proposal
from syncpoint.coordinator.log.registers import RegisterSpace, RegisterVersion
from syncpoint.coordinator.metrics import Metrics
from syncpoint.coordinator.model import Decision, RunId, Verdict
from syncpoint.saga.journal import schedules
from syncpoint.testing import saga_clock
from tests.integration.howto.page import blocks, guide
from tests.support.marks import long_except
from tests.support.servers.clusters import CLUSTERS, shared_log
from tests.support.waiting import until, until_blocking


@pytest.mark.parametrize(
    "kind", long_except(["sqlite", "postgresql", *CLUSTERS], "sqlite", "postgresql")
)
async def test_workers_start_occurrences_once_and_late_start_is_rejected(kind, request, tmp_path):
    url = f"sqlite:///{tmp_path}/log.db" if kind == "sqlite" else shared_log(kind, request)
    ran: dict[str, float] = {}

    def create_worker() -> Coordinator:
        coordinator = Coordinator(url, cluster="shop")
        sagas = Sagas(coordinator, service="shop")

        @sagas.step(harmless=True)
        async def note(due: datetime) -> None:
            ran[sagas.idempotency_key()] = due.timestamp()

        @sagas.saga(cron="* * * * * *", catch_up=1000)
        async def tick(due: datetime) -> None:
            await note(due)

        return coordinator

    def have_no_gap() -> bool:
        times = set(ran.values())
        return len(times) >= 2 and max(times) - min(times) == len(times) - 1

    async with create_worker() as first, create_worker():
        await until(have_no_gap)
        assert len(ran) == len(set(ran.values()))

        engine = first._require_engine()
        value = await RegisterSpace(engine.log, schedules.SPACE).read("tick")
        record = await schedules.pause_schedule(engine.log, "tick")
        transaction = engine.ids.generate()
        starts = (record.build_start("late", RunId(transaction), 0),)
        unchanged = (RegisterVersion("tick", value.version, schedules.SPACE),)
        proposal = Proposal(transaction, Decision(Verdict.COMMIT), sagas=starts, locks=unchanged)
        assert isinstance(await engine.log.propose(proposal), LockNotHeld)


def test_synchronous_function_without_parameters_is_scheduled_and_counted():
    coordinator, calls = Coordinator("memory:", cluster="shop"), []
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    def note() -> None:
        calls.append("note")

    @sagas.saga(cron="0 3 * * *")
    def nightly() -> None:
        note()

    with saga_clock(coordinator) as clock, coordinator.blocking:
        clock.advance_blocking(timedelta(days=2))
        until_blocking(lambda: len(calls) == 2)
        samples = [sample for family in Metrics(coordinator).collect() for sample in family.samples]
    name = "syncpoint_schedule_occurrences_total"
    counts = {sample.labels["outcome"]: sample.value for sample in samples if sample.name == name}
    assert counts == {"started": 2, "skipped": 0, "missed": 0}


async def test_manual_example_sends_invoices_each_night():
    coordinator, days = Coordinator("memory:", cluster="shop"), []
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def send_invoices(day: date) -> None:
        days.append(day)

    names = {"__name__": "example", "sagas": sagas, "send_invoices": send_invoices}
    [example] = [block for block in blocks(guide("saga-workers"), "python") if "cron=" in block]
    exec(compile(example, "example", "exec", dont_inherit=True), names | {"datetime": datetime})
    with saga_clock(coordinator) as clock:
        async with coordinator:
            for nights in 1, 2:
                while len(listed := await sagas.list()) < nights:
                    await clock.advance(timedelta(hours=1))
                await sagas.handle(listed[0].id).result()
    assert days == [days[0], days[0] + timedelta(days=1)]
