"""The clients of the single service, which send their requests to chosen processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection

from tests.faults.timing import pace
from tests.faults.torture.soak.checker import Work
from tests.faults.torture.soak.model import (
    KEY_RETENTION,
    PAYMENT_LIMIT,
    SCHEDULE_INTERVAL,
    Request,
)
from tests.faults.torture.soak.single.environment import ServiceSlot, SingleEnvironment
from tests.faults.torture.soak.workload import CYCLE_SECONDS, Workload
from tests.support.waiting import until

BURSTS = {"transfer": 2, "key": 1, "lock": 2, "event": 2, "saga": 2, "limit": PAYMENT_LIMIT + 1}
"""The simultaneous requests of each kind in a cycle. They contend for the lock and the limit."""


class SingleWorkload(Workload):
    steady_kinds = (*BURSTS, "repeat", "schedule")
    stage: SingleEnvironment

    def submit(self, kind: str, slot: ServiceSlot | None = None, *, key: str = "") -> str:
        """Send a request to a process, by default a random serving one. Return the work's id."""
        slot = slot or self.random.choice([each for each in self.stage.running if each.is_serving])
        name = self.expect(kind)
        self.stage.round.work[name].awaits_response = True
        slot.send(Request(kind, name, key))
        return name

    async def generate(self) -> None:
        key = self.submit("key")
        due = int(time.time()) // SCHEDULE_INTERVAL * SCHEDULE_INTERVAL + SCHEDULE_INTERVAL
        work = self.stage.round.work
        while True:
            for kind in self.random.sample(list(BURSTS), len(BURSTS)):
                for _ in range(BURSTS[kind]):
                    self.submit(kind)
                while (delay := due - time.time()) < SCHEDULE_INTERVAL / 2:
                    started = time.monotonic() + delay
                    work[f"schedule/{due}"] = Work(started, self.bounds["schedule"])
                    due += SCHEDULE_INTERVAL
                await pace(CYCLE_SECONDS / len(BURSTS))
            if time.monotonic() - work[key].started < KEY_RETENTION / 2:
                self.submit("repeat", key=key)

    async def prepare(self) -> None:
        """Make the healthy processes the youngest, and wait for the relay and the consumer."""
        stage = self.stage
        if stage.is_reordered:
            await asyncio.gather(*(slot.restart() for slot in stage.healthy))
            stage.is_reordered = False
        for slot in stage.permanent:
            slot.is_serving = True
        await self.wait_for_work([self.submit("event")])

    async def resume(self) -> list[str]:
        stage = self.stage
        if stage.round.ended_loops:  # this scenario has failed, but the next one need not
            await asyncio.gather(*(slot.restart() for slot in stage.healthy))
        return [self.submit(kind, slot) for slot in stage.permanent for kind in ("key", "event")]

    async def wait_for_calls(self, names: Collection[str]) -> None:
        """Wait until each of these sagas is in its plain step."""
        await until(lambda: {call.work for call in self.stage.round.calls}.issuperset(names))
