"""Benchmark of transfers: every case and client count, in interleaved rounds.

The order of the cases rotates each round, so that after-effects of a case and background load
affect all cases equally.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from syncpoint.coordinator.commands.bench.cases import CASES, UNBOUNDED, baselines, cases_for
from syncpoint.coordinator.commands.bench.narayana import NARAYANA, Narayana
from syncpoint.coordinator.commands.bench.results import (
    Result,
    best,
    ratio,
    ratio_of_p50,
    summarise,
)
from syncpoint.coordinator.commands.bench.steps import BenchStep, NewLog, turned
from syncpoint.coordinator.commands.bench.syncpoint import Syncpoint
from syncpoint.coordinator.commands.bench.workload import Case, Databases, Measurement, measure
from syncpoint.coordinator.commands.telling import tell
from syncpoint.coordinator.errors import ConfigurationError, one_line


class Transfers:
    """Measures the cases that `only` selects, plus `syncpoint-NAME` for each of `logs`."""

    def __init__(
        self,
        databases: Databases,
        clients: Sequence[int],
        rounds: int,
        seconds: float,
        only: Collection[str],
        logs: Mapping[str, NewLog],
    ) -> None:
        self._databases = databases
        self._rounds = rounds
        self._seconds = seconds
        self._logs = {f"syncpoint-{name}": new_log for name, new_log in logs.items()}
        self._cases = {number: [*cases_for(number, only), *self._logs] for number in clients}
        self._narayana = self._find_narayana(is_alone=set(only) == {NARAYANA})
        self._measured: dict[int, dict[str, list[Measurement]]] = {
            number: {name: [] for name in names} for number, names in self._cases.items()
        }

    def steps(self) -> Iterator[BenchStep]:
        """Yield one step per measurement."""
        for round_number in range(self._rounds):
            for number, names in self._cases.items():
                for name in turned(names, round_number):
                    yield BenchStep(f"{name}, {number} clients", partial(self._do, number, name))

    def results(self) -> list[Result]:
        """Return the results so far."""
        return [
            result for number in self._cases for result in _compare(number, self._measured[number])
        ]

    def _find_narayana(self, *, is_alone: bool) -> Narayana | None:
        """Return the Narayana baseline, or None if it is not selected.

        If it is unavailable, print the fix and drop the case, or raise if `is_only_case`.
        """
        if not any(NARAYANA in names for names in self._cases.values()):
            return None
        try:
            return Narayana()
        except ConfigurationError as error:
            if is_alone:
                raise
            tell(f"Narayana is not measured: {one_line(error)}")
            for names in self._cases.values():
                names.remove(NARAYANA)
            return None

    def _do(self, clients: int, name: str) -> None:
        if name == NARAYANA:
            assert self._narayana is not None
            measurement = self._narayana.measure(self._databases, clients, self._seconds)
        else:
            measurement = measure(self._new(name), self._databases, clients, self._seconds)
        self._measured[clients][name].append(measurement)

    def _new(self, name: str) -> Case:
        if name not in self._logs:
            return CASES[name]()
        return Syncpoint(log=self._logs[name]())


def _compare(clients: int, measured: dict[str, list[Measurement]]) -> Iterator[Result]:
    baseline = best(baselines(clients), measured)
    unbounded, peer = measured.get(UNBOUNDED), measured.get(NARAYANA)
    for name, rounds in measured.items():
        if not rounds:
            continue
        result = summarise(name, clients, rounds)
        if baseline is not None:
            result = replace(
                result,
                baseline=baseline,
                ratio_to_baseline=ratio(rounds, measured[baseline]),
                p50_to_baseline=ratio_of_p50(rounds, measured[baseline]),
            )
        if unbounded:
            result = replace(result, ratio_to_unbounded=ratio(rounds, unbounded))
        if peer:
            result = replace(result, ratio_to_narayana=ratio(rounds, peer))
        yield result
