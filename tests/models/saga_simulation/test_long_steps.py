"""Steps that send heartbeats or are postponed, on real coordinators that are killed at random.

The periods of takeovers and heartbeats are divided by `SCALE`, which keeps a history short.
"""

from __future__ import annotations

import asyncio
import secrets
from random import Random

import pytest

from syncpoint import Coordinator, Sagas, Settings, TransactionError, Unknown
from syncpoint.saga.core.model import AttemptFailed, OwnerChanged
from syncpoint.saga.core.protocol import SagaStateMachine
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker import driver
from syncpoint.saga.worker.concurrency import admission
from syncpoint.saga.worker.discovery import takeover_rules
from tests.models.saga_simulation.planting import Bug, planted
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

SCALE = 30
TAKEOVER = takeover_rules.INITIAL_TAKEOVER_TIMEOUT / SCALE
WORK = DELAY = 2.5 * TAKEOVER
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))]


@pytest.fixture(autouse=True)
def shorten_periods(monkeypatch):
    monkeypatch.setattr(takeover_rules, "INITIAL_TAKEOVER_TIMEOUT", TAKEOVER)
    monkeypatch.setattr(driver, "HEARTBEAT_INTERVAL", driver.HEARTBEAT_INTERVAL / SCALE)
    monkeypatch.setattr(admission, "RENEWAL_INTERVAL", admission.RENEWAL_INTERVAL / SCALE)


class World:
    """One saga whose step and compensation each work for long, are postponed, and work again."""

    def __init__(self, seed: int, *, hangs: bool = False) -> None:
        self.draw = Random(seed)
        self.hangs = hangs
        self.log = f"memory:long-steps-{secrets.token_hex(8)}"
        self.now = asyncio.get_running_loop().time
        self.violations: set[str] = set()
        self.not_before: dict[str, float] = {}
        self.owner: tuple[Coordinator, Sagas] | None = None
        self.processes: list[tuple[Coordinator, Sagas]] = []
        self.kills = 0

    async def work(self, process: tuple[Coordinator, Sagas], name: str) -> None:
        if self.owner not in (None, process):
            self.violations.add("taken from a live owner")
        if self.now() < self.not_before.get(name, 0) - 0.01:
            self.violations.add("early attempt")
        self.owner, sagas = process, process[1]
        if sagas.attempt() != 1 + (name in self.not_before):
            self.violations.add("wrong attempt number")
        if self.hangs:
            self.hangs = False
            sagas.heartbeat()
            await asyncio.Event().wait()
        until = self.now() + WORK
        while self.now() < until:
            sagas.heartbeat()
            await asyncio.sleep(self.draw.choice([0.5, 0.5, 0.5, 300 / SCALE - 1]))
        if name not in self.not_before:
            self.not_before[name] = self.now() + DELAY
            sagas.retry_after(DELAY)
            raise ValueError("quota exceeded")

    async def add_process(self):
        coordinator = Coordinator(self.log, cluster="shop", settings=Settings(drain_timeout=0.05))
        sagas = Sagas(coordinator)
        process = coordinator, sagas

        @sagas.step
        async def export() -> None:
            await self.work(process, "export")

        @export.compensation
        async def remove(result: Unknown | None) -> None:
            await self.work(process, "remove")

        @sagas.saga(errors=(KeyError,))
        async def report() -> None:
            await export()
            raise KeyError("withdrawn")

        await coordinator.open()
        self.processes.append(process)
        return report

    async def kill_owner(self) -> None:
        assert self.owner is not None
        (coordinator, sagas), self.owner = self.owner, None
        self.processes.remove((coordinator, sagas))
        self.kills += 1
        sagas._runtime.abort(TransactionError("killed"))
        await coordinator.close()
        await self.add_process()

    async def run(self) -> set[str]:
        report, started = await self.add_process(), self.now()
        await report.with_id("report").start()
        await self.add_process()
        try:
            # One kill falls in the step's postponement, and one at any later time.
            while "export" not in self.not_before:
                await asyncio.sleep(1)
            await asyncio.sleep(self.draw.uniform(1, DELAY / 2))
            await self.kill_owner()
            await asyncio.sleep(DELAY + self.draw.uniform(5, 2 * WORK))
            await self.kill_owner()
            journal = self.processes[-1][1]._runtime.engine().journal
            while not (saga := await journal.find_saga("report")).ended_ms:
                assert self.now() - started < 20 * WORK, "the saga has stalled"
                await asyncio.sleep(5)
            entries = await read_entries(journal, saga.start.run)
        finally:
            for coordinator, _ in self.processes:
                await coordinator.close()
        events = [event for entry in entries for event in entry.events]
        renewals = [event.is_renewal for event in events if isinstance(event, OwnerChanged)]
        if renewals.count(False) > 1 + self.kills:
            self.violations.add("taken from a live owner")
        if renewals.count(True) > (self.now() - started) / (240 / SCALE):
            self.violations.add("journal is filled")
        assert sum(isinstance(event, AttemptFailed) for event in events) == 2
        return self.violations


@pytest.mark.parametrize("seed", SEEDS)
async def test_long_steps_keep_owner_and_retry_time(seed):
    assert await World(seed).run() == set()


@pytest.mark.long
async def test_step_that_stops_sending_heartbeats_is_taken_over():
    assert await World(0, hangs=True).run() == {"taken from a live owner"}


_load = SagaStateMachine._on_journal_loaded


def _load_without_retry_times(self, event):
    _load(self, event)
    for index, recorded in enumerate(list(self._history)):
        if isinstance(recorded, AttemptFailed):
            self._history[index] = AttemptFailed(
                recorded.step, recorded.operation, recorded.failure, recorded.counts
            )


BUGS = {
    "taken from a live owner": Bug(
        "heartbeat-is-lost",
        "a heartbeat prevents a takeover",
        ((SagaStateMachine, "_on_heartbeat_due", lambda self, event: None),),
    ),
    "journal is filled": Bug(
        "every-heartbeat-is-written",
        "a heartbeat is recorded only after minutes of silence",
        ((driver.SagaDriver, "measure_idle_time", lambda self, now: float("inf")),),
    ),
    "early attempt": Bug(
        "takeover-forgets-retry-after",
        "the time of `retry_after` holds after a takeover",
        ((SagaStateMachine, "_on_journal_loaded", _load_without_retry_times),),
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("violation", BUGS)
async def test_planted_bug_is_found(violation):
    with planted(BUGS[violation]):
        assert violation in await World(0).run()
