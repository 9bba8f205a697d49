"""Leave unfinished work of every kind with `0.2.0/depot.py`, and check how a process finishes it.

The writer and the finisher can be any two versions from 0.2.0 on.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.released.lra_scenario import Daemon, finish_actions, leave_actions, serve_participants
from tests.released.processes import Process, RemoteError
from tests.released.versions import RELEASE_0_2_0, run
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until_blocking

PROGRAM = RELEASE_0_2_0 / "depot.py"

CRASHES = (
    "decide:before,transfer,undecided",
    "commit:after,transfer,half committed",
    "decide:before,pay,pay undecided",
    "decide:after,pay,pay decided",
    "decide:after,locked_transfer,locked",
    "decide:before,transfer_and_order,never started",
    "decide:after,transfer_and_order,started by commit",
)
"""Failpoint, function and booking name of each transaction that is left in doubt."""

ORDERS = {
    "completed": "plain",
    "compensated": "declined",
    "in step": "gate",
    "behind barrier": "step",
    "compensating": "compensation",
    "waking": "short sleep",
    "sleeping": "long sleep",
}
"""The `kind` argument of the saga `order`, by saga id."""

BLOCKED = ("in step", "behind barrier", "compensating", "events queued")
PURCHASES = ("no events", "some events", "events queued")
RELEASED_NAMES = {"IdempotencyKeyConflict": "AnotherRequest", "LockTimeout": "LockNotTaken"}
"""The `__name__` of these exceptions in 0.9.0."""


class Depot:
    """A decision log, two databases and a working directory, shared by depot processes."""

    def __init__(self, folder: Path, log: str, accounts: str, ledger: str) -> None:
        self.folder = folder
        self.log = log
        self.accounts, self.ledger = accounts, ledger
        self.variables = {"SYNCPOINT_LOG": log, "ACCOUNTS_URL": accounts, "LEDGER_URL": ledger}

    def start(self, version: Path, *, hold: bool = False) -> Process:
        """Start a process. With `hold` it runs no recovery and its sagas block halfway."""
        variables = {**self.variables, "DEPOT_HOLD": "yes" if hold else ""}
        return Process(version, PROGRAM, cwd=self.folder, variables=variables)

    def run(self, version: Path, *arguments: str | Path) -> str:
        variables = {**self.variables, "DEPOT_HOLD": "yes"}
        return run(
            version, *arguments, cwd=self.folder, variables=variables, programs=RELEASE_0_2_0
        )

    def crash(self, version: Path) -> None:
        """Run each transaction of `CRASHES` in a process that is killed during the commit."""
        self.run(version, PROGRAM, *CRASHES)

    def prepared(self) -> list[str]:
        return gids(self.accounts) + gids(self.ledger)

    def fence_token(self, lock: str) -> Any:
        return dict(query(self.accounts, "SELECT name, token FROM syncpoint_fence"))[lock]

    def attempts(self, saga: str) -> list[str]:
        """Return the idempotency key of each attempt of the saga's blocking step."""
        path = self.folder / f"{saga}.attempts"
        return path.read_text().splitlines() if path.exists() else []


def raises(name: str) -> pytest.RaisesExc[RemoteError]:
    """Expect a command to raise the exception class with this name."""
    return pytest.raises(RemoteError, match=f"^({name}|{RELEASED_NAMES.get(name, name)}): ")


def waits_for(process: Process, saga: str, text: str) -> list[str]:
    """Wait until the saga's description of its current activity contains `text`; return it."""
    until_blocking(lambda: text in str(process.call("saga", saga, "doing")))
    return process.call("saga", saga, "doing")


def check_takeover(depot: Depot, *, writer: Path, finisher: Path) -> None:
    """Kill processes of the version `writer` halfway, and have `finisher` finish their work."""
    with serve_participants() as participants:
        with Daemon(writer, depot.folder, depot.log, participants) as daemon:
            actions = leave_actions(daemon, participants)
        participants.unavailable.clear()
        depot.crash(writer)
        with depot.start(writer, hold=True) as process:
            tokens = leave_work(depot, process)
        # Two branches each, except that the half-committed transaction may have none left.
        assert len(depot.prepared()) >= 2 * (len(CRASHES) - 1)

        with depot.start(finisher) as process:
            # The daemon's death also makes the process scan for sagas again, without a long pause.
            with Daemon(finisher, depot.folder, depot.log, participants) as daemon:
                finish_actions(daemon, participants, actions)
            finish_work(depot, process, tokens)


