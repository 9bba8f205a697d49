"""Wait for the next journal entry of sagas that run in other processes.

Most children end soon after they start, so young ones are polled more often. Each age group has a
poll of its own. A new child therefore does not make the poll of a backlog more frequent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container
from contextlib import suppress
from contextvars import Context
from math import inf

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, TransactionId, id_time_ms
from syncpoint.coordinator.runtime.scheduling import bind_clock, run_background_job

from ..clock import WorkerClock
from ..polling import next_poll_delay

POLL_INTERVALS = {0.3: 0.015, 2.0: 0.08, inf: 0.3}
"""The seconds between polls, for the sagas up to each age in seconds."""
MAX_POLL_DELAY_PER_CHILD = 0.002


class EntryPolls:
    """The polls of one worker. They omit the `driven` runs, which are in this process."""

    def __init__(self, journal: Journal, clock: WorkerClock, driven: Container[RunId]) -> None:
        self._clock = clock
        self._driven = driven
        self._polls = {
            age: _SharedPoll(journal, driven, each) for age, each in POLL_INTERVALS.items()
        }

    async def wait(self, run: RunId, number: int, changed: asyncio.Event, seconds: float) -> None:
        """Wait for up to `seconds` until `changed` is set. A poll sets it at entry `number`."""
        age = abs(self._clock.now_ms() - id_time_ms(TransactionId(run))) / 1000
        if run in self._driven:  # it is polled only if it leaves this process
            age = max(age, *(limit for limit in POLL_INTERVALS if limit < inf))
        last_age = age + seconds
        for limit, poll in self._polls.items():
            if (end := min(limit, last_age)) > age and not changed.is_set():
                await poll.wait(run, number, changed, end - age)
                age = end


class _SharedPoll:
    """One periodic request for all runs that are awaited through it."""

    def __init__(self, journal: Journal, driven: Container[RunId], interval: float) -> None:
        self._journal = journal
        self._driven = driven
        self._interval = interval
        self._awaited: dict[asyncio.Event, tuple[RunId, int]] = {}
        """The events to set when a run has the entry with this number."""
        self._task: asyncio.Task[None] | None = None

    async def wait(self, run: RunId, number: int, changed: asyncio.Event, seconds: float) -> None:
        self._awaited[changed] = run, number
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), context=Context())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await changed.wait()
        finally:
            del self._awaited[changed]
            if not self._awaited and self._task is not None:
                self._task.cancel()
                self._task = None

    async def _run(self) -> None:
        clock = bind_clock(asyncio.get_running_loop())
        delay = self._interval

        async def poll() -> None:
            nonlocal delay
            expected: dict[RunId, int] = {}
            for run, number in self._awaited.values():
                if run not in self._driven:
                    expected[run] = min(number, expected.get(run, number))
            started_at = clock()
            grown = set(await self._journal.runs_with_entry(expected) if expected else ())
            for changed, (run, _) in self._awaited.items():
                if run in grown:
                    changed.set()
            # A small poll is slow only because the log or this process is, so it is not spaced out.
            longest = self._interval + len(expected) * MAX_POLL_DELAY_PER_CHILD
            delay = min(next_poll_delay(clock() - started_at, self._interval), longest)

        # Scans report an outage.
        await run_background_job(
            "child-calls", poll, lambda: asyncio.sleep(delay), expected=(TransactionError,)
        )
