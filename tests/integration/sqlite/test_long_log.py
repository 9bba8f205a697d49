"""The cost of a small query does not grow with the size of the log."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest

from syncpoint._bench.log.prefill import prefill_log
from syncpoint._operations.cli import main, transactions
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.log.sqlite.store import SQLiteStore
from syncpoint.coordinator.model import TransactionId, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.integration.conformance.log_workload import use

ROWS = 10 * PAGE_SIZE


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Create a log with `ROWS` finished records."""
    path = tmp_path / "log.db"
    for _ in prefill_log(path, ROWS):
        pass
    return path


@pytest.fixture
def steps() -> Iterator[dict[str, int]]:
    """Record the maximum number of SQLite VM steps for each statement."""
    counts: dict[str, int] = {}

    def on_profile(event: dict[str, Any]) -> None:
        statement, count = event["sql"], event["stmt_status"]["SQLITE_STMTSTATUS_VM_STEP"]
        counts[statement] = max(counts.get(statement, 0), count)

    def watch(connection: apsw.Connection) -> None:
        connection.trace_v2(apsw.SQLITE_TRACE_PROFILE, on_profile)

    apsw.connection_hooks.append(watch)
    yield counts
    apsw.connection_hooks.remove(watch)


def test_no_statement_reads_the_whole_log(path: Path, steps: dict[str, int]) -> None:
    asyncio.run(use(f"sqlite:///{path}"))
    # A small file is checked whole when it is opened.
    grown = [sql for sql, count in steps.items() if count > ROWS and "quick_check" not in sql]
    assert len(steps) > 20 and not grown


async def test_purge_does_not_scan_unfinished_records(path: Path, steps: dict[str, int]) -> None:
    """A long database outage leaves the oldest commits unfinished."""
    connection = apsw.Connection(str(path))
    later = connection.execute("SELECT id FROM record LIMIT 1 OFFSET ?", (ROWS * 9 // 10,)).get
    connection.execute("UPDATE record SET unfinished = 1 WHERE id < ?", (later,))
    connection.close()
    log = SQLiteLog(path)
    await log.open()
    await log.raise_horizon(TransactionId(id_floor(now_ms())))
    steps.clear()
    assert await log.forget(10) == 10
    assert steps and max(steps.values()) < ROWS
    await log.close()


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the number of rows that each scan returns."""
    counts: list[int] = []
    scan = SQLiteStore.scan

    def counted(self: SQLiteStore, after: bytes, limit: int, *, unfinished_only: bool) -> Any:
        rows = scan(self, after, limit, unfinished_only=unfinished_only)
        counts.append(len(rows))
        return rows

    monkeypatch.setattr(SQLiteStore, "scan", counted)
    return counts


@pytest.mark.long
def test_list_reads_little_more_than_it_shows(
    path: Path, read: list[int], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    config = path.with_name("syncpoint.toml")
    config.write_text(f'cluster = "shop"\nlog = "sqlite:///{path}"\n')

    def run_list(*options: str) -> str:
        read.clear()
        assert main(["list", "--config", str(config), *options]) == 0
        return capsys.readouterr().out

    assert "... and younger ones; --json shows them all" in run_list("--all")
    assert sum(read) <= 2 * PAGE_SIZE
    assert "... and older ones; --json shows them all" in run_list("--state", "committed")
    assert sum(read) <= 2 * PAGE_SIZE
    monkeypatch.setattr(transactions, "MAX_SCANNED", PAGE_SIZE)
    assert f"Only the newest {PAGE_SIZE} were searched" in run_list("--state", "aborted")
    assert sum(read) < ROWS / 2
    assert run_list("--state", "finished", "--json").count('"transaction"') == ROWS
