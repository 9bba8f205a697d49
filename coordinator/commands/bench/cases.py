"""The benchmark's cases, their selection by `--only` and `--clients`, and their baselines.

A case whose concurrency limit is not below the client count equals the unbounded one, and is
skipped.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from syncpoint.coordinator.commands.bench.handwritten import (
    BestEffort,
    Logged,
    OneDatabase,
    TwoPhase,
)
from syncpoint.coordinator.commands.bench.kafka_cases import KAFKA_CASES
from syncpoint.coordinator.commands.bench.narayana import NARAYANA
from syncpoint.coordinator.commands.bench.saga_part import SAGA_CASES, SAGAS
from syncpoint.coordinator.commands.bench.side_by_side import PROCESSES
from syncpoint.coordinator.commands.bench.syncpoint import Syncpoint
from syncpoint.coordinator.commands.bench.workload import Case
from syncpoint.coordinator.errors import ConfigurationError

BOUNDS = (8, 16, 32)
AT_ONCE = 8
"""The concurrency limit of cases that are measured with only one."""

UNBOUNDED = "by-hand-unbounded"
SYNCPOINT = "syncpoint-sqlite"

CASES: dict[str, Callable[[], Case]] = {
    UNBOUNDED: lambda: TwoPhase(None),
    "by-hand-8": lambda: TwoPhase(8),
    "by-hand-16": lambda: TwoPhase(16),
    "by-hand-32": lambda: TwoPhase(32),
    "logged-by-hand": lambda: Logged(AT_ONCE),
    SYNCPOINT: lambda: Syncpoint(),
    "syncpoint-sqlite-8": lambda: Syncpoint(8),
    "syncpoint-sqlite-16": lambda: Syncpoint(16),
    "syncpoint-sqlite-32": lambda: Syncpoint(32),
    "best-effort": lambda: BestEffort(AT_ONCE),
    "one-database": lambda: OneDatabase(AT_ONCE),
}

TRANSFER_CASES = (*CASES, NARAYANA)
"""All transfer cases, including the one that runs in Java."""

ETCD_NODES = {"etcd-1": 1, "etcd-3": 3}
"""The number of etcd nodes, by suffix of the case name."""
POSTGRESQL = "postgresql"
"""Suffix of the case whose log is on the first database server."""

TRANSFERS, LOG, GROWTH, KAFKA = "transfers", "log", "growth", "kafka"
PARTS = (TRANSFERS, LOG, PROCESSES, GROWTH, SAGAS, KAFKA)

_BOUND = {f"{kind}-{bound}": bound for kind in ("by-hand", SYNCPOINT) for bound in BOUNDS}

CLIENTS_MAX = 256
KAFKA_CLIENTS_MAX = 32


def parse_clients(text: str) -> list[int]:
    """Parse a list such as `1,8,32`, dropping duplicates, or raise `ConfigurationError`."""
    try:
        numbers = list(dict.fromkeys(int(part) for part in text.split(",")))
    except ValueError as error:
        raise ConfigurationError(f"--clients {text}: write numbers, such as 1,8,32") from error
    if not all(1 <= number <= CLIENTS_MAX for number in numbers):
        raise ConfigurationError(f"--clients {text}: each is 1 to {CLIENTS_MAX}")
    return numbers


def parse_only(text: str | None, *, shared: bool = False) -> list[str]:
    """Parse a list of cases and parts such as `by-hand-8,log`, or raise `ConfigurationError`.

    None selects all parts or, with a `shared` log, the cases that it is compared with.
    """
    if text is None:
        comparison = [
            UNBOUNDED,
            *(f"by-hand-{bound}" for bound in BOUNDS),
            SYNCPOINT,
            LOG,
            PROCESSES,
        ]
        return comparison if shared else list(PARTS)
    names = list(dict.fromkeys(part.strip() for part in text.split(",")))
    known = {*TRANSFER_CASES, *PARTS, *SAGA_CASES, *KAFKA_CASES}
    for name in names:
        if name not in known:
            raise ConfigurationError(
                f"--only {text}: there is no case {name!r}; the parts are {', '.join(PARTS)}, the "
                f"cases of transfers {', '.join(TRANSFER_CASES)}, those of sagas "
                f"{', '.join(SAGA_CASES)}, those of kafka {', '.join(KAFKA_CASES)}"
            )
    return names


def cases_for(clients: int, only: Collection[str]) -> list[str]:
    """Return the transfer cases to run with `clients` clients, in the order of `TRANSFER_CASES`.

    A selected baseline whose limit would have no effect is replaced by the unbounded one.
    """
    named = set(TRANSFER_CASES) if TRANSFERS in only else set(only)
    selected = {
        name for name in named.intersection(TRANSFER_CASES) if _BOUND.get(name, 0) < clients
    }
    if any(name.startswith("by-hand") for name in named - selected):
        selected.add(UNBOUNDED)
    return [name for name in TRANSFER_CASES if name in selected]


def kafka_cases_for(clients: int, only: Collection[str]) -> list[str]:
    """Return the Kafka cases to run with `clients` clients; none above `MAX_KAFKA_CLIENTS`."""
    if clients > KAFKA_CLIENTS_MAX:
        return []
    return [name for name in KAFKA_CASES if name in only or KAFKA in only]


def baselines(clients: int) -> Sequence[str]:
    """Return the hand-written cases whose fastest is the baseline for `clients` clients."""
    bounded = [f"by-hand-{bound}" for bound in BOUNDS if bound < clients]
    return bounded if len(bounded) == len(BOUNDS) else [*bounded, UNBOUNDED]
