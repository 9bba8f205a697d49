"""Benchmark of sagas: every case and client count, in interleaved rounds of rotating order."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from importlib.util import find_spec

from msgspec.structs import replace

from syncpoint._bench.sagas import cases, dbos_cases
from syncpoint._bench.sagas.cases import STEPS, SagaCase
from syncpoint._bench.stats import (
    BenchResult,
    BenchStep,
    p50_ratio,
    rotate,
    summarize,
    throughput_ratio,
)
from syncpoint._bench.workload import BenchDatabases, Measurement, create_database, measure
from syncpoint._console import notify

SAGAS = "sagas"
BY_HAND, JOURNAL = "saga-by-hand", "saga-by-hand-journal"
PLAIN, BARRIER, TRANSACTIONAL = "saga-plain", "saga-barrier", "saga-transactional"
DBOS, DATASOURCE = "saga-dbos", "saga-dbos-datasource"
EMPTY, DBOS_EMPTY = "saga-plain-empty", "saga-dbos-empty"
OLD = "saga-plain-old"
FINISHED_SAGAS = 200_000
"""The number of finished sagas in the log of the case `OLD`."""

SAGA_CASES: dict[str, Callable[[], SagaCase]] = {
    BY_HAND: cases.NoJournalBaseline,
    JOURNAL: cases.JournalBaseline,
    PLAIN: cases.PlainStepsCase,
    OLD: lambda: cases.PlainStepsCase(ended=FINISHED_SAGAS),
    BARRIER: cases.BarrierStepsCase,
    TRANSACTIONAL: cases.TransactionalStepsCase,
    DBOS: dbos_cases.DBOSStepsCase,
    DATASOURCE: dbos_cases.DBOSDatasourceCase,
    EMPTY: lambda: cases.PlainStepsCase(does_nothing=True),
    DBOS_EMPTY: lambda: dbos_cases.DBOSStepsCase(does_nothing=True),
}

BASELINES = {
    OLD: PLAIN,
    DATASOURCE: DBOS,
    TRANSACTIONAL: DATASOURCE,
    BARRIER: DATASOURCE,
    EMPTY: DBOS_EMPTY,
}
"""The baseline of each case. Cases not listed are compared with DBOS steps."""


def select_saga_cases(only: Collection[str]) -> list[str]:
    """Return the saga cases that `only` selects."""
    return [name for name in SAGA_CASES if name in only or SAGAS in only]


class SagaBenchmark:
    """Measures the saga cases on three databases of the first server."""

    def __init__(
        self,
        databases: BenchDatabases,
        clients: Sequence[int],
        rounds: int,
        seconds: float,
        only: Collection[str],
    ) -> None:
        url = databases.urls[0]
        urls = tuple(create_database(url, f"saga{number}") for number in range(STEPS))
        self._databases = BenchDatabases(urls, databases.processes[:1])
        self._rounds = rounds
        self._seconds = seconds
        self._names = select_saga_cases(only)
        if find_spec("dbos") is None and any("dbos" in name for name in self._names):
            notify("DBOS is not measured: pip install dbos")
            self._names = [name for name in self._names if "dbos" not in name]
        self._measured: dict[int, dict[str, list[Measurement]]] = {
            number: {name: [] for name in self._names} for number in clients
        }

    def steps(self) -> Iterator[BenchStep]:
        """Yield one step per measurement."""
        for round_number in range(self._rounds):
            for clients in self._measured:
                for name in rotate(self._names, round_number):
                    yield BenchStep(
                        f"{name}, {clients} clients", partial(self._measure, clients, name)
                    )

    def results(self) -> list[BenchResult]:
        """Return the results so far."""
        return [
            _compare(name, clients, measured)
            for clients, measured in self._measured.items()
            for name, rounds in measured.items()
            if rounds
        ]

    def _measure(self, clients: int, name: str) -> None:
        measurement = measure(SAGA_CASES[name](), self._databases, clients, self._seconds)
        self._measured[clients][name].append(measurement)


def _compare(name: str, clients: int, measured: dict[str, list[Measurement]]) -> BenchResult:
    rounds, result = measured[name], summarize(name, clients, measured[name])
    journal_rounds = measured.get(JOURNAL)
    if journal_rounds:
        result = replace(result, ratio_to_journal=throughput_ratio(rounds, journal_rounds))
    baseline = BASELINES.get(name, DBOS)
    if not measured.get(baseline):
        return result
    return replace(
        result,
        baseline=baseline,
        ratio_to_baseline=throughput_ratio(rounds, measured[baseline]),
        p50_to_baseline=p50_ratio(rounds, measured[baseline]),
    )
