"""Decide when a relay may start a round that is not full.

A round costs about as much for one row as for dozens, so rows collect under steady traffic. By
default, the interval is the one at which rounds take a fixed share of their thread's time. The
thread's other work during a round counts too, so a busy process publishes larger rounds.
"""

from __future__ import annotations

import math

from syncpoint.coordinator.errors import ConfigurationError

from ..config import SINGLE_USE_ROUND_INTERVAL

ROUND_INTERVAL = 0.15
"""The longest default interval where rounds reuse their transactional ids."""
DIRECT_ROUND_INTERVAL = 0.065
MIN_KEYED_INTERVAL = 0.05
"""The shortest default interval where each round leaves an idempotency key in the log. A key takes
about 1.5 kB in PostgreSQL, so this limits a day's keys to about 2.6 GB."""
CPU_SHARE = 1 / 3
"""The part of its thread's time that passes in a relay's partial rounds."""
DIRECT_CPU_SHARE = 0.15
MAX_BURST_ROUNDS = 3
"""How many of the costliest rounds may follow each other without a wait, after an idle time."""


class RoundPace:
    """Limits the average rate of a relay's partial rounds, and allows a short burst."""

    def __init__(self, interval: float | None) -> None:
        is_number = isinstance(interval, int | float) and not isinstance(interval, bool)
        if interval is not None and not (is_number and 0 <= interval < math.inf):
            raise ConfigurationError(
                f"round_interval is {interval!r}: it must be a number of seconds, 0 or more"
            )
        self._is_default = interval is None
        self.max_interval = ROUND_INTERVAL if interval is None else interval
        self._due_at = -math.inf
        """When the next round would start, if the earlier ones had been evenly spaced."""
        self._cpu_share: float | None = None
        """Set while the latest round's cost may still shorten its interval."""
        self._min_interval = 0.0

    def seconds_to_wait(self, now: float) -> float:
        """Return the time until a partial round may start, or 0."""
        return max(0.0, self._due_at - (MAX_BURST_ROUNDS - 1) * self.max_interval - now)

    def is_idle(self, now: float) -> bool:
        """Return whether a whole burst of rounds may start."""
        return now >= self._due_at

    def try_start(
        self,
        now: float,
        *,
        reuses_ids: bool,
        is_keyed: bool = False,
        fills_log: bool = False,
        is_direct: bool = False,
    ) -> bool:
        """Count a round that starts now, or return False if it is too early for one.

        A round that leaves an id in the brokers or `fills_log` keeps the longest interval, because
        its cost is the servers' memory. In other logs, a key costs disk space, so a round that
        `is_keyed` keeps `MIN_KEYED_INTERVAL`.
        """
        default = ROUND_INTERVAL if reuses_ids else SINGLE_USE_ROUND_INTERVAL
        share = CPU_SHARE
        if is_direct:
            default = DIRECT_ROUND_INTERVAL
            share = DIRECT_CPU_SHARE
        if self._is_default and self.max_interval != default:
            self.max_interval = default
            self._due_at = -math.inf
        if self.seconds_to_wait(now):
            return False
        self._due_at = max(self._due_at, now) + self.max_interval
        self._cpu_share = share if self._is_default and reuses_ids and not fills_log else None
        self._min_interval = MIN_KEYED_INTERVAL if is_keyed else 0.0
        return True

    def note_cost(self, cpu_seconds: float) -> None:
        """Shorten the interval of the round that has just succeeded, if it was cheap."""
        share, self._cpu_share = self._cpu_share, None
        if share is not None:
            interval = max(self._min_interval, cpu_seconds / share)
            self._due_at -= max(0.0, self.max_interval - interval)
