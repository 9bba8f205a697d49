"""Retention periods in a log that the previous release copies."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Settings
from tests.released.versions import run

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("log_url", ["sqlite", "postgresql", "etcd"], indirect=True),
]

WEEK = Settings(key_retention=604_800)


async def test_periods_survive_an_old_copy_and_a_backup(log_url, v0_9_0, present, tmp_path):
    def run_log_command(release, *arguments):
        return run(release, "-m", "syncpoint", "log", *arguments, cwd=tmp_path)

    async with Coordinator(log_url, cluster="shop", settings=WEEK):
        pass
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///copy.db"\n')
    run_log_command(v0_9_0, "copy", log_url, "sqlite:///copy.db")
    run_log_command(present, "backup", "backup.db")
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///restored.db"\n')
    run_log_command(present, "restore", "backup.db")
    assert "from 604800 to 86400 s" in run_log_command(present, "shorten-retention")
    assert "nothing was shortened" in run_log_command(present, "shorten-retention")
