"""The saga part of `syncpoint bench`, with very short measurements."""

from __future__ import annotations

import json
import secrets
from typing import Any

import pytest

from syncpoint._bench import runner
from syncpoint._bench.sagas import benchmark
from syncpoint._bench.workload import BenchDatabases
from syncpoint._operations.cli import main
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.frozen_heap import keep_heap_frozen
from tests.support.marks import long

__all__ = ["keep_heap_frozen"]

SYNCPOINT_CASES = ["saga-plain", "saga-plain-old", "saga-barrier", "saga-transactional"]
DATABASE_LOG_CASES = [f"saga-{kind}-postgresql" for kind in ("plain", "barrier", "transactional")]
BASELINE_CASES = ["saga-by-hand", "saga-by-hand-journal"]


@pytest.fixture
def databases(postgres_server: EmbeddedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use one running server, and prefill the log with only a few sagas."""
    bench_databases = BenchDatabases(
        (postgres_server.start().create_database(f"bench_{secrets.token_hex(4)}"),)
    )
    monkeypatch.setattr(runner, "_start_databases", lambda stack, clients: bench_databases)
    monkeypatch.setattr(benchmark, "FINISHED_SAGAS", 50)


def bench(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[dict[str, Any]]:
    assert main(["bench", "--json", "--rounds", "1", "--seconds", "0.05", *arguments]) == 0
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def check_targets(bars: dict[str, Any]) -> None:
    assert [target["name"].split(",")[0] for target in bars["bars"]] == [
        "throughput of saga-plain vs. hand-written journal",
        "throughput with 200",
        "throughput of saga-barrier vs. hand-written journal",
        "throughput of saga-transactional vs. hand-written journal",
    ]


@pytest.mark.long
@pytest.mark.parametrize("clients", [2, long(32)])
def test_saga_bench_measures_every_case(
    clients: int, databases: None, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [*BASELINE_CASES, *SYNCPOINT_CASES, *DATABASE_LOG_CASES]
    rows = bench(capsys, "--clients", str(clients), "--only", ",".join(names))
    if clients == 32:  # the targets apply to this number
        check_targets(rows.pop())
    assert [row["case"] for row in rows] == names
    for row in rows:
        assert row["per_second"] > 0 and row["ratio_to_journal"] > 0
        assert ("log_writes" in row) is (row["case"] in SYNCPOINT_CASES)


@pytest.mark.long
def test_dbos_is_measured_if_installed(databases: None, capsys: pytest.CaptureFixture[str]) -> None:
    names = ["saga-dbos", "saga-dbos-datasource", "saga-dbos-empty"]
    rows = bench(capsys, "--clients", "2", "--only", ",".join(names))
    assert [row["case"] for row in rows] == names


def test_missing_dbos_prints_install_hint(
    databases: None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(benchmark, "find_spec", lambda name: None)
    arguments = ["--rounds", "1", "--seconds", "0.05", "--clients", "1"]
    assert main(["bench", *arguments, "--only", "saga-by-hand,saga-dbos"]) == 0
    captured = capsys.readouterr()
    assert captured.err == "syncpoint: DBOS is not measured: pip install dbos\n"
    assert "saga-by-hand" in captured.out and "saga-dbos" not in captured.out
