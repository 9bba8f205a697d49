"""Retention periods in a log that release 0.4.0 shares and copies."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from syncpoint import AlreadyDecided, Coordinator, Settings
from syncpoint._operations.admin.check import run_checks
from tests.released.versions import command, environment, run

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("log_url", ["sqlite", "postgresql", "etcd"], indirect=True),
]

WEEK = Settings(key_retention=604_800)
SERVICE = """
import asyncio, sys
from syncpoint import Coordinator

async def main():
    async with Coordinator(sys.argv[1], cluster="shop") as coordinator:
        async with coordinator.transaction(key="order"):
            pass
        print(coordinator.engine().member, flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


async def find_early_purges(log_url):
    report = await run_checks(Coordinator(log_url, cluster="shop", settings=WEEK))
    return [item for item in report.log.findings if item.subject == "retention"]


async def test_old_member_shares_the_log_and_is_named_by_check(log_url, v0_4_0, tmp_path):
    async with Coordinator(log_url, cluster="shop", settings=WEEK) as new:
        assert await find_early_purges(log_url) == []
        with await asyncio.to_thread(
            subprocess.Popen,
            command("-c", SERVICE, log_url),
            cwd=tmp_path,
            env=environment(v0_4_0),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as old:
            member = (await asyncio.to_thread(old.stdout.readline)).strip()
            (finding,) = await find_early_purges(log_url)
        assert member in finding.message and "key_retention = 604800" in finding.fix
        with pytest.raises(AlreadyDecided):
            async with new.transaction(key="order"):
                pass


async def test_periods_survive_an_old_copy_and_a_backup(log_url, v0_4_0, present, tmp_path):
    def run_log_command(release, *arguments):
        return run(release, "-m", "syncpoint", "log", *arguments, cwd=tmp_path)

    async with Coordinator(log_url, cluster="shop", settings=WEEK):
        pass
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///copy.db"\n')
    run_log_command(v0_4_0, "copy", log_url, "sqlite:///copy.db")
    run_log_command(present, "backup", "backup.db")
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///restored.db"\n')
    run_log_command(present, "restore", "backup.db")
    assert "from 604800 to 86400 s" in run_log_command(present, "shorten-retention")
    assert "nothing was shortened" in run_log_command(present, "shorten-retention")
