"""Benchmark of transfers: every case and client count, in interleaved rounds.

The order of the cases rotates each round, so that after-effects of a case and background load
affect all cases equally.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from syncpoint._bench.cases import CASES, UNBOUNDED, baseline_candidates, select_transfer_cases
from syncpoint._bench.stats import BenchResult, find_fastest, p50_ratio, summarize, throughput_ratio
from syncpoint._bench.steps import BenchStep, LogFactory, rotate
from syncpoint._bench.transfers.narayana import NARAYANA, NarayanaBaseline
from syncpoint._bench.transfers.syncpoint_case import SyncpointCase
from syncpoint._bench.workload import BenchCase, BenchDatabases, Measurement, measure
from syncpoint.coordinator.cli.messages import notify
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
    ) -> None:
        self._databases = databases
        self._rounds = rounds
        self._seconds = seconds
        self._logs = {f"syncpoint-{name}": new_log for name, new_log in logs.items()}
        self._cases = {
            number: [*select_transfer_cases(number, only), *self._logs] for number in clients
        }
        self._narayana = self._find_narayana(is_only_case=set(only) == {NARAYANA})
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
            result for number in self._cases for result in _compare(number, self._measured[number])
        ]

    def _find_narayana(self, *, is_only_case: bool) -> NarayanaBaseline | None:
        """Return the Narayana baseline, or None if it is not selected.

        If it is unavailable, print the fix and drop the case, or raise if `is_only_case`.
        """
        if not any(NARAYANA in names for names in self._cases.values()):
            return None
        try:
            return NarayanaBaseline()
        except ConfigurationError as error:
            if is_only_case:
                raise
            notify(f"Narayana is not measured: {one_line(error)}")
            for names in self._cases.values():
                names.remove(NARAYANA)
            return None

    def _measure(self, clients: int, name: str) -> None:
        if name == NARAYANA:
            assert self._narayana is not None
            measurement = self._narayana.measure(self._databases, clients, self._seconds)
        else:
            measurement = measure(self._create_case(name), self._databases, clients, self._seconds)
        self._measured[clients][name].append(measurement)

    def _create_case(self, name: str) -> BenchCase:
        if name not in self._logs:
            return CASES[name]()
        return SyncpointCase(log=self._logs[name]())


def _compare(clients: int, measured: dict[str, list[Measurement]]) -> Iterator[BenchResult]:
    baseline = find_fastest(baseline_candidates(clients), measured)
    unbounded, peer = measured.get(UNBOUNDED), measured.get(NARAYANA)
    for name, rounds in measured.items():
        if not rounds:
            continue
        result = summarize(name, clients, rounds)
        if baseline is not None:
            result = replace(
                result,
                baseline=baseline,
                ratio_to_baseline=throughput_ratio(rounds, measured[baseline]),
                p50_to_baseline=p50_ratio(rounds, measured[baseline]),
            )
        if unbounded:
            result = replace(result, ratio_to_unbounded=throughput_ratio(rounds, unbounded))
        if peer:
            result = replace(result, ratio_to_narayana=throughput_ratio(rounds, peer))
        yield result
