"""The parts `mysql` and `mariadb` of `syncpoint bench`. No speed is asserted."""

from __future__ import annotations

import json
import re

import pytest

from syncpoint._bench.mysql import benchmark
from syncpoint._bench.mysql.benchmark import measure_transfers
from syncpoint._bench.mysql.cases import XAFloorBaseline
from syncpoint._bench.workload import BenchDatabases
from syncpoint.coordinator.errors import TransactionError
from tests.support.bench import SECONDS, bench, databases, reuse_test_servers
from tests.support.frozen_heap import keep_heap_frozen
from tests.support.servers.mysql import FLAVOR, MySQLDatabase
from tests.support.servers.postgres import query

__all__ = ["databases", "keep_heap_frozen", "reuse_test_servers"]

KINDS = ("two-commits", "floor", "syncpoint-database-log", "syncpoint-file-log")
CASES = [f"{FLAVOR}-{kind}" for kind in KINDS]


@pytest.mark.long
@pytest.mark.usefixtures("reuse_test_servers")
def test_bench_table_compares_cases_with_xa_floor(capsys: pytest.CaptureFixture[str]) -> None:
    assert bench("--only", FLAVOR, "--clients", "2") == 0
    output, errors = capsys.readouterr()
    names, plain, floor = zip(
        *re.findall(r"^ (\S+) +\d.* (\d+\.\d\d) +(\d+\.\d\d)$", output, re.M), strict=True
    )
    assert errors == "" and list(names) == CASES and plain[0] == floor[1] == "1.00"
    assert "both databases in parallel" not in output


@pytest.mark.long
@pytest.mark.usefixtures("reuse_test_servers")
def test_bench_delays_round_trips_to_both_servers(capsys: pytest.CaptureFixture[str]) -> None:
    assert bench("--only", FLAVOR, "--clients", "1", "--rtt", "20", "--json") == 0
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(row["case"], row["baseline"]) for row in rows] == [(case, CASES[1]) for case in CASES]
    # A lower bound, which holds under any load: no transfer has under five round trips.
    assert all(row["p50_ms"] >= 5 * 20 for row in rows)


@pytest.mark.usefixtures("reuse_test_servers")
def test_bench_skips_part_without_extra(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(benchmark, "find_spec", lambda name: None)
    assert bench("--only", f"floor,{FLAVOR}", "--clients", "1") == 0
    output, errors = capsys.readouterr()
    assert re.fullmatch(rf"syncpoint: {FLAVOR} is not measured: .*aiomysql.*\[mysql\].*\n", errors)
    assert "one database after the other" in output and CASES[0] not in output
    assert bench("--only", FLAVOR) == 2
    assert "[mysql]" in capsys.readouterr().err


def test_xa_floor_prepares_and_records_every_transfer(
    mysql_database: MySQLDatabase, databases: BenchDatabases
) -> None:
    def count_prepares() -> int:
        return int(mysql_database.query("SHOW GLOBAL STATUS LIKE 'Com_xa_prepare'")[0][1])

    before = count_prepares()
    postgres = BenchDatabases(databases.urls[1:])
    measure_transfers(XAFloorBaseline(), mysql_database.server, postgres, 2, SECONDS)
    ((decisions,),) = query(databases.urls[1], "SELECT count(*) FROM decision")
    assert count_prepares() - before == decisions > 0


@pytest.mark.parametrize(
    "statements",
    [
        ["UPDATE account SET balance = balance + 1 WHERE id = 1"],
        ["XA START 'x'", "INSERT INTO account VALUES (0, 0)", "XA END 'x'", "XA PREPARE 'x'"],
    ],
    ids=["wrong total", "in doubt"],
)
def test_bench_detects_fault_in_mysql(
    statements: list[str], mysql_database: MySQLDatabase, databases: BenchDatabases
) -> None:
    class FaultyCase(XAFloorBaseline):
        async def settle(self) -> None:
            with mysql_database.server.connect("bench") as connection:
                for statement in statements:
                    connection.query(statement)

    postgres = BenchDatabases(databases.urls[1:])
    with pytest.raises(TransactionError, match=f"{FLAVOR} holds .* the results are invalid"):
        measure_transfers(FaultyCase(), mysql_database.server, postgres, 1, SECONDS)
