"""Inject random, overlapping faults, and record each with its times.

The seed determines each fault's time, target and duration, but not what the clients are doing then.
Every kind occurs once before any repeats.
"""

from __future__ import annotations

import asyncio
import random
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec

from tests.faults.torture import cluster_faults, direct_faults, faults
from tests.faults.torture.databases import DRIVER_ERRORS
from tests.faults.torture.environment import TortureEnvironment
from tests.faults.torture.faults import FaultContext
from tests.faults.torture.model import POSTGRESQL_STORE, Fault, Options
from tests.support.waiting import PATIENCE

DOUBLE_FAULT_PROBABILITY = 0.25
"""How often a second fault comes at the same moment."""
KINDS = {**faults.KINDS, **cluster_faults.KINDS, **direct_faults.KINDS}


def applicable_faults(options: Options) -> tuple[str, ...]:
    """Return the faults that apply to a run. Without a topic, for example, there is no broker."""
    without = set() if options.is_replicated else set(cluster_faults.KINDS)
    if not options.kafka:
        without.update(faults.BROKER_FAULTS)
    if not options.direct:
        without.update(direct_faults.KINDS)
    if not options.leaderless:
        without.add(direct_faults.LEADERLESS)
    if options.store != POSTGRESQL_STORE:
        without.add(faults.SLOW_FLUSHES)
    if options.mysql:  # on MariaDB, recovery must kill the session that holds such a branch
        without.discard("pause with votes")
    else:
        without.update(faults.MYSQL_FAULTS)
    return tuple(name for name in KINDS if name not in without)


class Nemesis:
    """Injects faults of the given `kinds`."""

    def __init__(self, stage: TortureEnvironment, kinds: Sequence[str]) -> None:
        self.faults: list[Fault] = []
        self._stage = stage
        self._kinds = kinds
        self._draw = random.Random(f"{stage.options.seed} nemesis")
        self._deck: list[str] = []
        self._healing = asyncio.Event()
        self._under_way: set[asyncio.Task[None]] = set()
        self._count = 0
        self._file = (stage.folder / "faults.jsonl").open("ab", buffering=0)

    async def run(self, seconds: float, stop: asyncio.Event, is_enough: Callable[[], bool]) -> None:
        """Inject faults for `seconds`, until each kind has occurred and until `is_enough`.

        `stop` ends them early.
        """
        deadline = time.monotonic() + seconds
        try:
            while not stop.is_set():
                remaining = deadline - time.monotonic()
                is_due = remaining <= 0 and self._count >= len(self._kinds)
                if is_due and (is_enough() or remaining < -PATIENCE):
                    break
                pause = self._draw.uniform(*self._stage.options.interval)
                if remaining > 0:
                    pause = min(pause, remaining)
                try:
                    await asyncio.wait_for(stop.wait(), pause)
                except TimeoutError:
                    for _ in range(2 if self._draw.random() < DOUBLE_FAULT_PROBABILITY else 1):
                        self._begin()
        finally:
            self._healing.set()
            await asyncio.gather(*self._under_way)
            self._file.close()

    def counts(self) -> Counter[str]:
        """How many faults of each kind have ended."""
        return Counter(fault.kind for fault in self.faults)

    def _begin(self) -> None:
        if not self._deck:
            self._deck = self._draw.sample(self._kinds, len(self._kinds))
            if not self._count:  # before a crash, after which MariaDB may not replicate XA
                self._deck.sort(key=lambda name: name == faults.SWITCHOVER)
        name = self._deck.pop()
        self._count += 1
        draw = random.Random(f"{self._stage.options.seed} fault {self._count}")
        seconds = draw.uniform(0.06, 1.0) * self._stage.options.longest
        context = FaultContext(self._stage, draw, seconds, self._healing)
        task = asyncio.get_running_loop().create_task(self._do(name, context))
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)

    async def _do(self, name: str, context: FaultContext) -> None:
        at, mono, detail, failure = time.time(), time.monotonic(), "", ""
        try:
            detail = await KINDS[name](context)
        except DRIVER_ERRORS as error:
            detail = f"not possible just now: {error}"
        except Exception:
            failure = traceback.format_exc()
        fault = Fault(name, detail, at, mono, time.monotonic() - mono, failure)
        self.faults.append(fault)
        self._file.write(msgspec.json.encode(fault) + b"\n")
