"""The Narayana comparison in `syncpoint bench`, with very short measurements."""

from __future__ import annotations

import json
from pathlib import Path

import psycopg
import pytest

from syncpoint._bench import runner
from syncpoint._bench.transfers import narayana
from syncpoint._bench.workload import BenchDatabases, reset_databases
from syncpoint._operations.cli import main
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.frozen_heap import keep_heap_frozen
from tests.support.servers.maven import narayana_made

__all__ = ["keep_heap_frozen", "narayana_made"]


@pytest.fixture
def databases(
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer], monkeypatch: pytest.MonkeyPatch
) -> BenchDatabases:
    """Create databases on running servers. The first name needs quoting in a URL."""
    names = ("bench & narayana?", "bench_narayana")
    servers = [server.start() for server in postgres_servers]
    for server, name in zip(servers, names, strict=True):
        with psycopg.connect(server.url(), autocommit=True) as connection:
            connection.execute(f'DROP DATABASE IF EXISTS "{name}"'.encode())
    bench_databases = BenchDatabases(
        tuple(server.create_database(name) for server, name in zip(servers, names, strict=True)),
        tuple(server.process_id or 0 for server in servers),
    )
    monkeypatch.setattr(runner, "_start_databases", lambda stack, clients: bench_databases)
    return bench_databases


def bench(*arguments: str) -> int:
    return main(["bench", "--rounds", "1", "--seconds", "0.2", *arguments])


@pytest.mark.parametrize(
    ("statement", "said"),
    [
        ("CREATE RULE lose AS ON UPDATE TO account DO INSTEAD NOTHING", "the results are invalid"),
        pytest.param(
            "DROP TABLE account", 'relation "account" does not exist', marks=pytest.mark.long
        ),
    ],
    ids=["lost", "failed"],
)
def test_narayana_bench_detects_lost_money_or_failed_client(
    statement: str,
    said: str,
    databases: BenchDatabases,
    narayana_made: None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def clean_badly(databases: BenchDatabases) -> None:
        reset_databases(databases)
        with psycopg.connect(databases.urls[1], autocommit=True) as connection:
            connection.execute(statement.encode())

    monkeypatch.setattr(narayana, "reset_databases", clean_badly)
    assert bench("--clients", "2", "--only", "narayana") == 1
    output, errors = capsys.readouterr()
    assert "narayana" not in output and said in errors


@pytest.mark.parametrize(
    ("mvn", "said"),
    [
        (None, "there is no program `mvn`: install Maven and a JDK of Java 25 or newer"),
        pytest.param(
            "echo JAVA_HOME is not defined; exit 1",
            "Maven failed: JAVA_HOME is not defined: install Maven and a JDK of Java 25 or newer",
            marks=pytest.mark.long,
        ),
        pytest.param(
            "echo 'Java version: 11.0.2, vendor: N/A, runtime: /opt/java 11'",
            "Maven runs with Java 11 in /opt/java 11: install Maven and a JDK of Java 25 or newer, "
            "and let JAVA_HOME name it",
            marks=pytest.mark.long,
        ),
    ],
    ids=["no Maven", "no Java", "old Java"],
)
def test_narayana_bench_is_skipped_without_java_or_maven(
    mvn: str | None,
    said: str,
    databases: BenchDatabases,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if mvn is not None:
        program = tmp_path / "mvn"
        program.write_text(f"#!/bin/sh\n{mvn}\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert bench("--json", "--clients", "1", "--only", "one-database,narayana") == 0
    output, errors = capsys.readouterr()
    assert errors == f"syncpoint: Narayana is not measured: {said}\n"
    assert [json.loads(line)["case"] for line in output.splitlines()] == ["one-database"]
    assert bench("--clients", "1", "--only", "narayana") == 2
    output, errors = capsys.readouterr()
    assert (output, errors) == ("", f"syncpoint: {said}\n")
