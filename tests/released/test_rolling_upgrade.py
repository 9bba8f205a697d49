"""Processes of 0.9.0 and of the present code share a log under load, and are killed."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.released.versions import RELEASE_0_9_0, TIMEOUT, command, environment, run
from tests.support.marks import long
from tests.support.servers.postgres import gids, new_database, query
from tests.support.waiting import until_blocking

BOOKINGS = "CREATE TABLE booking (name text PRIMARY KEY, amount int)"


class Deployment:
    """Two databases, a log, and processes of any version that move money."""

    def __init__(self, folder: Path, log: str, accounts: str, ledger: str) -> None:
        self.folder = folder
        self.urls = accounts, ledger
        self.variables = {"SYNCPOINT_LOG": log, "ACCOUNTS_URL": accounts, "LEDGER_URL": ledger}
        for url in self.urls:
            query(url, BOOKINGS)

    @contextmanager
    def process(self, version: Path, name: str) -> Iterator[subprocess.Popen[str]]:
        """Start a worker, and kill it at the end of the block if it still runs."""
        with (self.folder / f"{name}.txt").open("w") as output:
            process = subprocess.Popen(
                command(RELEASE_0_9_0 / "transfers.py", name),
                cwd=self.folder,
                env=environment(version, RELEASE_0_9_0, **self.variables),
                stdin=subprocess.PIPE,
                stdout=output,
                text=True,
            )
            try:
                yield process
            finally:
                process.kill()
                process.communicate()

    def confirmed(self, name: str) -> list[str]:
        """Return the operations that the process has seen succeed."""
        return (self.folder / f"{name}.txt").read_text().splitlines()

    def wait_for(self, *names: str) -> None:
        """Wait until each process has done ten more transfers."""
        counts = {name: len(self.confirmed(name)) + 10 for name in names}
        until_blocking(lambda: all(len(self.confirmed(name)) >= counts[name] for name in names))

    def kill(self, name: str, process: subprocess.Popen[str]) -> None:
        """Kill a process after it logs a decision, and wait until others resolve its branches."""
        (self.folder / f"die {name}").touch()
        assert process.wait(TIMEOUT) == -signal.SIGKILL
        in_doubt = set((self.folder / f"in doubt {name}").read_text().splitlines())
        assert in_doubt, "it died between its decision and its commits"
        in_doubt.update(self.prepared())
        until_blocking(lambda: not in_doubt & set(self.prepared()))

    def prepared(self) -> list[str]:
        return [gid for url in self.urls for gid in gids(url)]

    def run_json(self, version: Path, *arguments: str) -> Any:
        app = ("--json", "--app", "transfers:coordinator")
        line = ("-m", "syncpoint", *arguments, *app)
        return json.loads(
            run(version, *line, cwd=self.folder, variables=self.variables, programs=RELEASE_0_9_0)
        )

    def booked(self) -> list[dict[Any, Any]]:
        """Return the bookings of each database, by name."""
        return [{row[0]: row[1] for row in query(url, "TABLE booking")} for url in self.urls]


@pytest.fixture
def deployment(log_url: str, postgres_server: Any, tmp_path: Path) -> Deployment:
    return Deployment(
        tmp_path, log_url, new_database(postgres_server), new_database(postgres_server)
    )


@pytest.mark.parametrize("log_url", ["sqlite", long("postgresql"), long("etcd")], indirect=True)
def test_both_versions_work_on_one_log(deployment: Deployment, v0_9_0: Path, present: Path) -> None:
    create = ("-m", "syncpoint", "barrier", "create", "accounts", "--app", "transfers:coordinator")
    run(
        v0_9_0,
        *create,
        cwd=deployment.folder,
        variables=deployment.variables,
        programs=RELEASE_0_9_0,
    )
    with ExitStack() as running:
        old = running.enter_context(deployment.process(v0_9_0, "old"))
        new = running.enter_context(deployment.process(present, "new"))
        deployment.wait_for("old", "new")
        deployment.kill("old", old)
        deployment.wait_for("new")
        running.enter_context(deployment.process(v0_9_0, "old again"))
        deployment.wait_for("old again", "new")
        deployment.kill("new", new)
        running.enter_context(deployment.process(present, "new again"))
        deployment.wait_for("old again", "new again")
        (deployment.folder / "stop").touch()
        until_blocking(lambda: deployment.run_json(v0_9_0, "sagas", "list")["sagas"] == [])
        until_blocking(lambda: deployment.run_json(present, "list")["transactions"] == [])
    accounts, ledger = deployment.booked()
    assert sum(accounts.values()) == sum(ledger.values()) and not deployment.prepared()
    confirmed = {
        line
        for name in ("old", "new", "old again", "new again")
        for line in deployment.confirmed(name)
    }
    assert confirmed - {"stopped"} <= ledger.keys()
    orders = [name for name in ledger if name.startswith("order ")]
    assert orders and {ledger[name] for name in orders} == {10}
