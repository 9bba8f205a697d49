"""Log files of another schema version are rejected; records of a later format are parked."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import CompletionMark, Proposal, UndecodableRecord
from syncpoint.coordinator.log.sqlite import SQLiteLog, file, schema
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.participant import Level
from tests.conformance.log_suite import Place
from tests.integration.sqlite.log_files import (
    above_all,
    ask,
    edit,
    in_child,
    make,
    records_of,
    with_log,
)

PRESENT = schema.VERSION
BEFORE = r"made before the first release.*choose another path"
AFTER = rf"newer version of Syncpoint, and this one reads version {PRESENT}; upgrade Syncpoint"


@pytest.mark.parametrize(
    ("version", "why"),
    [
        (1, BEFORE),
        (2, BEFORE),
        (PRESENT + 1, AFTER),
        (99, AFTER),
        (-1, "which never existed; .*restore"),
    ],
)
def test_another_version_is_refused_and_untouched(tmp_path: Path, version: int, why: str) -> None:
    path = tmp_path / "log.db"
    make(path)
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


def test_killed_at_any_step_of_its_creation_it_can_be_opened(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    killed = 0
    while in_child(lambda: file.open_file(path), kill_before=killed) == -9:
        killed += 1
        if path.exists():
            assert ask(path, "PRAGMA user_version") in (0, PRESENT), "all of it or nothing"
        assert not records_of(path)
        for entry in tmp_path.iterdir():
            entry.unlink()
    assert killed > 5, "it makes the tables, sets the version and commits, among others"


def test_a_record_of_a_later_format_parks_its_own_transaction_only(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    ids = make(path, commits=2, aborts=4)
    later = [ids[0], ids[2], ids[3]]
    for transaction in later:
        edit(
            path,
            f"UPDATE record SET decision = x'02c1' WHERE id = x'{transaction.replace('-', '')}'",
        )

    async def inspect(harness: Place, log: SQLiteLog) -> None:
        page = await log.scan(None, 10, unfinished_only=False)
        records = {record.transaction: record for record in page.records}
        assert {
            record for record in records if isinstance(records[record], UndecodableRecord)
        } == set(later)
        for transaction in later:
            with pytest.raises(LogUnavailable, match=r"format 2.*newer version"):
                await log.propose(Proposal(transaction, ABORT))
        await log.finish(
            [CompletionMark(ids[1], record.id) for record in records[ids[1]].decision.branches]
        )
        await log.raise_horizon(await above_all(log))
        assert await log.forget(1, claims_before_ms=0) == 1, "those in front hold it up"
        assert await log.forget(10, claims_before_ms=0) == 2
        remaining = (await log.scan(None, 10, unfinished_only=False)).records
        assert [record.transaction for record in remaining] == later
        unfinished = (await log.scan(None, 10)).records
        assert [record.transaction for record in unfinished] == [ids[0]], (
            "the others are as they were"
        )

    with_log(path, inspect)
