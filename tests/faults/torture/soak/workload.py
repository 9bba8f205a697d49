"""The clients of a soak. They request work, and watch the databases for its rows."""

from __future__ import annotations

import asyncio
import itertools
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager
from random import Random

from tests.faults.timing import pace
from tests.faults.torture.soak.checker import BOUNDS, Series, Usage, Work
from tests.faults.torture.soak.environment import SoakEnvironment
from tests.faults.torture.soak.model import (
    EFFECTS,
    kind_of,
)
from tests.faults.torture.soak.observer import Observer
from tests.support.waiting import until

POLL_INTERVAL = 0.25
SAMPLE_INTERVAL = 1.0
CYCLE_SECONDS = 2.0


class Workload(ABC):
    """Submits work, and records its progress in the environment's current round."""

    steady_kinds: Collection[str]
    """The kinds of work that run during every fault."""

    def __init__(self, stage: SoakEnvironment, seed: int, observer: Observer | None) -> None:
        self.observer = observer
        self.stage = stage
        self.random = Random(seed)
        self.bounds: Mapping[str, float] = BOUNDS
        self.usage: Usage = {}
        """The resources of the servers and the live processes, over the whole run."""
        self._numbers = itertools.count()

    def expect(self, kind: str) -> str:
        """Record that a piece of work starts now, and return its id."""
        name = f"{kind}/{next(self._numbers)}"
        self.stage.round.work[name] = Work(time.monotonic(), self.bounds[kind])
        return name

    @abstractmethod
    async def prepare(self) -> None:
        """Wait until the processes are ready for the next scenario."""

    @abstractmethod
    async def generate(self) -> None:
        """Submit work of every steady kind until cancelled."""

    @abstractmethod
    async def resume(self) -> list[str]:
        """Submit work after a fault. Return the ids of all work that now has to finish."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Watch progress and resources."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self.watch_progress()),
                group.create_task(self.watch_usage()),
            ]
            yield
            for task in tasks:
                task.cancel()

    async def watch_progress(self) -> None:
        while True:
            async with self.stage.outage_lock:
                rows = set(await self.stage.query_all("SELECT work, name FROM effect"))
            for name, work in self.stage.round.work.items():
                are_visible = [(name, effect) in rows for effect in EFFECTS[kind_of(name)]]
                work.note_rows(are_visible, time.monotonic())
            await pace(POLL_INTERVAL)

    async def watch_usage(self) -> None:
        while True:
            async with self.stage.outage_lock:
                sample = await self.stage.measure()
            self.usage = {key: series for key, series in self.usage.items() if key in sample}
            for usage in (self.usage, self.stage.round.usage):
                for key, value in sample.items():
                    usage.setdefault(key, Series()).add(time.monotonic(), value)
            await pace(SAMPLE_INTERVAL)

    def restart_bounds(self) -> None:
        """Let the bounds of unfinished work count from now, at the end of an outage."""
        for work in self.stage.round.work.values():
            if work.finished is None:
                work.started = max(work.started, time.monotonic())

    async def wait_for_cause(self) -> None:
        """Wait until the daemon's overview names the fault, if the run has a daemon."""
        if self.observer is not None:
            await self.observer.wait_for_cause()

    async def wait_for_responses(self, names: Collection[str]) -> None:
        await until(lambda: not any(self.stage.round.work[name].awaits_response for name in names))

    async def wait_for_work(self, names: Collection[str]) -> None:
        """Wait until each piece of work has finished, is late or has no bound."""
        for name in list(names):
            work = self.stage.round.work[name]
            while not (work.finished or work.is_affected or work.is_late(time.monotonic())):
                await pace(POLL_INTERVAL)
