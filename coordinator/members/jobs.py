"""Run a periodic job in the members that are elected for it, and in the turns of the others.

The rule that guarantees progress (see `duties`) is applied here, for all such jobs. A job only
names its duties, does one round of work, and says what the round has found.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import nullcontext
from enum import Flag, auto
from functools import partial
from typing import NamedTuple

from ..errors import LogUnavailable
from ..runtime.scheduling import bind_clock, run_background_job
from .duties import CALL, EXTRA_ROUNDS, LOG_PROBLEM, TURN_ROUNDS, Duties


class RoundResult(Flag):
    """What a round has found. A round that returns None is `IDLE`, and one that raises `FAILED`."""

    IDLE = 0
    PROGRESS = auto()
    """It did work that the holders had left, so the turn continues."""
    UNFINISHED = auto()
    """Work remains, so another turn follows soon."""
    FAILED = auto()
    """The same, and a holder also asks all members to take a turn."""


class Pause(NamedTuple):
    """The time until a job's next round, and the part of it that a wake-up cannot skip."""

    seconds: float
    min_seconds: float = 0.0


class ElectedJob:
    """One periodic job of this member. Without a duty, a turn or work of its own, it rests.

    Args:
        name: Names the job in the log event `job-failed`, and in this member's problems.
        list_duties: Returns the duties and calls to offer at present. Jobs that stop together may
            share a duty.

    Attributes:
        is_holder: True if it held any of its duties at the last `update_offers`.
        is_turn: True if the latest round belongs to a turn of this member.
    """

    def __init__(
        self, duties: Duties, name: str, list_duties: Callable[[], Collection[str]]
    ) -> None:
        self.is_holder = True
        self.is_turn = False
        self._duties = duties
        self._name = name
        self._list_duties = list_duties
        self._offered: set[str] = set()
        self._has_stopped = False
        self._turn = 0
        self._rounds_left = 0
        self._is_woken = asyncio.Event()

    async def run(
        self,
        run_round: Callable[[], Awaitable[RoundResult | None]],
        choose_pause: Callable[[], Pause],
        *,
        has_own_work: Callable[[], bool] = lambda: False,
        stand_by: Callable[[], Awaitable[None]] | None = None,
        report: Callable[[Exception, int], None] | None = None,
        is_urgent: bool = False,
    ) -> None:
        """Run rounds until cancelled, and then withdraw the offers. The first is immediate.

        A pause ends early when this member gains a duty, or holds one and another member has ended.

        Args:
            run_round: Does the work once.
            choose_pause: Called after each round.
            has_own_work: Returns whether a round is needed even without a duty or a turn.
            stand_by: Runs in place of a round that is not needed.
            report: Logs an error, given the number of consecutive failures. The default logs
                `job-failed`, except for an outage of the log, which sweeps and scans report.
            is_urgent: A holder calls for help while a round takes over `SLOW_SECONDS`.
        """
        duties = self._duties

        async def run_round_if_needed() -> None:
            try:
                self._begin_round()
                if self.is_holder or self.is_turn or has_own_work():
                    is_timed = is_urgent and self.is_holder
                    with duties.reporting_delay() if is_timed else nullcontext():
                        if result := await run_round():
                            self.note(result)
                elif stand_by is not None:
                    await stand_by()
            except Exception as error:
                is_outage = isinstance(error, LogUnavailable)
                problem = LOG_PROBLEM if is_outage else f"the background job {self._name} fails"
                duties.note_problem(problem)
                self.note(RoundResult.FAILED)
                raise

        duties.listeners.append(self.wake)
        try:
            await run_background_job(
                self._name,
                run_round_if_needed,
                lambda: self._wait(choose_pause()),
                immediately=True,
                expected=(LogUnavailable,) if report is None else (Exception,),
                report=report,
            )
        finally:
            duties.listeners.remove(self.wake)
            self._stop()

    async def run_costly(
        self,
        run_round: Callable[[], Awaitable[None]],
        choose_seconds: Callable[[], float],
        *,
        report_outage: Callable[[Exception, int], None] | None = None,
    ) -> None:
        """Like `run`, for work that is not urgent. It waits first, and no pause ends early.

        A failure is only logged, since more turns would not bring such a round forward.
        """
        wait = partial(self._duties.wait_for_costly_round, is_holder=self.update_offers)
        try:
            await run_background_job(
                self._name,
                run_round,
                lambda: wait(choose_seconds()),
                expected=(LogUnavailable,),
                report=report_outage,
            )
        finally:
            self._stop()

    def update_offers(self) -> bool:
        """Offer the job's present duties in place of its earlier ones, and return `is_holder`."""
        duties = self._duties
        names = set(() if self._has_stopped else self._list_duties())
        for name in self._offered - names:
            duties.withdraw(name)
        for name in names:
            duties.offer(name)
        self._offered = names
        self.is_holder = any(duties.holds(name) for name in names if not name.startswith(CALL))
        return self.is_holder

    def note(self, result: RoundResult) -> None:
        """Act on a result, which may also come from outside a round."""
        if RoundResult.PROGRESS in result:
            self._rounds_left = EXTRA_ROUNDS
        if RoundResult.UNFINISHED in result:
            self._duties.request_turn()
        if RoundResult.FAILED in result:
            self._duties.report_failure(is_holder=self.is_holder)

    def wake(self) -> None:
        """End the present pause, or the next one if a round is running."""
        self._is_woken.set()

    def _stop(self) -> None:
        self._has_stopped = True
        self.update_offers()

    def _begin_round(self) -> None:
        try:
            self.update_offers()
        finally:
            self._is_woken.clear()  # afterwards, since a new offer wakes all jobs
        if (turn := self._duties.poll_turn()) != self._turn:
            self._turn = turn
            self._rounds_left = max(self._rounds_left, TURN_ROUNDS)
        self.is_turn = self._rounds_left > 0
        if self.is_turn:
            self._rounds_left -= 1

    async def _wait(self, pause: Pause) -> None:
        clock = bind_clock(asyncio.get_running_loop())
        earliest = clock() + pause.min_seconds
        if pause.seconds <= 0 or self._is_woken.is_set():
            await asyncio.sleep(pause.min_seconds)  # yields, even if the rounds never do
            return
        await self._duties.ticker.wait(self._is_woken, pause.seconds)
        if (remaining := earliest - clock()) > 0:
            await asyncio.sleep(remaining)
