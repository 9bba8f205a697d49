"""Real workers start each second's occurrence once, under kills, stalls, deploys and purges."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from datetime import datetime
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from syncpoint import Coordinator, LogUnavailable, Sagas, Settings, TransactionError
from syncpoint.coordinator.log.base import Proposal, Recorded
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.journal import retention
from syncpoint.saga.worker.discovery import scheduler
from tests.models.saga_simulation.planting import Bug, planted
from tests.support.marks import long_batches
from tests.support.virtual_time import VirtualClockLoop

FAULT_SECONDS = 20
RECOVERY_SECONDS = 15
MAX_SEEDS = 200


class FaultyLog(MemoryLog):
    """One process's view of the log. Its writes stall for longer than sagas are retained."""

    def __init__(self, world: World) -> None:
        super().__init__(world.log_state)
        self.world, self.is_killed = world, False

    async def _disturb(self) -> None:
        world = self.world
        roll = 1.0 if world.is_healed else world.draw.random()
        await asyncio.sleep(5 if roll < 0.04 else 0.05 * world.draw.random())
        if self.is_killed or roll < 0.02 or 0.04 < roll < 0.08:
            raise LogUnavailable("the request or its response was lost")

    async def propose(self, proposal: Proposal) -> Any:
        await self._disturb()
        result = await super().propose(proposal)
        if isinstance(result, Recorded) and result.created:
            self.world.starts.update(start.saga for start in proposal.sagas)
        await self._disturb()
        return result

    async def name_attempt(self, *args: Any) -> Any:
        await self._disturb()
        result = await super().name_attempt(*args)
        await self._disturb()
        return result


class World:
    """One history. Two versions of the schedule differ in an option that changes no occurrence."""

    def __init__(self, seed: int) -> None:
        self.draw, self.is_healed = Random(seed), True
        self.starts: Counter[str] = Counter()
        self.finished: set[int] = set()
        self._members: dict[Any, Any] = {}

    def run(self) -> str:
        """Return the violated invariant, or an empty string."""
        with patch("time.time", lambda: 1_800_000_000.5):
            loop = _Loop()
        with (
            patch("random.uniform", self.draw.uniform),
            patch("syncpoint.saga.worker.purging.PURGE_INTERVAL", 1.0),
            asyncio.Runner(loop_factory=lambda: loop) as runner,
        ):
            expected = runner.run(self._main())
        if max(self.starts.values(), default=0) > 1:
            return "an occurrence started twice"
        return "" if self.finished >= set(expected) else "an occurrence was lost"

    async def _start_process(self) -> tuple[Coordinator, Sagas, FaultyLog]:
        log = FaultyLog(self)
        opened = log, MemoryMembership(self._members)
        with patch("syncpoint.coordinator.coordinator.open_log", lambda url: opened):
            settings = Settings(saga_retention=0.5, drain_timeout=0.05)
            coordinator = Coordinator("memory:", cluster="shop", settings=settings)
            sagas = Sagas(coordinator, service="shop")

            @sagas.step(harmless=True)
            async def note(due: datetime) -> None:
                self.finished.add(int(due.timestamp()))

            @sagas.saga(cron="* * * * * *", catch_up=self.draw.randint(0, 1))
            async def tick(due: datetime) -> None:
                await note(due)

            await coordinator.open()
        return coordinator, sagas, log

    async def _main(self) -> range:
        self.log_state, began = new_log_state(), int(time.time())
        processes = [await self._start_process() for _ in range(self.draw.randint(1, 3))]
        await asyncio.sleep(1)
        self.is_healed = False
        while time.time() < began + FAULT_SECONDS:
            await asyncio.sleep(self.draw.uniform(0.1, 8))
            coordinator, sagas, log = processes.pop(self.draw.randrange(len(processes)))
            if self.draw.random() < 0.7:
                log.is_killed = True
                sagas._runtime.abort(TransactionError("the process was killed"))
            await coordinator.close()
            processes.append(await self._start_process())
        self.is_healed, ended = True, int(time.time())
        await asyncio.sleep(RECOVERY_SECONDS)
        for coordinator, _, _ in processes:
            await coordinator.close()
        return range(began + 1, ended + 1)


class _Loop(VirtualClockLoop):
    def __init__(self) -> None:
        super().__init__(sys.modules[__name__])

    def has_outside_work(self) -> bool:
        return False


def _propose_unconditionally(*args: Any, **options: Any) -> Proposal:
    return msgspec.structs.replace(Proposal(*args, **options), locks=())


async def _clear_claim_first(self: Any, name: str, record: Any, value: Any) -> None:
    cleared = msgspec.structs.replace(record, claimed=())
    if value := await scheduler.write_record(self._engine.log, name, cleared, value):
        await _start_claimed(self, name, record, value)


_start_claimed = scheduler.Scheduler._start_claimed

BUGS = [
    Bug(
        "start-is-unconditional",
        "an occurrence started twice",
        ((scheduler, "Proposal", _propose_unconditionally),),
        first_seed=11,
    ),
    Bug(
        "claimed-id-is-released",
        "an occurrence started twice",
        ((retention, "is_settled", lambda saga, schedules: True),),
    ),
    Bug(
        "claim-is-cleared-first",
        "an occurrence was lost",
        ((scheduler.Scheduler, "_start_claimed", _clear_claim_first),),
    ),
]


@pytest.mark.parametrize("seeds", [range(3), *long_batches(MAX_SEEDS)], ids=str)
def test_each_occurrence_starts_once(seeds: range) -> None:
    assert {seed: found for seed in seeds if (found := World(seed).run())} == {}


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_planted_schedule_bug_is_detected(bug: Bug) -> None:
    with planted(bug):
        assert any(World(seed).run() == bug.rule for seed in range(bug.first_seed, MAX_SEEDS))
