"""Log files of another schema version are rejected; records of a later format are parked."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import CompletionRecord, Proposal, UndecodableRecord
from syncpoint.coordinator.log.sqlite import SQLiteLog, file, schema
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.participant import Level
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.sqlite.log_files import (
    create_log,
    edit,
    id_above_all,
    in_child,
    query_file,
    read_records,
    with_log,
)

CURRENT_VERSION = schema.VERSION
TOO_OLD = r"made before the first release.*choose another path"
TOO_NEW = (
    rf"newer version of Syncpoint, and this one reads version {CURRENT_VERSION}; upgrade Syncpoint"
)


@pytest.mark.parametrize(
    ("version", "why"),
    [
        (1, TOO_OLD),
        (2, TOO_OLD),
        (CURRENT_VERSION + 1, TOO_NEW),
        (99, TOO_NEW),
        (-1, "which never existed; .*restore"),
    ],
)
def test_other_schema_version_is_rejected_unchanged(tmp_path: Path, version: int, why: str) -> None:
    path = tmp_path / "log.db"
    create_log(path)
    edit(path, f"PRAGMA user_version = {version}")
    before = path.read_bytes()
    with pytest.raises(ConfigurationError, match=rf"version {version}\b.*{why}") as caught:
        with_log(path, lambda harness, log: log.open())
    assert "\n" not in str(caught.value) and str(path) in str(caught.value)
    (finding,) = (
        finding
        for finding in asyncio.run(SQLiteLog(path).check(Settings())).findings
        if finding.subject == "file"
    )
    assert finding.level is Level.MUST_CHANGE and f"version {version}" in finding.message
    assert path.read_bytes() == before


def test_log_creation_is_crash_safe(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    killed = 0
    while in_child(lambda: file.open_file(path), kill_before=killed) == -9:
        killed += 1
        if path.exists():
            assert query_file(path, "PRAGMA user_version") in (0, CURRENT_VERSION), (
                "all of it or nothing"
            )
        assert not read_records(path)
        for entry in tmp_path.iterdir():
            entry.unlink()
    assert killed > 5, "it makes the tables, sets the version and commits, among others"


def test_newer_record_format_parks_only_its_transaction(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    ids = create_log(path, commits=2, aborts=4)
    later = [ids[0], ids[2], ids[3]]
    for transaction in later:
        edit(
            path,
            f"UPDATE record SET decision = x'02c1' WHERE id = x'{transaction.replace('-', '')}'",
        )

    async def inspect(harness: LogHarness, log: SQLiteLog) -> None:
        page = await log.scan(None, 10, unfinished_only=False)
        records = {record.transaction: record for record in page.records}
        assert {
            record for record in records if isinstance(records[record], UndecodableRecord)
        } == set(later)
        for transaction in later:
            with pytest.raises(LogUnavailable, match=r"format 2.*newer version"):
                await log.propose(Proposal(transaction, ABORT))
        await log.finish(
            [CompletionRecord(ids[1], record.id) for record in records[ids[1]].decision.branches]
        )
        await log.raise_horizon(await id_above_all(log))
        assert await log.forget(1) == 1, "those in front hold it up"
        assert await log.forget(10) == 2
        remaining = (await log.scan(None, 10, unfinished_only=False)).records
        assert [record.transaction for record in remaining] == later
        unfinished = (await log.scan(None, 10)).records
        assert [record.transaction for record in unfinished] == [ids[0]], (
            "the others are as they were"
        )

    with_log(path, inspect)
