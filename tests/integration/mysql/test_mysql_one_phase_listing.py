"""MySQL's XA RECOVER lists a branch during its one-phase commit, although it is not in doubt."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint.mysql import MySQL


@pytest.mark.usefixtures("no_slow_transactions")
async def test_recovery_ignores_one_phase_commit_in_progress(mysql_database, tmp_path):
    stock = MySQL("stock", mysql_database.url)

    def delay_commits(microseconds: int) -> None:
        if mysql_database.server.flavor == "mysql":  # MariaDB does not list such a branch
            mysql_database.query(f"SET GLOBAL binlog_group_commit_sync_delay = {microseconds}")

    log = f"sqlite:///{tmp_path}/log.db"
    async with Coordinator(log, cluster="test", participants=[stock]) as coordinator:

        @coordinator.transactional
        async def withdraw() -> None:
            async with (await stock.connection()).cursor() as cursor:
                await cursor.execute("UPDATE account SET balance = 99 WHERE id = 'alice'")

        delay_commits(1_000_000)
        try:
            committing = asyncio.ensure_future(withdraw())
            listed = []
            while not committing.done():
                listed += await stock.recover()
            await committing
        finally:
            delay_commits(0)
    assert not listed
    assert mysql_database.query("SELECT balance FROM account WHERE id = 'alice'") == [(99,)]
