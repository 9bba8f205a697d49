"""Let the sagas that have a *head start* go first, in memory and in the log's queue.

Such a saga is ordered as if it had begun to wait that much earlier. Whatever has waited for longer
still precedes it, so nothing starves.

A due time gets the head start only once its saga is due; see `advance_due_time`. Until then it is
the true time, so no release loads the saga early, and no poll has to skip it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter
from itertools import count

SEARCH_DELAY = 1.0
MAX_SEARCH_DELAY = 5.0
MIN_SEARCH_DELAY_FACTOR = 20
MAX_SEARCH_DELAY_FACTOR = 100
MAX_PASSING = 32
"""The sagas with a head start that a worker claims out of order at a time."""


def choose_search_delay(read_seconds: float) -> float:
    """Return the delay after a search for head starts: a second, unless it is cheap or costly."""
    delay = max(SEARCH_DELAY, read_seconds * MIN_SEARCH_DELAY_FACTOR)
    return min(delay, read_seconds * MAX_SEARCH_DELAY_FACTOR, MAX_SEARCH_DELAY)


class WaiterQueue[T]:
    """Waiters in the order of their arrival time minus their head start. Used on one event loop.

    Attributes:
        ahead: The waiters that have a head start.
    """

    def __init__(self) -> None:
        self.ahead: set[T] = set()
        self._places: dict[T, tuple[str, tuple[float, int, T]]] = {}
        self._orders: dict[str, list[tuple[float, int, T]]] = {}
        """The places of each saga function's waiters, in order."""
        self._arrivals = count()

    def __len__(self) -> int:
        return len(self._places)

    @property
    def first(self) -> T:
        """The first waiter, whatever its function."""
        return min(order[0] for order in self._orders.values())[-1]

    def choose(self, held: Counter[str]) -> T:
        """Return the first waiter if it has a head start, or else that of `choose_fairly`."""
        return self.first if self.ahead and self.first in self.ahead else self.choose_fairly(held)

    def choose_fairly(self, held: Counter[str]) -> T:
        """Return the first waiter of the functions that hold the fewest slots."""
        return min((held[name], order[0]) for name, order in self._orders.items())[1][-1]

    def get_function(self, waiter: T) -> str:
        """Return the saga function of a queued waiter."""
        return self._places[waiter][0]

    def add(self, waiter: T, ahead_ms: float, function: str = "") -> None:
        """Queue a new waiter."""
        since = asyncio.get_running_loop().time() - ahead_ms / 1000
        place = since, next(self._arrivals), waiter
        self._places[waiter] = function, place
        insort(self._orders.setdefault(function, []), place)
        if ahead_ms:
            self.ahead.add(waiter)

    def remove(self, waiter: T) -> None:
        """Remove a queued waiter."""
        function, place = self._places.pop(waiter)
        order = self._orders[function]
        del order[bisect_left(order, place)]
        if not order:
            del self._orders[function]
        self.ahead.discard(waiter)

    def pop(self) -> T:
        """Remove and return the first waiter."""
        waiter = self.first
        self.remove(waiter)
        return waiter
