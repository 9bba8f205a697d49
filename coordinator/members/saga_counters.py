"""The saga counters in a heartbeat. The field names are stored and must not change."""

from __future__ import annotations

import msgspec


class SagaCounters(msgspec.Struct, omit_defaults=True):
    """Cumulative counters of sagas over all functions.

    `finished` is by ending and `failures` by operation. `durations` is a histogram with the buckets
    of `coordinator.engine.saga_stats`, and `seconds` its sum. `undeclared` counts the undeclared
    exceptions of each saga function.
    """

    finished: dict[str, int] = {}
    failures: dict[str, int] = {}
    durations: list[int] = []
    seconds: float = 0.0
    undeclared: dict[str, int] = {}
