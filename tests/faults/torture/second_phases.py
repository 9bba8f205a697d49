"""Keep some branches prepared after their decision, so that a successor can overtake their rows."""

from __future__ import annotations

import random
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.faults.torture.network import Network

_COMMIT = re.compile(rb"(?:COMMIT PREPARED|XA COMMIT) [^\0;]+")


def _find_commit(request: bytes) -> bytes | None:
    match = _COMMIT.search(request)
    return None if match is None or b"ONE PHASE" in match[0] else match[0]


@contextmanager
def fail_second_phases(network: Network) -> Iterator[None]:
    """Fail every attempt to commit a prepared branch. The database stays readable."""
    network.choose_delay = lambda request: None if _find_commit(request) else 0.0
    try:
        yield
    finally:
        network.choose_delay = None


class SecondPhaseFaults:
    """Delays or fails every attempt to commit some branches, whichever process makes it.

    Args:
        seed: The run's seed.
        share: The share of the branches that get a fault.
        durations: The seconds for which a fault may last. Each branch draws one of them.
    """

    def __init__(self, seed: int, share: float, durations: Sequence[float]) -> None:
        self._draw = random.Random(f"{seed} second phases")
        self._share = share
        self._durations = durations
        self._faults: dict[bytes, tuple[str, float]] = {}
        """The kind and the end of each fault, by the statement that commits its branch."""

    @contextmanager
    def injected(self, networks: Sequence[Network]) -> Iterator[None]:
        """Apply the faults to the requests on these networks."""
        for network in networks:
            network.choose_delay = self._choose_delay
        try:
            yield
        finally:
            for network in networks:
                network.choose_delay = None

    def describe(self) -> str:
        """Return a line for a run's summary."""
        counts = Counter(kind for kind, _ in self._faults.values())
        return f"{counts['slow']} second phases were slow, and {counts['failed']} failed at first"

    def _choose_delay(self, request: bytes) -> float | None:
        statement, now = _find_commit(request), time.monotonic()
        if statement is None:
            return 0.0
        if statement not in self._faults:
            if self._draw.random() >= self._share:
                return 0.0
            kind = self._draw.choice(("slow", "failed"))
            self._faults[statement] = kind, now + self._draw.choice(self._durations)
        kind, end = self._faults[statement]
        if now >= end:
            return 0.0
        return end - now if kind == "slow" else None
