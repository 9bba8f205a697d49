"""Run many simulated worlds without tracing, and shrink a failing one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from syncpoint.coordinator.errors import ProtocolError
from tests.models.saga_simulation.checker import Violation
from tests.models.saga_simulation.faults import KINDS, Options
from tests.models.saga_simulation.world import World

SALTS = 6


class Failure(NamedTuple):
    """A world in which an invariant broke."""

    options: Options
    violation: Violation


class Summary(NamedTuple):
    """The coverage counters and failures of many worlds."""

    worlds: int
    seen: Counter[str]
    failures: list[Failure]

    def plus(self, other: Summary) -> Summary:
        failures = self.failures + other.failures
        return Summary(self.worlds + other.worlds, self.seen + other.seen, failures)


def find_violation(options: Options, trace: list[str] | None = None) -> Violation | None:
    """Run one world and return the violation, if any."""
    return _run_world(World(options, trace))


def trace_seed(seed: int) -> list[str]:
    """Return the history of a world that breaks no invariant."""
    trace: list[str] = []
    World(Options(seed), trace).run()
    return trace


def _run_world(world: World) -> Violation | None:
    try:
        world.run()
    except Violation as violation:
        return violation
    except ProtocolError as error:
        return Violation("table", str(error))
    return None


def run_seeds(seeds: Iterable[int], *, stop_at_failure: bool = False) -> Summary:
    worlds, seen, failures = 0, Counter[str](), list[Failure]()
    for seed in seeds:
        world = World(Options(seed))
        violation = _run_world(world)
        worlds += 1
        seen += world.coverage
        for checker in world.checkers.values():
            seen += checker.seen
        if violation is not None:
            failures.append(Failure(world.options, violation))
            if stop_at_failure:
                break
    return Summary(worlds, seen, failures)


def shrink(options: Options, name: str) -> Options:
    """The same world with as few kinds of faults as still break the invariant `name`."""
    best = options
    for kind in KINDS:
        if kind not in best.rates:
            continue
        for salt in range(SALTS):
            smaller = Options(options.seed, dropped=(*best.dropped, kind), salt=salt)
            violation = find_violation(smaller)
            if violation is not None and violation.name == name:
                best = smaller
                break
    return best
