"""Recovery of a small backlog. `python -m tests.faults.torture.backlog` measures a large one."""

from __future__ import annotations

from pathlib import Path

from tests.faults.torture.backlog import Backlog


async def test_backlog_recovery_commits_all_decided_branches(
    database: str, second_database: str, tmp_path: Path
) -> None:
    backlog = Backlog((database, second_database), tmp_path, transactions=25)
    await backlog.leave()
    assert (await backlog.recover()).per_second > 0
