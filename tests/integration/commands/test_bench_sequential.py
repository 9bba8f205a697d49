"""The sequential transfers of `syncpoint bench`: the floor, the hot row and the round-trip time."""

from __future__ import annotations

import json
import socket

import psycopg
import pytest

from syncpoint._bench.delay_proxy import run_delay_proxy
from syncpoint._bench.transfers import benchmark, syncpoint_case
from syncpoint._bench.transfers.syncpoint_case import FloorBaseline
from syncpoint._bench.workload import BALANCE, HOT_ACCOUNT, BenchDatabases, reset_databases
from tests.support.bench import SEQUENTIAL, bench, databases, reuse_test_servers
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.frozen_heap import keep_heap_frozen
from tests.support.round_trips import RoundTripCounter
from tests.support.servers.maven import narayana_made

__all__ = ["databases", "keep_heap_frozen", "narayana_made", "reuse_test_servers"]


async def test_floor_takes_five_round_trips_and_records_decision(databases: BenchDatabases) -> None:
    reset_databases(databases)
    floor = FloorBaseline()
    with RoundTripCounter() as counter:
        await floor.open([counter.url(url) for url in databases.urls], clients=1)
        try:
            count = await counter.count(lambda: floor.transfer(1, 2), expected=5, attempts=1)
        finally:
            await floor.close()
    assert count == 5
    with psycopg.connect(databases.urls[1]) as connection:
        assert connection.execute("SELECT count(*) FROM decision").fetchone() == (1,)


@pytest.mark.long
@pytest.mark.usefixtures("reuse_test_servers")
def test_bench_compares_sequential_cases_with_floor(capsys: pytest.CaptureFixture[str]) -> None:
    assert bench("--json", "--clients", "2", "--only", ",".join(SEQUENTIAL)) == 0
    output, errors = capsys.readouterr()
    rows = [json.loads(line) for line in output.splitlines()]
    assert errors == "" and tuple(row["case"] for row in rows) == SEQUENTIAL
    for row in rows:
        assert row["baseline"] == "floor" and row["ratio_to_baseline"] == row["ratio_to_floor"]
    rates = {row["case"]: row["per_second"] for row in rows}
    for row in rows:
        _, orm, driver = row["case"].partition("-sqlalchemy")
        plain = rates[f"two-commits{orm}{driver}"]
        # The rates are rounded to 0.1, and the ratio to 0.001.
        lowest, highest = ((row["per_second"] + d) / (plain - d) for d in (-0.05, 0.05))
        assert lowest - 0.001 <= row["ratio_to_two_commits"] <= highest + 0.001
    assert rows[1]["ratio_to_floor"] == 1


@pytest.mark.parametrize(
    "case", ["syncpoint-database-log", pytest.param("narayana", marks=pytest.mark.long)]
)
@pytest.mark.usefixtures("reuse_test_servers")
def test_bench_hot_row_over_simulated_network(
    case: str,
    databases: BenchDatabases,
    capsys: pytest.CaptureFixture[str],
    request: pytest.FixtureRequest,
) -> None:
    if case == "narayana":
        request.getfixturevalue("narayana_made")
    assert bench("--json", "--hot-row", "--rtt", "5", "--clients", "3", "--only", case) == 0
    (row,) = map(json.loads, capsys.readouterr().out.splitlines())
    assert (row["case"], row["hot_row"], row["rtt_ms"]) == (case, True, 5)
    assert row.get("deadlocks") == (None if case == "narayana" else 0)
    # These are lower bounds, which hold under any load: no transfer has under four round trips.
    assert row["measured_rtt_ms"] >= 5 and row["p50_ms"] >= 4 * 5
    assert "simulated round trip of 5 ms" in row["machine"]
    for url in databases.urls:
        with psycopg.connect(url) as connection:
            changed = connection.execute("SELECT id FROM account WHERE balance <> %s", (BALANCE,))
            assert changed.fetchall() == [(HOT_ACCOUNT,)]


@pytest.mark.long
@pytest.mark.usefixtures("reuse_test_servers")
@detects_deadlocks
def test_bench_two_way_has_victims_only_without_lock_order(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # The first transfers start together and go both ways, so with one account they deadlock.
    monkeypatch.setattr(syncpoint_case, "TWO_WAY_ACCOUNTS", 1)
    assert bench("--json", "--clients", "4", "--only", "two-way", "--seconds", "1") == 0
    ordered, debit_first = map(json.loads, capsys.readouterr().out.splitlines())
    assert ordered["deadlocks"] == 0 < debit_first["deadlocks"]
    assert debit_first["baseline"] == ordered["case"] == "two-way-ordered"
    assert debit_first["max_ms"] >= debit_first["p99_ms"]


@pytest.mark.usefixtures("reuse_test_servers")
def test_bench_skips_case_without_its_package(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(benchmark, "find_spec", lambda name: None if name == "asyncpg" else name)
    case = "syncpoint-sqlalchemy-asyncpg"
    assert bench("--clients", "1", "--only", f"floor,{case}") == 0
    output, errors = capsys.readouterr()
    assert errors == f"syncpoint: {case} is not measured: pip install asyncpg\n"
    assert "one database after the other, 1 client" in output and case not in output
    assert bench("--clients", "1", "--only", case) == 2
    assert capsys.readouterr() == ("", "syncpoint: pip install asyncpg\n")


def test_delay_proxy_forwards_data_in_order_and_end_of_stream() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        run_delay_proxy([listener.getsockname()[1]], 0.001) as (port,),
        socket.create_connection(("127.0.0.1", port)) as client,
    ):
        for number in range(100):
            client.sendall(bytes([number]))
        client.shutdown(socket.SHUT_WR)
        with listener.accept()[0] as server, server.makefile("rb") as requests:
            assert requests.read() == bytes(range(100))
            server.sendall(b"response")
        with client.makefile("rb") as responses:
            assert responses.read() == b"response"
