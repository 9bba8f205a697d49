"""Check that two overlapping operations on a log act like one of their two serial orders.

One client's operation is held at each of its hold points in turn. Meanwhile the other client's
operation runs until it ends or waits for a lock. Both results, and all data in the log, must then
equal those of running the two operations one after the other.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import NamedTuple

from tests.support.waiting import until


class LogUnderTest(ABC):
    """A log with two clients: `holder`, whose operations can be held, and `contender`."""

    hold_points = range(100)
    """The points at which an operation can be held, in order. It may end before the later ones."""
    holds_before_any_effect = False
    """True if a held operation has committed nothing, so one that ends meanwhile comes first."""

    @abstractmethod
    async def read(self):
        """Return all data of the log, without revisions."""

    @abstractmethod
    async def restore(self, data):
        """Return the log to a result of `read`."""

    @abstractmethod
    def hold(self, point):
        """Return an asynchronous context in which the holder stops at this point."""

    @abstractmethod
    async def is_held(self):
        """Return whether the holder has reached its hold point."""

    @abstractmethod
    async def is_blocked(self):
        """Return whether the contender waits for a lock."""


class Outcome(NamedTuple):
    holder: str
    contender: str
    data: object


class Report(NamedTuple):
    """The number of overlaps, and a description of each that matches no serial order."""

    overlaps: int
    violations: list[str]


async def check_pairs(log, setup, pairs):
    """Overlap each pair of a held and a contending operation, in the state after `setup`."""
    for operation in setup:
        await log.contender.run(operation)
    initial = await log.read()
    overlaps = 0
    violations = []
    for held, contending in pairs:
        pair = _Pair(log, initial, held, contending)
        for point in log.hold_points:
            overlap = await pair.overlap(point)
            if overlap is None:
                break
            overlaps += 1
            if not await pair.is_serial(*overlap):
                outcome, _ = overlap
                violations.append(
                    f"{held}, held at point {point}, gave {outcome.holder}; "
                    f"{contending} gave {outcome.contender}"
                )
    return Report(overlaps, violations)


class _Pair:
    def __init__(self, log, initial, held, contending):
        self._log = log
        self._initial = initial
        self._held = held
        self._contending = contending
        self._serial_outcomes = {}

    async def overlap(self, point):
        """Return the outcome and whether the contender ended first; None if nothing was held."""
        log = self._log
        await log.restore(self._initial)
        async with asyncio.TaskGroup() as tasks, log.hold(point):
            holder = tasks.create_task(log.holder.run(self._held))
            await until(lambda: holder.done() or log.is_held())
            if holder.done():
                return None
            contender = tasks.create_task(log.contender.run(self._contending))
            await until(lambda: contender.done() or log.is_blocked())
            has_overtaken = contender.done()
        return Outcome(holder.result(), contender.result(), await log.read()), has_overtaken

    async def is_serial(self, outcome, has_overtaken):
        if has_overtaken and self._log.holds_before_any_effect:
            orders = [False]
        else:
            orders = [not has_overtaken, has_overtaken]  # the likelier one first
        for holder_first in orders:
            if holder_first not in self._serial_outcomes:
                self._serial_outcomes[holder_first] = await self._run_serially(holder_first)
            if outcome == self._serial_outcomes[holder_first]:
                return True
        return False

    async def _run_serially(self, holder_first):
        log = self._log
        await log.restore(self._initial)
        if holder_first:
            holder = await log.holder.run(self._held)
            contender = await log.contender.run(self._contending)
        else:
            contender = await log.contender.run(self._contending)
            holder = await log.holder.run(self._held)
        return Outcome(holder, contender, await log.read())
