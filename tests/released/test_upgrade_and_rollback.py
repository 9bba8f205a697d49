"""A service is upgraded from 0.9.0 and rolled back. Then 0.9.0 alone finishes its work."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals

import pytest

from tests.released.processes import Process
from tests.released.service import Service
from tests.released.versions import RELEASE_0_5_0
from tests.support.servers.postgres import gids, new_database, query
from tests.support.waiting import PATIENCE, until_blocking

pytestmark = pytest.mark.long

ROLES = {"worker 1": "commit:after", "worker 2": "decide:before", "web": "decide:after"}
"""The processes in the order of their replacement, with the failpoint at which each is stopped."""
BOOKINGS = {
    "start": (
        *("sleeping", "retrying", "outage", "limited", "approval", "parent", "parent child"),
        *("declined", "declined undone", "holder", "waiter"),
    ),
    "enqueue": ("queued", "named", "delayed"),
}
"""The bookings of the sagas that each command creates."""
BATCHES = ("old", "mixed", "new")
"""The sagas that start before, during and after the upgrade."""
SHORT_PAUSE = 2
LONG_PAUSE = 90
"""Seconds of a sleep for which a worker unloads the saga."""


class Warehouse(Service):
    """The processes of `0.5.0/warehouse.py`, and the work that they have accepted."""

    release = RELEASE_0_5_0
    app = "warehouse:coordinator"

    def __init__(self, folder: Path, log_url: str, urls: list[str], pause: int) -> None:
        super().__init__(folder, log_url, STOCK_URL=urls[0], LEDGER_URL=urls[1], PAUSE=str(pause))
        self.urls = urls
        self.cleanup = ExitStack()
        self.processes: dict[str, Process] = {}
        self.payments: list[str] = []
        self.expected: list[str] = []
        for url in urls:
            query(url, "CREATE TABLE booking (id serial, name text)")

    def start(self, role: str, version: Path) -> None:
        """Start a process, and let it make a payment."""
        arguments = "-m", "warehouse", role
        process = Process(
            version, *arguments, cwd=self.folder, variables=self.variables, programs=self.programs
        )
        self.processes[role] = self.cleanup.enter_context(process)
        process.call("pay", self._add_payment())

    def stop(self, role: str, signal: Signals) -> None:
        """Stop a process in the middle of a commit."""
        process = self.processes.pop(role)
        process.call("stop_during_payment", self._add_payment(), ROLES[role], signal)
        assert process.wait() == (0 if signal == SIGTERM else -signal)

    def _add_payment(self) -> str:
        name = f"payment {len(self.payments)}"
        self.payments.append(name)
        self.expected += [f"{name} paid", name]
        return name

    def submit(self, role: str, command: str, batch: str) -> None:
        self.processes[role].call(command, batch)
        self.expected += [f"{batch} {booking}" for booking in BOOKINGS[command]]

    def list_prepared(self) -> set[str]:
        return {gid for url in self.urls for gid in gids(url)}

    def read_calls(self) -> list[tuple[str, str]]:
        """Return the saga and the idempotency key of each attempt that a step has recorded."""
        lines = (self.folder / "calls.jsonl").read_text().splitlines()
        return [tuple(json.loads(line)) for line in lines]

    def has_retried(self, saga: str) -> bool:
        return sum(name == saga for name, _ in self.read_calls()) > 1


@pytest.fixture
def warehouse(log_url, pause, postgres_server, tmp_path) -> Iterator[Warehouse]:
    urls = [new_database(postgres_server) for _ in range(2)]
    warehouse = Warehouse(tmp_path, log_url, urls, pause)
    with warehouse.cleanup:
        yield warehouse


@pytest.mark.parametrize(
    ("log_url", "signal", "rollback", "pause"),
    [
        ("postgresql", SIGKILL, "at once", SHORT_PAUSE),
        ("postgresql", SIGTERM, "at once", LONG_PAUSE),
        ("postgresql", SIGTERM, "rolling", SHORT_PAUSE),
        ("sqlite", SIGKILL, "at once", SHORT_PAUSE),
        ("etcd", SIGKILL, "rolling", SHORT_PAUSE),
    ],
    indirect=["log_url"],
    ids=lambda value: getattr(value, "name", None),
)
def test_rollback_finishes_all_work_once(warehouse, signal, rollback, pause, v0_9_0, present):
    for role in ROLES:
        warehouse.start(role, v0_9_0)
    warehouse.submit("worker 1", "start", "old")
    warehouse.submit("web", "enqueue", "old")

    for role in ROLES:
        warehouse.stop(role, SIGTERM)
        warehouse.start(role, present)
        if role == "worker 1":
            warehouse.submit(role, "start", "mixed")
    warehouse.submit("worker 2", "start", "new")
    wait_for_stored_waits(warehouse, pause)
    warehouse.run_command(present, "check", "--rollback-to", "0.9.0")

    for role in ROLES:
        if role == "web":  # no newer worker is left to claim these
            warehouse.submit(role, "enqueue", "new")
        warehouse.stop(role, signal)
        if rollback == "rolling":
            warehouse.start(role, v0_9_0)
    in_doubt = warehouse.list_prepared()
    if rollback == "at once":
        assert in_doubt or signal == SIGTERM
        for role in ROLES:
            warehouse.start(role, v0_9_0)

    until_blocking(lambda: not in_doubt & warehouse.list_prepared())
    finish_work(warehouse, v0_9_0, pause)
    check_effects(warehouse)
    warehouse.run_command(v0_9_0, "recover")


def wait_for_stored_waits(warehouse: Warehouse, pause: int) -> None:
    """Wait until the present code has unloaded its idle sagas, and has recorded failed attempts."""
    idle = ["approval", "parent", "declined", "holder"]
    if pause == LONG_PAUSE:
        idle.append("sleeping")
    for function in idle:
        warehouse.processes["worker 2"].call("wait_until_unloaded", f"new {function}")
    until_blocking(lambda: all(map(warehouse.has_retried, ("new retrying", "new outage"))))


def finish_work(warehouse: Warehouse, version: Path, pause: int) -> None:
    """End the reasons to wait. No caller awaits a saga, so the workers must find each one."""
    web = warehouse.processes["web"]
    last_tick = int(time.time()) + 1
    (warehouse.folder / "open").touch()
    for batch in BATCHES:
        web.call("approve", batch)
    for name in warehouse.payments:
        assert web.call("pay", name) == f"receipt for {name}"
    until_blocking(lambda: f"tick {last_tick}" in read_bookings(warehouse.urls[0]))
    warehouse.run_command(version, "schedules", "pause", "tick", "--reason", "closing")
    try:
        until_blocking(lambda: not web.call("unfinished"), timeout=pause + PATIENCE)
    finally:
        print("unfinished:", web.call("unfinished"))
    until_blocking(lambda: not warehouse.list_prepared())


def check_effects(warehouse: Warehouse) -> None:
    for url in warehouse.urls:
        bookings = read_bookings(url)
        seconds = [int(name.split()[1]) for name in bookings if name.startswith("tick ")]
        ticks = [f"tick {second}" for second in range(min(seconds), max(seconds) + 1)]
        assert Counter(bookings) == Counter(warehouse.expected + ticks)
        for batch in BATCHES:
            assert bookings.index(f"{batch} holder") < bookings.index(f"{batch} waiter")
    key_counts = Counter(saga for saga, _ in set(warehouse.read_calls()))
    assert set(key_counts.values()) == {1}, key_counts


def read_bookings(url: str) -> list[str]:
    return [name for (name,) in query(url, "SELECT name FROM booking ORDER BY id")]
