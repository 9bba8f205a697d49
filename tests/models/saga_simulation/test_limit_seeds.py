"""Real coordinators keep a limit under kills and a faulty log, and planted bugs are detected."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from syncpoint import Coordinator, LogUnavailable, Sagas, TransactionError, Unknown
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.worker.concurrency import limits
from tests.models.saga_simulation.planting import Bug, planted
from tests.support.marks import long, long_batches
from tests.support.virtual_time import VirtualClockLoop

SAGAS = 16
RECOVERY_SECONDS = 300


class FaultyLog(MemoryLog):
    """One process's view of the log, which delays requests for limits and loses responses."""

    def __init__(self, world: World) -> None:
        super().__init__(world.log_state)
        self._world = world
        self.is_killed = False

    async def _request(self, request: Callable[[], Awaitable[Any]]) -> Any:
        draw = self._world.draw
        await asyncio.sleep(0.2 * draw.random() ** 4)
        if self.is_killed:
            raise LogUnavailable("the process was killed")
        response = await request()
        await asyncio.sleep(0.2 * draw.random() ** 4)
        if draw.random() < 0.05:
            raise LogUnavailable("the response was lost")
        return response

    async def read_key(self, *args: Any) -> Any:
        return await self._request(partial(super().read_key, *args))

    async def name_attempt(self, *args: Any) -> Any:
        return await self._request(partial(super().name_attempt, *args))


class World:
    """Three processes call a service that counts its callers, while some of them are killed."""

    def __init__(self, seed: int) -> None:
        self.draw = draw = Random(seed)
        self.concurrency, self.rate = draw.choice([1, 2, 5]), draw.choice([None, 4])
        self.tenants = draw.randint(1, 2)
        self.violations: set[str] = set()
        self._running = Counter[int]()
        self._starts = defaultdict[int, list[float]](list)
        self._members: dict[Any, Any] = {}

    def run(self) -> set[str]:
        def open_log(url: str) -> tuple[FaultyLog, MemoryMembership]:
            return FaultyLog(self), MemoryMembership(self._members)

        with (
            patch("syncpoint.coordinator.coordinator.open_log", open_log),
            patch("random.uniform", self.draw.uniform),
            patch.multiple(
                logging.getLogger("syncpoint"), handlers=[logging.NullHandler()], propagate=False
            ),
            asyncio.Runner(loop_factory=VirtualClockLoop) as runner,
        ):
            runner.run(self._main())
        return self.violations

    async def _serve(self, tenant: int) -> None:
        now, starts = asyncio.get_running_loop().time(), self._starts[tenant]
        starts.append(now)
        if self.rate and sum(at > now - 2 for at in starts) > 2.1 * self.rate + 1 + 3:
            self.violations.add("rate")
        self._running[tenant] += 1
        if self._running[tenant] > self.concurrency:
            self.violations.add("concurrency")
        try:
            await asyncio.sleep(self.draw.random() ** 3)
        finally:
            self._running[tenant] -= 1
        if self.draw.random() < 0.2:
            raise ConnectionError("the service is busy")

    async def _start_process(self) -> tuple[Coordinator, Sagas, Any]:
        coordinator = Coordinator("memory:", cluster="shop")
        sagas = Sagas(coordinator, service="shop")
        limit = sagas.limit("service", concurrency=self.concurrency, per_second=self.rate)

        @sagas.step(limit=limit, limit_key=lambda tenant: tenant)
        async def charge(tenant: int) -> None:
            await self._serve(tenant)

        @charge.compensation
        async def refund(_: Unknown | None, tenant: int) -> None:
            await self._serve(tenant)

        @sagas.saga(errors=(ValueError,))
        async def order(number: int) -> None:
            await charge(number % self.tenants)
            if number % 3 == 0:
                raise ValueError("out of stock")

        await coordinator.open()
        return coordinator, sagas, order

    async def _main(self) -> None:
        self.log_state = new_log_state()
        processes = [await self._start_process() for _ in range(3)]
        for number in range(SAGAS):
            await self.draw.choice(processes)[2].with_id(str(number)).start(number)
        for _ in range(2):
            await asyncio.sleep(3 * self.draw.random())
            coordinator, sagas, _ = processes.pop(self.draw.randrange(3))
            coordinator._require_engine().log.is_killed = True
            sagas._runtime.abort(TransactionError("the process was killed"))
            await coordinator.close()
            processes.append(await self._start_process())
        with suppress(TimeoutError):
            async with asyncio.timeout(RECOVERY_SECONDS):
                while not self._has_finished():
                    await asyncio.sleep(0.5)
        if not self._has_finished():
            self.violations.add("termination")
        for coordinator, *_ in processes:
            await coordinator.close()

    def _has_finished(self) -> bool:
        return all(self.log_state.sagas.find(str(number)).ended_ms for number in range(SAGAS))


async def _keep_all_shares(self: Any, shares: Any) -> Any:
    return shares


def _count_due(shares: Any, own: int) -> int:
    return limits.divide_permits(shares)[own]


def _plan_starts_alone(self: Any, next_ms: float, usable: float) -> Any:
    return _plan_starts(self, 0.0, usable)


_plan_starts = limits.LimitQueue._plan_starts

BUGS = {
    "concurrency": Bug(
        "held-permit-is-taken",
        "a process uses a permit only after another has returned it",
        ((limits, "count_usable", _count_due),),
    ),
    "termination": Bug(
        "dead-share-is-kept",
        "the share of a dead process returns",
        ((limits.LimitQueue, "_remove_lapsed", _keep_all_shares),),
    ),
    "rate": Bug(
        "reservations-overlap",
        "a process reserves starts after those of the others",
        ((limits.LimitQueue, "_plan_starts", _plan_starts_alone),),
    ),
}


@pytest.mark.parametrize("seeds", [range(2), *long_batches(200)], ids=str)
def test_limit_holds_and_all_sagas_finish(seeds: range) -> None:
    for seed in seeds:
        assert not World(seed).run(), f"seed {seed}"


@pytest.mark.parametrize("invariant", ["concurrency", long("termination"), long("rate")])
def test_planted_limit_bug_is_detected(invariant: str) -> None:
    with planted(BUGS[invariant]):
        assert any(invariant in World(seed).run() for seed in range(200)), BUGS[invariant].rule
