"""Processes are killed at every boundary of a saga, and other processes complete it.

Transactional and barrier steps must take effect exactly once, and plain steps at least once with a
single key, both in sagas that complete and in sagas that compensate.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable

import pytest

from syncpoint.saga.core.model import SagaState
from syncpoint.saga.worker.steps.step_context import StepContext
from tests.faults.crash.booking_planted_bugs import PLANTED
from tests.faults.crash.bookings import Script
from tests.faults.crash.fork_server import ForkedProcess
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.matrix import Scenario
from tests.faults.crash.process import Plan
from tests.faults.crash.saga_shop import EFFECTS, Shop, read_effects
from tests.faults.torture import sagas
from tests.faults.torture.booking_evidence import check_bookings
from tests.faults.torture.fleet import start_log
from tests.faults.torture.saga_evidence import check, check_aborts
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.waiting import until

MAX_PROCESSES = 4
CONTESTED = sagas.Load(sagas=40, kills=0, processes=2, at_once=2, aimed_aborts=0.5)


class SagaCrashRun:
    """Many orders on one log and two databases."""

    def __init__(self, harness: CrashHarness, way: Scenario) -> None:
        self.harness = harness
        self.way = way
        self.log = harness.new_log()

    async def open(self) -> None:
        for url in self.harness.direct.values():
            query(url, "DROP TABLE IF EXISTS effect")
            query(url, EFFECTS)
        shop = self.shop()
        async with shop.coordinator:
            await shop.accounts.barriers.create()

    def shop(self) -> Shop:
        return Shop(self.log, **self.harness.direct)

    async def order(self, killed_at: int | str) -> ForkedProcess:
        """Place an order whose process is killed at a boundary, given by number or name."""
        plan = Plan(
            role="saga",
            log=self.log,
            way=self.way,
            account=f"order-{killed_at}",
            occurrence=killed_at if isinstance(killed_at, int) else 0,
            point=killed_at if isinstance(killed_at, str) else "",
            **self.harness.direct,
        )
        process = await self.harness.nursery.start(plan)
        await process.ended()
        return process

    async def kill_at(self, boundaries: Iterable[int]) -> dict[str, str]:
        """Place an order for each boundary. Return the point at which each was killed, if any."""
        limit = asyncio.Semaphore(MAX_PROCESSES)

        async def one(killed_at: int) -> tuple[str, str]:
            async with limit:
                process = await self.order(killed_at)
            return f"order-{killed_at}", " ".join(process.tagged_lines("reached"))

        return dict(await asyncio.gather(*(one(boundary) for boundary in boundaries)))

    async def until_all_have_ended(self, sagas: list[str]) -> dict[str, SagaState]:
        """Resume all sagas in this process, and start those that were never recorded."""
        shop = self.shop()
        async with shop.coordinator:
            await _until_none_runs(shop)
            declined = self.way is not Scenario.COMMIT
            handles = [await shop.order.with_id(saga).start(saga, declined) for saga in sagas]
            await _until_none_runs(shop)
            return {handle.id: await handle.status() for handle in handles}


async def _until_none_runs(shop: Shop) -> None:
    async def have_all_ended() -> bool:
        return not (await shop.sagas._runtime.engine().journal.sagas(None, 1)).runs

    await until(have_all_ended)


@pytest.mark.parametrize(
    ("way", "stride"), [(Scenario.ABORT, 3), long(Scenario.ABORT, 1), long(Scenario.COMMIT, 1)]
)
async def test_saga_steps_take_effect_despite_kill_at_any_boundary(
    crash_harness: CrashHarness, way: Scenario, stride: int
) -> None:
    crash_run = SagaCrashRun(crash_harness, way)
    await crash_run.open()
    whole = await crash_run.order(0)
    assert whole.tagged_lines("told") == ["seat 7" if way is Scenario.COMMIT else "compensated"], (
        crash_harness.nursery.errors()
    )
    points = int(whole.tagged_lines("points")[0])
    assert points > 40
    killed = await crash_run.kill_at(range(1, points + 1, stride))
    assert sum(not point for point in killed.values()) < 5 / stride, (
        "nearly all must have been killed"
    )
    states = await crash_run.until_all_have_ended([saga for saga, point in killed.items() if point])
    completed = way is Scenario.COMMIT
    assert set(states.values()) == {SagaState.COMPLETED if completed else SagaState.COMPENSATED}
    effects = read_effects(crash_harness.direct)
    wrong = {
        f"{saga}, killed at {killed[saga]}": errors
        for saga in states
        if (errors := effects[saga].wrong(completed=completed))
    }
    assert not wrong


async def test_saga_check_detects_unstable_idempotency_key(
    crash_harness: CrashHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    crash_run = SagaCrashRun(crash_harness, Scenario.KEYED)
    await crash_run.open()
    killed = await crash_run.order("reserve:done")
    assert killed.tagged_lines("reached")
    monkeypatch.setattr(StepContext, "key", lambda self, operation: secrets.token_hex(8))
    (order,) = await crash_run.until_all_have_ended(["order-reserve:done"])
    assert "reserve had 2 keys" in read_effects(crash_harness.direct)[order].wrong(completed=False)


@pytest.mark.long
async def test_saga_torture_completes_all_sagas(crash_harness: CrashHarness) -> None:
    """A short run of `python -m tests.faults.torture.sagas`."""
    load = sagas.Load(sagas=24, kills=3, processes=2, at_once=4)
    orders, kills, _ = await sagas.run(crash_harness, crash_harness.new_log(), load)
    assert check(orders) == []
    assert sorted(order.name for order in orders) == sorted(load.list_sagas())
    assert kills
    predecessors = {read.predecessor for order in orders for read in order.reads}
    handoffs = {"start_attached", "enqueue_receipt", "confirm_receipt"}
    assert predecessors == {"invoice", "pay", "credit", *handoffs}


async def run_bookings(harness: CrashHarness, *, kills: int = 0, planted: str = "") -> list[str]:
    """Run each script once in every process, and return the violations."""
    log, processes = harness.new_log(), 2 if kills else 1
    count = len(Script)
    load = sagas.Load(0, kills, processes, count, bookings=count * processes, planted=planted)
    await sagas.run(harness, log, load)
    return check_bookings(await sagas.read_bookings(harness, log, load))


@pytest.mark.long
@pytest.mark.parametrize("kills", [0, 3])
async def test_bookings_are_compensated_only_on_purpose_and_leave_no_effect(
    crash_harness: CrashHarness, kills: int
) -> None:
    assert await run_bookings(crash_harness, kills=kills) == []


@pytest.mark.long
@pytest.mark.parametrize("bug", PLANTED)
async def test_booking_checks_detect_planted_bug(crash_harness: CrashHarness, bug: str) -> None:
    violations = await run_bookings(crash_harness, planted=bug)
    for name, script in PLANTED[bug].found_by:
        assert any(v.startswith(name) and f"({script})" in v for v in violations), violations


@pytest.mark.long
@pytest.mark.parametrize("store", ["postgresql", "sqlite"])
async def test_saga_torture_with_aimed_aborts_finds_no_violation(
    crash_harness: CrashHarness, store: str
) -> None:
    with start_log(store) as log:
        orders, _, aborts = await sagas.run(crash_harness, log, CONTESTED)
    assert check(orders) + check_aborts(aborts) == []
    assert {abort.status for abort in aborts} == {"aborted", "committed"}
