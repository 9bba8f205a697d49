"""A layout of the soak, and its scenarios."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

import msgspec

from tests.faults.torture.soak.checker import RECOVERY_BOUND
from tests.faults.torture.soak.environment import LOGS, SoakEnvironment
from tests.faults.torture.soak.overview import Expectation
from tests.faults.torture.soak.workload import Workload


class Layout(msgspec.Struct, frozen=True):
    """A deployment, its clients and its faults."""

    environment: type[SoakEnvironment]
    workload: type[Workload]
    scenarios: Mapping[str, Scenario]


class Scenario(msgspec.Struct, frozen=True):
    """A lasting fault, an event or both, under the steady workload.

    Attributes:
        fault: Begins before the workload, and lasts until progress has been checked.
        event: Runs beside the workload, which continues until it returns.
        seconds: The minimum duration of the workload.
        bounds: The kinds of work whose documented bound differs under this fault.
        logs: The logs to which the scenario applies.
        outage: Runs before the workload, for a fault under which work cannot progress.
        overview: The alerts that the daemon must and may show.
        recovery_bound: The time after the fault in which all remaining work finishes.
    """

    fault: Callable[[SoakEnvironment], AbstractAsyncContextManager[object]] = nullcontext
    event: Callable[[Workload], Awaitable[None]] | None = None
    seconds: float = 9.0
    bounds: Mapping[str, float] = {}
    logs: Sequence[str] = LOGS
    outage: Callable[[Workload], Awaitable[None]] | None = None
    overview: Expectation = Expectation()
    recovery_bound: float = RECOVERY_BOUND
