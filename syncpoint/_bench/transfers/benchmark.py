"""Benchmark of transfers: every case and client count, in interleaved rounds.

The order of the cases rotates each round, so that after-effects of a case and background load
affect all cases equally.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec

from msgspec.structs import replace

from syncpoint._bench.cases import (
    FLOOR,
    ORDERED,
    PARALLEL_CASES,
    REQUIRED_PACKAGES,
    SEQUENTIAL,
    SEQUENTIAL_CASES,
    TRANSFER_GROUPS,
    TWO_WAY_CASES,
    UNBOUNDED,
    baseline_candidates,
    select_transfer_cases,
)
from syncpoint._bench.stats import (
    BenchResult,
    BenchStep,
    LogFactory,
    find_fastest,
    p50_ratio,
    rotate,
    summarize,
    throughput_ratio,
)
from syncpoint._bench.transfers.narayana import NARAYANA, NarayanaBaseline
from syncpoint._bench.transfers.syncpoint_case import SyncpointCase
from syncpoint._bench.workload import BenchCase, BenchDatabases, Measurement, measure
from syncpoint._console import notify
from syncpoint.coordinator.errors import ConfigurationError, one_line


class TransferBenchmark:
    """Measures the cases that `only` selects, plus `syncpoint-NAME` for each of `logs`."""

    def __init__(
        self,
        databases: BenchDatabases,
        clients: Sequence[int],
        rounds: int,
        seconds: float,
        only: Collection[str],
        logs: Mapping[str, LogFactory],
        *,
        hot_row: bool = False,
    ) -> None:
        self._only = set(only)
        self._hot_row = hot_row
        self._databases = databases
        self._rounds = rounds
        self._seconds = seconds
        self._logs = {f"syncpoint-{name}": new_log for name, new_log in logs.items()}
        self._cases = {
            number: [*select_transfer_cases(number, only), *self._logs] for number in clients
        }
        self._drop_cases_without_packages()
        self._narayana = self._find_narayana()
        self._measured: dict[int, dict[str, list[Measurement]]] = {
            number: {name: [] for name in names} for number, names in self._cases.items()
        }

    def steps(self) -> Iterator[BenchStep]:
        """Yield one step per measurement."""
        for round_number in range(self._rounds):
            for number, names in self._cases.items():
                for name in rotate(names, round_number):
                    yield BenchStep(
                        f"{name}, {number} clients", partial(self._measure, number, name)
                    )

    def results(self) -> list[BenchResult]:
        """Return the results so far."""
        return [
            replace(result, hot_row=self._hot_row)
            for number in self._cases
            for result in _compare(number, self._measured[number])
        ]

    def _selected(self) -> set[str]:
        return {name for names in self._cases.values() for name in names}

    def _drop_cases_without_packages(self) -> None:
        for name, packages in REQUIRED_PACKAGES.items():
            missing = " ".join(package for package in packages if find_spec(package) is None)
            if missing and name in self._selected():
                self._drop_case(name, name, ConfigurationError(f"pip install {missing}"))

    def _find_narayana(self) -> NarayanaBaseline | None:
        """Return the Narayana baseline, or None if it is not selected or unavailable."""
        if NARAYANA not in self._selected():
            return None
        try:
            return NarayanaBaseline()
        except ConfigurationError as error:
            self._drop_case(NARAYANA, "Narayana", error)
            return None

    def _drop_case(self, name: str, label: str, error: ConfigurationError) -> None:
        """Print why a case is unavailable and drop it, or raise `error` if it is the only one."""
        if self._only == {name}:
            raise error
        notify(f"{label} is not measured: {one_line(error)}")
        for names in self._cases.values():
            names.remove(name)

    def _measure(self, clients: int, name: str) -> None:
        if name == NARAYANA:
            assert self._narayana is not None
            run = self._narayana.measure
        else:
            run = partial(measure, self._create_case(name))
        measurement = run(self._databases, clients, self._seconds, hot_row=self._hot_row)
        self._measured[clients][name].append(measurement)

    def _create_case(self, name: str) -> BenchCase:
        if name in self._logs:
            return SyncpointCase(log=self._logs[name]())
        return (SEQUENTIAL_CASES | PARALLEL_CASES | TWO_WAY_CASES)[name]()


def _compare(clients: int, measured: dict[str, list[Measurement]]) -> Iterator[BenchResult]:
    unbounded, peer, floor = (measured.get(name) for name in (UNBOUNDED, NARAYANA, FLOOR))
    for name, rounds in measured.items():
        if not rounds:
            continue
        result = summarize(name, clients, rounds)
        candidates = [FLOOR] if name in SEQUENTIAL_CASES else baseline_candidates(clients)
        baseline = find_fastest([ORDERED] if name in TWO_WAY_CASES else candidates, measured)
        if baseline is not None:
            result = replace(
                result,
                baseline=baseline,
                ratio_to_baseline=throughput_ratio(rounds, measured[baseline]),
                p50_to_baseline=p50_ratio(rounds, measured[baseline]),
            )
        if floor and name in TRANSFER_GROUPS[SEQUENTIAL]:
            result = replace(result, ratio_to_floor=throughput_ratio(rounds, floor))
        if unbounded and name not in SEQUENTIAL_CASES | TWO_WAY_CASES:
            result = replace(result, ratio_to_unbounded=throughput_ratio(rounds, unbounded))
        if peer and name not in TWO_WAY_CASES:
            result = replace(result, ratio_to_narayana=throughput_ratio(rounds, peer))
        yield result
