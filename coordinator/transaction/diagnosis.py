"""Describe what a transaction was waiting for when its deadline passed.

Nothing is tracked before the deadline. The cause is looked up before the body is cancelled, because
afterwards no server knows which session held the lock. It is left out of log messages, since a
statement may quote user data.
"""

from __future__ import annotations

import asyncio
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import Any, cast

from ..errors import TransactionAborted
from ..model import (
    TransactionId,
)
from ..participant import Participant, WaitReporter
from ..runtime.frames import describe_frame, is_user_frame
from ..runtime.loop_thread import get_blocking_location
from ..runtime.scheduling import get_deadline_timer

DIAGNOSIS_TIMEOUT = 0.5
"""The longest that the diagnosis may delay the caller's timeout error, in seconds."""
BLOCKED_LOOP_SECONDS = 0.1
"""An event loop that reaches a deadline this late counts as having been blocked."""

pool_reporters: list[Callable[[Any], Iterable[str]]] = []
"""Functions that describe a transaction's waits for the application's own connection pools."""


class TimeoutDiagnosis:
    """The waits of one transaction at its deadline, for the message of its timeout."""

    thread_id = 0
    """The thread that runs the body of a synchronous transaction."""
    task: asyncio.Task[None] | None = None
    """Asks the participants, once the deadline has passed."""
    waits: Sequence[str] = ()
    _pool_waits: Sequence[str] = ()

    def start(
        self,
        transaction: TransactionId,
        deadline: float,
        participants: Mapping[str, Participant],
        pool_waits: Sequence[str],
    ) -> asyncio.Task[None]:
        """Start the short task that fills `waits`. Call this once, on the event loop."""
        self.waits = describe_blocked_loop(deadline)
        self._pool_waits = pool_waits
        thread_location = describe_thread(self.thread_id) if self.thread_id else ()

        async def diagnose() -> None:
            waits = await collect_waits(participants.values(), transaction)
            self.waits = [*waits, *self.waits] or thread_location

        self.task = asyncio.create_task(diagnose())
        return self.task

    def check_for_blocked_loop(self, deadline: float) -> None:
        """Look for a blocked event loop, if the body ended before the loop saw the deadline."""
        if self.task is None:
            self.waits = describe_blocked_loop(deadline)

    async def finish(self, error: BaseException | None) -> None:
        """Wait for the task, if any, and add what the body's exception reveals."""
        if self.task is not None:
            await asyncio.wait({self.task})
        if isinstance(error, TransactionAborted):  # an internal wait timed out
            self.waits = [str(error)]
        elif error is not None:
            self.waits = self.waits or describe_traceback(error)

    def fall_back_on(self, waits: Sequence[str]) -> None:
        """Report these waits if no others have been found."""
        self.waits = self.waits or waits

    def describe_waits(self) -> str:
        """Return all known waits, including those for the application's pools."""
        known = "; ".join(self.waits)
        return "; ".join((*self.waits, *(wait for wait in self._pool_waits if wait not in known)))


def describe_pool_waits(transaction: object) -> Sequence[str]:
    """Return one sentence for each of the application's pools that the transaction waits for."""
    return [wait for report in pool_reporters for wait in report(transaction)]


async def collect_waits(
    participants: Iterable[Participant], transaction: TransactionId
) -> Sequence[str]:
    """Return one sentence for each thing that the transaction waits for, without parameters."""
    # `isinstance` with a protocol would take a tenth of the CPU time of a timeout.
    reporters = [cast(WaitReporter, p) for p in participants if getattr(p, "waits_of", None)]
    queries = [reporter.waits_of(transaction, DIAGNOSIS_TIMEOUT) for reporter in reporters]
    results = await asyncio.gather(*queries, return_exceptions=True)
    return [wait for result in results if not isinstance(result, BaseException) for wait in result]


def describe_blocked_loop(deadline: float) -> Sequence[str]:
    """Return a sentence if the running event loop was blocked at `deadline`, or else nothing."""
    loop = asyncio.get_running_loop()
    late_by = loop.time() - deadline
    if late_by < BLOCKED_LOOP_SECONDS:
        return ()
    location = get_blocking_location(loop, deadline)
    if not location:  # other timeouts may have been handled first, while the loop kept running
        late_by -= get_deadline_timer(loop).measure_backlog(deadline)
        if late_by < BLOCKED_LOOP_SECONDS:
            return ()
    where = f" in {location}" if location else ""
    return (
        f"the event loop was blocked{where}, for at least {late_by:.1f} s. Call what blocks it "
        "with `await asyncio.to_thread(...)`",
    )


def describe_traceback(error: BaseException) -> Sequence[str]:
    """Describe where in the user's code `error` was raised."""
    return _describe_user_frame(reversed(list(traceback.walk_tb(error.__traceback__))))


def describe_thread(thread: int) -> Sequence[str]:
    """Describe where in the user's code a thread is running now."""
    frame = sys._current_frames().get(thread)
    return () if frame is None else _describe_user_frame(traceback.walk_stack(frame))


def _describe_user_frame(frames: Iterable[tuple[FrameType, int]]) -> Sequence[str]:
    """Describe the first of the frames, given innermost first, that is in the user's code."""
    for frame, line in frames:
        if is_user_frame(frame):
            return (f"its time ran out in {describe_frame(frame, line)}",)
    return ()