def leave_work(depot: Depot, writer: Process) -> dict[str, int]:
    """Create keys, locks and sagas in a process started with `hold`; return the lock tokens."""
    writer.call("pay", "paid")
    writer.call("note", "noted")
    tokens = {lock: writer.call("acquire", lock, 3600, 0) for lock in ("held", "released")}
    for lock in ("held", "released"):
        writer.call("write_fenced", lock, f"{lock} before")
    writer.call("unlock", "released")

    for saga, kind in ORDERS.items():
        writer.call("start", "order", saga, kind)
    for saga in PURCHASES:
        writer.call("start", "purchase", saga, saga == "events queued")
    until_blocking(lambda: all(depot.attempts(saga) for saga in BLOCKED))
    for saga in ("some events", "events queued"):
        writer.call("send", saga, "paid", 1, "deposit")
        writer.call("send", saga, "approved", {"by": "ada"}, "approval")
    writer.call("send", "events queued", "paid", 2, "balance")

    writer.call("saga", "completed", "result")
    with raises("SagaCompensated"):
        writer.call("saga", "compensated", "result")
    waits_for(writer, "waking", "sleep")
    waits_for(writer, "sleeping", "sleep")
    waits_for(writer, "no events", "approved")
    until_blocking(lambda: writer.call("saga", "some events", "progress") == "approved by ada")
    return tokens


def finish_work(depot: Depot, finisher: Process, tokens: dict[str, int]) -> None:
    """Finish the work of `Depot.crash` and `leave_work`, whose processes are dead."""
    _check_locks(depot, finisher, tokens)
    _check_keys(finisher)
    _check_orders(depot, finisher)
    _check_purchases(finisher)
    until_blocking(lambda: not depot.prepared())
    _check_bookings(depot)


def _check_locks(depot: Depot, finisher: Process, tokens: dict[str, int]) -> None:
    for lock in ("held", "released"):
        assert depot.fence_token(lock) == tokens[lock]
        token = finisher.call("acquire", lock, 3600, 60)
        assert token > tokens[lock]
        finisher.call("write_fenced", lock, f"{lock} after")
        assert depot.fence_token(lock) == token
    # The prepared branch of the dead holder locks the fence row until recovery commits it.
    token = finisher.call("acquire", "locked", 3600, 60)
    finisher.call("write_fenced", "locked", "locked after")
    assert depot.fence_token("locked") == token


def _check_keys(finisher: Process) -> None:
    for name in ("paid", "pay decided", "pay undecided"):
        assert finisher.call("pay", name) == {"name": name, "amount": 7}
        with raises("IdempotencyKeyConflict"):
            finisher.call("pay", name, 8)
    with raises("AlreadyDecided"):
        finisher.call("note", "noted")


def _check_orders(depot: Depot, finisher: Process) -> None:
    for saga in ("completed", "in step", "behind barrier", "waking", "started by commit"):
        assert finisher.call("saga", saga, "result") == {"name": saga, "amount": 5}
    for saga in ("compensated", "compensating"):
        with pytest.raises(RemoteError, match=r"^SagaCompensated: .*Declined"):
            finisher.call("saga", saga, "result")
    for saga in ("in step", "events queued"):
        keys = depot.attempts(saga)
        assert len(keys) > 1 and len(set(keys)) == 1, "a retry must use the same idempotency key"
    with raises("NoSuchSaga"):
        finisher.call("saga", "never started", "status")
    finisher.call("start", "order", "completed", "plain")  # a used id runs nothing
    waits_for(finisher, "sleeping", "sleep")
    finisher.call("saga", "sleeping", "cancel", "no longer needed")
    with raises("SagaCompensated"):
        finisher.call("saga", "sleeping", "result")


def _check_purchases(finisher: Process) -> None:
    assert finisher.call("saga", "no events", "progress") == "needs approval"
    assert finisher.call("saga", "some events", "progress") == "approved by ada"
    for saga in ("no events", "some events"):
        with raises("LockTimeout"):  # a saga keeps its lock when its process dies
            finisher.call("acquire", f"purchase/{saga}", 3600, 0)
    with raises("IdempotencyKeyConflict"):
        finisher.call("send", "some events", "paid", 9, "deposit")
    finisher.call("send", "no events", "approved", {"by": "bob"}, "approval")
    for saga in ("no events", "some events"):
        finisher.call("send", saga, "paid", 1, "deposit")  # a duplicate for "some events"
        finisher.call("send", saga, "paid", 2, "balance")
    for saga in PURCHASES:
        assert finisher.call("saga", saga, "result") == {"name": saga, "amount": 102}
        finisher.call("acquire", f"purchase/{saga}", 3600, 60)


def _check_bookings(depot: Depot) -> None:
    """Check that every committed write happened exactly once, and no other write happened."""
    orders = [*ORDERS, "started by commit"]
    undone = ("compensated", "compensating", "sleeping")
    both = [(name, 1) for name in ("half committed", "locked", "started by commit", "noted")]
    both += [(name, 7) for name in ("paid", "pay decided", "pay undecided")]
    both += [(f"reserve {saga}", 1) for saga in orders]
    both += [
        (f"release {saga}", 11) if saga in undone else (f"charge {saga}", 5) for saga in orders
    ]
    both += [(f"stamp {saga}", 1) for saga in PURCHASES] * 2
    both += [(f"charge {saga}", 102) for saga in PURCHASES]
    local = [(f"{lock} {time}", 1) for lock in ("held", "released") for time in ("before", "after")]
    local += [("locked after", 1), ("pack behind barrier", 1)]
    local += [("pack compensating", 1), ("unpack compensating", 3)]
    assert Counter(query(depot.ledger, "TABLE booking")) == Counter(both)
    assert Counter(query(depot.accounts, "TABLE booking")) == Counter(both + local)
