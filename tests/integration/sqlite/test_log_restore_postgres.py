"""A restored log with real databases: decisions after the backup are reported, not undone."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from syncpoint import Coordinator, Settings
from syncpoint._demo.apps.transfer import MOVE, SlowPostgreSQL
from syncpoint._operations.cli import main
from syncpoint.coordinator import config
from syncpoint.coordinator.model import Xid
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.demo_databases import DatabaseEnvironment
from tests.support.servers.replicas import once_at_failpoint

AMOUNT = 100
EARLY, LATE = 5, 6
ROOT = Path(__file__).parents[3]


def read_json(output: str) -> Any:
    """Parse the first line of the output; stderr follows it."""
    return json.loads(output.splitlines()[0])


class Service:
    """Its transfers commit in `accounts` and stay prepared in `ledger`; nothing sweeps here."""

    def __init__(self, path: Path) -> None:
        read = config.load(path)
        urls = {entry.name: str(entry.options["url"]) for entry in read.participants}
        self.accounts = PostgreSQL("accounts", urls["accounts"])
        self.ledger = SlowPostgreSQL("ledger", urls["ledger"])
        self.coordinator = Coordinator(
            read.log,
            cluster=read.cluster,
            participants=[self.accounts, self.ledger],
            settings=Settings(drain_timeout=0.01),
        )

    async def transfer(self, account: int) -> None:
        async with self.coordinator.transaction():
            for participant, amount in ((self.accounts, -AMOUNT), (self.ledger, AMOUNT)):
                connection = await participant.connection()
                await connection.execute(MOVE, (amount, account))

    async def leave_half(self, account: int, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the middle of the second phase, then close the coordinator."""
        await self.coordinator.open(sweep=False)
        reached = asyncio.Event()
        with once_at_failpoint("commit:after", reached.set):
            transfer = asyncio.create_task(self.transfer(account))
            await reached.wait()
        transfer.cancel()
        await asyncio.gather(transfer, return_exceptions=True)
        program = [sys.executable, "-m", "syncpoint", *command]
        finished = await asyncio.to_thread(
            subprocess.run, program, capture_output=True, text=True, cwd=ROOT, check=False
        )
        await self.coordinator.close()
        return finished


@pytest.mark.long
def test_restore_completes_earlier_commits_and_quarantines_later_ones(
    stage: DatabaseEnvironment, config: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup, for_log = str(tmp_path / "kept.db"), ("--config", str(config))
    money = stage.total()

    def run(*arguments: str) -> tuple[int, str]:
        code = main([*arguments, *for_log])
        output = capsys.readouterr()
        return code, output.out + output.err

    service = Service(config)
    concurrent = asyncio.run(service.leave_half(EARLY, "log", "backup", backup, *for_log))
    assert concurrent.returncode == 0 and "Of its commits 1 are unfinished" in concurrent.stdout
    restore = ("log", "restore", backup, "--force")
    concurrent = asyncio.run(service.leave_half(LATE, *restore, *for_log))
    assert concurrent.returncode == 2 and "has live members" in concurrent.stderr
    assert concurrent.stderr.count("\n") == 1
    _, late = sorted(stage.ledger.prepared(), key=lambda gid: gid.split(":")[3])

    code, output = run(*restore[:3])
    assert code == 2 and "--force" in output
    code, output = run(*restore)
    assert code == 0, output
    for part in ("syncpoint.db.replaced-", "never presumed aborted", "1 are unfinished", "keys"):
        assert part in output

    xid = Xid.parse(late)
    assert xid is not None
    code, output = run("recover", "--dry-run", "--json")
    results = {row["transaction"]: row["result"] for row in read_json(output)["transactions"]}
    assert code == 4 and "would be quarantined: older than the log's horizon" in results.pop(
        xid.transaction
    )
    assert [*results.values()] == ["would commit"]
    code, output = run("show", xid.transaction)
    assert (
        code == 0 and "it is quarantined for an operator" in output and "rolled back" not in output
    )

    for _ in range(2):
        code, _ = run("recover", "--wait", "20", "--json")
        assert code == 4, "an operator is needed"
        assert stage.ledger.prepared() == [late], "it has committed in the other database"
    assert stage.accounts.prepared() == []
    assert stage.ledger.balance(EARLY) - stage.ledger.balance(1) == AMOUNT
    assert stage.accounts.balance(LATE) - stage.accounts.balance(1) == -AMOUNT
    code, output = run("list", "--json")
    (listed,) = read_json(output)["transactions"]
    assert listed["transaction"] == xid.transaction
    assert listed["state"] == "needs-person"
    assert [branch["state"] for branch in listed["branches"]] == ["quarantined"]

    stage.ledger.commit_prepared(late)  # an operator has compared both sides
    assert stage.total() == money and stage.prepared() == []
