"""The faults of one simulated world, chosen by its seed; each kind is on in half of the worlds.

Disabling a kind to shrink a failing world leaves all other random choices unchanged.
"""

from __future__ import annotations

from random import Random

KINDS = (
    "crash",
    "crash-at-append",
    "pause",
    "slow-wire",
    "lost-answer",
    "duplicate",
    "log-down",
    "database-down",
    "members-wrong",
    "cancel",
    "horizon",
    "deletion",
    "old-code",
    "deadline",
    "short",
    "operator",
    "unload",
    "backlog",
    "compensate",
    "function-bug",
)


class Options:
    """The size of a world and the rate of each enabled kind of fault."""

    __slots__ = ("dropped", "rates", "safety", "salt", "seed", "size", "workers")

    def __init__(self, seed: int, *, dropped: tuple[str, ...] = (), salt: int = 0) -> None:
        rng = Random(f"saga options {seed}")
        self.seed = seed
        self.salt = salt
        self.dropped = dropped
        self.workers = rng.choice((2, 2, 3))
        self.size = rng.choice((1, 2, 2, 3))
        self.safety = 2.0 + 14.0 * rng.random() ** 2
        self.rates: dict[str, float] = {}
        for kind in KINDS:
            on, rate = rng.random() < 0.5, rng.random()
            if on and kind not in dropped:
                self.rates[kind] = rate

    @property
    def compensates(self) -> bool:
        """True in the quarter of worlds that replace the default "park" with "compensate"."""
        return self.rates.get("compensate", 1.0) <= 0.5

    @property
    def timeout(self) -> float | None:
        """The saga timeout in seconds, if deadlines are enabled."""
        rate = self.rates.get("deadline")
        return None if rate is None else self.safety * rate

    def rate(self, kind: str, max_rate: float) -> float:
        """Return a probability up to `max_rate`, or 0 if the kind is disabled."""
        return max_rate * self.rates.get(kind, 0.0)

    def command(self, bug: str = "") -> str:
        """Return the command that replays exactly this world."""
        parts = [f"python -m tests.models.saga_simulation --seed {self.seed}"]
        parts += [f"--bug {bug}"] if bug else []
        parts += [f"--drop {','.join(self.dropped)}"] if self.dropped else []
        parts += [f"--salt {self.salt}"] if self.salt else []
        return " ".join(parts)

    def describe(self) -> str:
        rates = ", ".join(f"{kind} {rate:.2f}" for kind, rate in self.rates.items())
        return f"{self.workers} workers, {self.safety:.1f} s of faults; on: {rates or 'nothing'}"
