"""Keep a short deadline from passing until a test on real servers is ready for it.

    with clock_held(until=lambda: has_lock_wait(url)):
        async with coordinator.transaction(timeout=0.2):
            ...  # connects and reaches the lock, however long that takes

The monotonic clock, and with it every asyncio loop except uvloop, almost stops. Once released it
runs at its normal speed, so the deadline passes in the state that the test has arranged. If the
clock is never released, a block that waits for a timer hangs.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from syncpoint.participants.postgres.twophase import connections

_SLOWDOWN = 300
"""A deadline of 0.2 s passes after a minute, so a condition that never holds fails the test."""

_POLL_SECONDS = 0.01
_real_monotonic = time.monotonic


class _Clock:
    def __init__(self) -> None:
        self.released = threading.Event()
        self.is_installed = True
        self._held_at = _real_monotonic()
        self._released_at = float("inf")

    def read(self) -> float:
        now = _real_monotonic()
        held_for = min(now, self._released_at) - self._held_at
        return now - held_for * (1 - 1 / _SLOWDOWN) if self.is_installed else now

    def release(self) -> None:
        self._released_at = min(self._released_at, _real_monotonic())
        self.released.set()

    def release_when(self, condition: Callable[[], object]) -> None:
        try:
            while not self.released.wait(_POLL_SECONDS) and not condition():
                pass
        finally:
            self.release()


@contextmanager
def clock_held(until: Callable[[], object] | None = None) -> Iterator[Callable[[], None]]:
    """Hold the clock, and yield a function that releases it. It catches up when the block ends.

    Args:
        until: A condition that releases the clock. Another thread polls it.
    """
    clock = _Clock()
    watcher = threading.Thread(target=clock.release_when, args=[until or (lambda: False)])
    _replace_clock(_real_monotonic, clock.read)
    watcher.start()
    try:
        with patch.object(connections, "IDLE_GRACE_SECONDS", 60.0):  # a server's clock runs on
            yield clock.release
    finally:
        clock.release()
        clock.is_installed = False  # for references that were taken during the block
        _replace_clock(clock.read, _real_monotonic)
        watcher.join()


def _replace_clock(old: Callable[[], float], new: Callable[[], float]) -> None:
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("time", "syncpoint") and vars(module).get("monotonic") == old:
            vars(module)["monotonic"] = new
