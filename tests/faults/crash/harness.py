"""The crash-test harness: two databases on two servers, a fork server, and state inspection."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from syncpoint import Coordinator
from syncpoint._demo.environment import run_servers
from syncpoint.coordinator.model import TransactionId
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.crash.databases import Database, DatabaseSnapshot, PostgresDatabase
from tests.faults.crash.fork_server import ForkServer
from tests.faults.crash.invariants import OPENING_BALANCE, CaseState
from tests.faults.crash.matrix import PARTICIPANTS
from tests.support.servers.postgres_versions import server_for_version
from tests.support.waiting import until_blocking


@contextmanager
def two_servers() -> Iterator[tuple[EmbeddedServer, EmbeddedServer]]:
    """Run two servers with many connections, in the version of `SYNCPOINT_TEST_POSTGRESQL`.

    `fsync` is off, because tests crash processes and not the machine.
    """
    major = int(os.environ.get("SYNCPOINT_TEST_POSTGRESQL", "18"))
    settings = {"max_connections": "300"}
    new = (server_for_version(major, slots=400, settings=settings) for _ in range(2))
    with run_servers(*new) as (first, second):
        yield first, second


class CrashHarness:
    """Runs cases against `accounts` and `ledger` on the running `servers`."""

    def __init__(self, servers: Sequence[Any], nursery: ForkServer, directory: Path) -> None:
        self.servers = servers
        self.nursery = nursery
        self.folder = directory
        self.databases = {
            name: self._create_database(name, server)
            for name, server in zip(PARTICIPANTS, servers, strict=True)
        }
        self.direct = {name: database.url for name, database in self.databases.items()}
        self.new_log: Callable[[], str] = self._new_file
        """Returns the URL of a new log."""

    def _create_database(self, participant: str, server: Any) -> Database:
        return PostgresDatabase(participant, server)

    def _new_file(self) -> str:
        return f"sqlite:///{self.folder / secrets.token_hex(4)}.db"

    def open_accounts(self, accounts: Sequence[str]) -> None:
        """Clean up after earlier failures, and create the accounts in both databases."""
        self.nursery.end_all()
        for server in self.servers:
            server.start()
        for database in self.databases.values():
            database.open_accounts(accounts)

    @contextmanager
    def branches_of_another_log(self) -> Iterator[list[bool]]:
        """Prepare a foreign branch wherever possible. On exit, record whether each survived."""
        survived: list[bool] = []
        with ExitStack() as stack:
            for database in self.databases.values():
                stack.enter_context(database.foreign_branch(survived))
            yield survived

    def wait_for_sessions_to_end(self) -> None:
        """Wait until exited processes' sessions are gone, so that their statements are final."""
        until_blocking(lambda: not any(each.has_sessions() for each in self.databases.values()))

    def wait_for_branches_to_end(self) -> None:
        """Wait until only the foreign branches are prepared."""
        until_blocking(lambda: not any(each.prepared() for each in self.databases.values()))

    def prepared(self) -> dict[str, list[str]]:
        """Return the prepared branches by participant, except the foreign ones."""
        return {name: database.prepared() for name, database in self.databases.items()}

    def balance_changes(self, accounts: Sequence[str]) -> tuple[list[int], list[int]]:
        """Return each database's distinct balance changes. Half of the transfers must be whole."""
        balances = [database.snapshot().balances for database in self.databases.values()]
        taken, given = ([each[name] - OPENING_BALANCE for name in accounts] for each in balances)
        assert taken == [-change for change in given]
        assert sum(map(bool, taken)) == len(accounts) // 2, taken
        return sorted(set(taken)), sorted(set(given), reverse=True)

    def config(self, log: str, timeout: float) -> Path:
        """Write a configuration file for `syncpoint recover`."""
        tables = "".join(
            f'[participants.{name}]\nkind = "{db.kind}"\nurl = "{db.url}"\npool_size = 2\n'
            for name, db in self.databases.items()
        )
        path = self.folder / f"{secrets.token_hex(4)}.toml"
        path.write_text(
            f'cluster = "crash"\nlog = "{log}"\n[settings]\ntimeout = {timeout}\n'
            f"max_timeout = {timeout}\nretention = 120.0\n{tables}"
        )
        return path

    async def books(self, log: str, cases: dict[str, str]) -> dict[str, CaseState]:
        """Return the state of each case by account. `cases` maps accounts to transactions."""
        snapshots = {name: database.snapshot() for name, database in self.databases.items()}
        coordinator = Coordinator(log, cluster="crash")
        await coordinator.open(sweep=False)
        try:
            return {
                account: await _read_case_state(coordinator, snapshots, account, transaction)
                for account, transaction in cases.items()
            }
        finally:
            await coordinator.close()


async def _read_case_state(
    coordinator: Coordinator, snapshots: dict[str, DatabaseSnapshot], account: str, transaction: str
) -> CaseState:
    record = (await coordinator._require_engine().log.read(TransactionId(transaction))).record
    branches = record.decision.branches if record else ()
    return CaseState(
        balance={name: snapshot.balances[account] for name, snapshot in snapshots.items()},
        markers={name: snapshot.markers.get(account, []) for name, snapshot in snapshots.items()},
        prepared={
            name: snapshot.branches.get(transaction, []) for name, snapshot in snapshots.items()
        },
        locked=frozenset(
            name for name, snapshot in snapshots.items() if account in snapshot.locked
        ),
        verdict=str(record.answer or record.decision.verdict) if record else "",
        named=frozenset(branch.participant for branch in branches),
        status=await coordinator.status(transaction),
    )
