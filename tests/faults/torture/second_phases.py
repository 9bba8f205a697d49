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
        match = _COMMIT.search(request)
        if match is None or b"ONE PHASE" in match[0]:
            return 0.0
        statement, now = match[0], time.monotonic()
        if statement not in self._faults:
            if self._draw.random() >= self._share:
                return 0.0
            kind = self._draw.choice(("slow", "failed"))
            self._faults[statement] = kind, now + self._draw.choice(self._durations)
        kind, end = self._faults[statement]
        if now >= end:
            return 0.0
        return end - now if kind == "slow" else None
