"""`syncpoint bench` end to end, with very short measurements.

No speed is asserted. The tests check the output, the counters, and that results are rejected when
money was lost.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest

from syncpoint._bench import cases, runner
from syncpoint._bench.log.processes import MeasurementRequest, measure_in_child
from syncpoint._bench.transfers.baselines import (
    BestEffortBaseline,
    SingleDatabaseBaseline,
    TwoPhaseBaseline,
)
from syncpoint._bench.transfers.syncpoint_case import SyncpointCase, TwoCommitsBaseline
from syncpoint._bench.workload import UPDATE_BALANCE, BenchCase, BenchDatabases, measure
from syncpoint._operations.cli import main
from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.bench import SECONDS, SEQUENTIAL, bench, databases, reuse_test_servers
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.frozen_heap import keep_heap_frozen
from tests.support.servers.maven import narayana_made

__all__ = ["databases", "keep_heap_frozen", "narayana_made", "reuse_test_servers"]


@pytest.mark.long
@detects_deadlocks
def test_bench_json_has_one_line_per_case(
    narayana_made: None, reuse_test_servers: None, capsys: pytest.CaptureFixture[str]
) -> None:
    parts = ("--only", "transfers,log,growth")  # the fourth is in test_bench_kafka
    assert bench("--json", "--clients", "1,12", "--finished", "40", *parts) == 0
    output, errors = capsys.readouterr()
    assert errors == ""
    lines: list[dict[str, Any]] = [json.loads(line) for line in output.splitlines()]
    plain = ["best-effort", "one-database", "narayana", "two-way-ordered", "two-way-debit-first"]
    assert [(line["clients"], line["case"]) for line in lines] == [
        *((1, name) for name in SEQUENTIAL),
        *((1, name) for name in ("by-hand-unbounded", "logged-by-hand")),
        *((1, name) for name in ("syncpoint-sqlite", *plain)),
        *((12, name) for name in SEQUENTIAL),
        *((12, name) for name in ("by-hand-unbounded", "by-hand-8", "logged-by-hand")),
        *((12, name) for name in ("syncpoint-sqlite", "syncpoint-sqlite-8", *plain)),
        *((proposers, "log") for proposers in (1, 16, 64, 256)),
        *((32, f"growth-{which}") for which in ("empty", "kept", "forgetting")),
        (None, "bars"),
    ]
    for line in lines:
        assert {"case", "clients", "per_second", "p50_ms", "p99_ms"} <= line.keys()
        assert "PostgreSQL" in line["machine"] and "ms per fsync" in line["machine"]
    *rows, bars = lines
    for row in rows:
        assert row["per_second"] > 0 and 0 < row["p50_ms"] <= row["p99_ms"]
        assert row["per_second_lowest"] == row["per_second"] == row["per_second_highest"]
        assert row["rounds"] == 1 and row["cpu_ms"] > 0
    _check_transfers(rows)
    _check_growth([row for row in rows if row["case"].startswith("growth")])
    assert len(bars["bars"]) >= 5
    assert all(type(bar["met"]) is bool for bar in bars["bars"])


def _check_transfers(rows: list[dict[str, Any]]) -> None:
    by_name = {(row["case"], row["clients"]): row for row in rows}
    alone = by_name["syncpoint-sqlite", 1]
    assert alone["log_writes"] == by_name["log", 1]["log_writes"] == 1.0
    assert alone["lazy_writes"] >= 0 and alone["fsyncs"] >= 1.0
    assert alone["baseline"] == "by-hand-unbounded"
    for (name, _), row in by_name.items():
        if name.startswith("by-hand") or name in ("best-effort", "one-database", "narayana"):
            assert "log_writes" not in row
        if row.get("baseline") == name:
            assert row["ratio_to_baseline"] == row["p50_to_baseline"] == 1
        assert ("ratio_to_floor" in row) == (name in (*SEQUENTIAL, "narayana"))
        if name in SEQUENTIAL:
            assert row["baseline"] == "floor" and row["ratio_to_baseline"] == row["ratio_to_floor"]
        assert not {"hot_row", "rtt_ms"} & row.keys()
    assert by_name["by-hand-unbounded", 12]["ratio_to_unbounded"] == 1
    assert by_name["narayana", 12]["ratio_to_narayana"] == 1 and alone["ratio_to_narayana"] > 0
    assert 0 < by_name["log", 64]["fsyncs"] < 1, "64 proposers shared nothing"


def _check_growth(rows: list[dict[str, Any]]) -> None:
    empty, *old = rows
    assert "baseline" not in empty
    for row in old:
        assert row["baseline"] == "growth-empty" and row["ratio_to_baseline"] > 0
        if "memory_mb" in row:
            more = row["memory_mb"] - empty["memory_mb"]
            assert row["memory_more_mb"] == pytest.approx(more, abs=0.01)


def test_bench_table_shows_selected_cases(
    reuse_test_servers: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert bench("--only", "by-hand-8,syncpoint-sqlite", "--clients", "2") == 0
    output, errors = capsys.readouterr()
    assert errors == ""
    assert all(len(line) <= 100 and line == line.rstrip() for line in output.splitlines())
    # With two clients the limit has no effect, so the unbounded loop replaces it.
    rows = re.findall(r"^ (\S+) +\d", output, re.M)
    assert rows == ["by-hand-unbounded", "syncpoint-sqlite"]
    assert "The decision log alone" not in output and "long been in use" not in output


def test_bench_log_part_needs_no_server(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(EmbeddedServer, "start", lambda self: pytest.fail("a server was started"))
    assert bench("--only", "log") == 0
    output = capsys.readouterr().out
    assert re.findall(r"^ (\d+) ", output, re.M) == ["1", "16", "64", "256"]
    assert re.search(r"fsyncs per decision, 64 proposers +≤ 0.05 +[0-9.]+ +(not )?met", output)


@pytest.mark.parametrize(
    ("log", "names_of_logs"), [("etcd", ["etcd-1", "etcd-3"]), ("postgresql", ["postgresql"])]
)
@pytest.mark.long
def test_bench_compares_other_log_backends(
    log: str,
    names_of_logs: list[str],
    reuse_test_servers: None,
    capsys: pytest.CaptureFixture[str],
) -> None:
    only = "by-hand-8,syncpoint-sqlite,log"
    assert bench("--log", log, "--clients", "2", "--only", only, "--json") == 0
    *rows, _ = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    names = [row["case"] for row in rows if not row["case"].startswith("log")]
    others = [f"syncpoint-{name}" for name in names_of_logs]
    assert names == ["by-hand-unbounded", "syncpoint-sqlite", *others]
    alone = [(row["case"], row["clients"]) for row in rows if row["case"].startswith("log")]
    logs = ("log", *(f"log-{name}" for name in names_of_logs))
    assert alone == [(name, number) for name in logs for number in (1, 16, 64, 256)]
    assert all(row["per_second"] > 0 for row in rows)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--clients", "1,x"], "write numbers, such as 1,8,32"),
        (["--clients", "257"], "each is 1 to 256"),
        (["--only", "by-hand-9"], "there is no case 'by-hand-9'; the parts are transfers, log"),
        (["--only", "syncpoint-sqlite-8", "--clients", "1,8"], "give more --clients"),
        (["--hot-row", "--only", "floor,by-hand-8"], "only sequential transfers, not 'by-hand-8'"),
        (["--hot-row", "--log", "etcd"], "only sequential transfers: omit --log"),
        (["--rtt", "-1"], "see `syncpoint bench --help`"),
        (["--rtt", "nan"], "Invalid value for '--rtt'"),
        (["--rounds", "0"], "see `syncpoint bench --help`"),
        (["--seconds", "0"], "see `syncpoint bench --help`"),
        (["--finished", "0"], "see `syncpoint bench --help`"),
    ],
)
def test_bench_rejects_bad_option_before_starting_servers(
    arguments: list[str],
    said: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(EmbeddedServer, "start", lambda self: pytest.fail("a server was started"))
    assert main(["bench", *arguments]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert said in errors


class InterruptingCase(SingleDatabaseBaseline):
    """Sends SIGINT during the third transfer of the second measurement."""

    def __init__(self, opened: Callable[[], int]) -> None:
        super().__init__(None)
        self._interrupts = opened() == 2
        self._transfers = itertools.count(1)

    async def transfer(self, source: int, target: int) -> None:
        await super().transfer(source, target)
        if self._interrupts and next(self._transfers) == 3:
            os.kill(os.getpid(), signal.SIGINT)
            try:
                await asyncio.sleep(60)
            finally:
                raise OSError("a client that is interrupted may fail as well")


@pytest.fixture
def default_sigint_handler() -> Iterator[None]:
    """Restore the default SIGINT handler, which a background run may have set to ignore."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.usefixtures("default_sigint_handler")
def test_bench_reports_partial_results_on_sigint(
    databases: BenchDatabases, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stopped: list[str] = []

    def servers(stack: ExitStack, clients: int) -> BenchDatabases:
        stack.callback(stopped.append, "the servers")
        return databases

    monkeypatch.setattr(runner, "_start_databases", servers)
    opened = itertools.count(1).__next__
    monkeypatch.setitem(cases.PARALLEL_CASES, "one-database", lambda: InterruptingCase(opened))
    only = ("--only", "one-database,best-effort", "--clients", "2", "--rounds", "3")
    assert bench(*only, "--json") == 130
    output, errors = capsys.readouterr()
    # The order rotates, so the interrupting case comes first in the second round.
    assert [(row["case"], row["rounds"]) for row in map(json.loads, output.splitlines())] == [
        ("best-effort", 1),
        ("one-database", 1),
    ]
    assert errors.startswith("syncpoint: interrupted") and errors.count("\n") == 1
    assert stopped == ["the servers"]


# Results are rejected when money was lost.


class FaultyCase(BenchCase):
    """A case with the given fault in its second transfer, or with none."""

    def __init__(self, wrong: str) -> None:
        super().__init__()
        self._wrong = wrong
        self._numbers = itertools.count(1)

    async def open(self, urls: Sequence[str], clients: int) -> None:
        # A session that ended during the measurement would lower the servers' CPU time.
        self._idle = [
            [self._stack.enter_context(psycopg.connect(url, autocommit=True)) for url in urls]
            for _ in range(clients)
        ]

    async def transfer(self, source: int, target: int) -> None:
        await asyncio.to_thread(self._transfer, source, target, next(self._numbers) == 2)

    def _transfer(self, source: int, target: int, goes_wrong: bool) -> None:
        wrong = self._wrong if goes_wrong else None
        if wrong == "raises":
            raise OSError("the cable was pulled")
        amounts = {"does nothing": (0, 0), "wins": (-1, 2), "moves back": (1, -1)}
        first, second = amounts.get(wrong or "", (-1, 1))
        debit, credit = self._idle.pop()
        debit.execute(UPDATE_BALANCE, (first, source))
        credit.execute("BEGIN")
        credit.execute(UPDATE_BALANCE, (second, target))
        credit.execute({"loses": "ROLLBACK"}.get(wrong or "", "COMMIT"))
        if wrong == "in doubt":
            credit.execute("BEGIN")
            credit.execute("INSERT INTO account VALUES (0, 0)")  # blocks no transfer
            credit.execute("PREPARE TRANSACTION 'left'")
        self._idle.append([debit, credit])


@pytest.mark.parametrize(
    "wrong", ["loses", "wins", "does nothing", "moves back", "in doubt", "raises"]
)
def test_bench_detects_faulty_case(wrong: str, databases: BenchDatabases) -> None:
    expected = "the cable was pulled" if wrong == "raises" else "the results are invalid"
    try:
        with pytest.raises(TransactionError, match=expected):
            measure(FaultyCase(wrong), databases, 1, SECONDS)
    finally:
        if wrong == "in doubt":
            with psycopg.connect(databases.urls[1], autocommit=True) as connection:
                connection.execute("ROLLBACK PREPARED 'left'")


@pytest.mark.parametrize(
    "case",
    [
        FaultyCase(""),
        TwoPhaseBaseline(None),
        TwoPhaseBaseline(2),
        BestEffortBaseline(2),
        SingleDatabaseBaseline(2),
        TwoCommitsBaseline(),
        SyncpointCase(2),
    ],
    ids=lambda case: type(case).__name__,
)
def test_bench_accepts_correct_case(case: BenchCase, databases: BenchDatabases) -> None:
    measurement = measure(case, databases, 4, SECONDS)
    assert measurement.per_second > 0
    assert measurement.servers_cpu_ms is None or measurement.servers_cpu_ms > 0


@pytest.mark.long
def test_bench_measures_several_coordinators_on_one_log(
    reuse_test_servers: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert bench("--json", "--only", "processes") == 0
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [row["case"] for row in rows] == [f"processes-{count}-file" for count in (1, 2, 4)]
    assert rows[0]["ratio_to_baseline"] == 1
    for row in rows:
        assert row["baseline"] == "processes-1-file" and row["per_second"] > 0


def test_bench_child_process_failure_is_one_line(databases: BenchDatabases) -> None:
    request = MeasurementRequest(
        databases, clients=1, seconds=SECONDS, log="sqlite:////nowhere/log.db"
    )
    with pytest.raises(TransactionError, match="there is no directory /nowhere") as caught:
        measure_in_child(request)
    assert "\n" not in str(caught.value)
