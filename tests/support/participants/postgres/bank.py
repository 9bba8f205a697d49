"""A coordinator over two real databases, for tests that inspect both afterwards."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import gids, query

BALANCES = "SELECT balance FROM account ORDER BY id"
TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"
GIVE = "UPDATE account SET balance = balance + 1 WHERE id = 'bob'"
SLOW = "SELECT pg_sleep(600)"


class Bank:
    """The databases `accounts` and `ledger` on two servers. A transfer moves money between them.

    The participants connect to `urls`, which may be proxies. `direct` bypasses them.
    """

    def __init__(
        self, direct: tuple[str, str], urls: tuple[Any, Any] | None = None, **options: Any
    ) -> None:
        self.direct = direct
        accounts, ledger = urls or direct
        self.accounts = PostgreSQL("accounts", accounts, **options)
        self.ledger = PostgreSQL("ledger", ledger, **options)
        self.coordinator = Coordinator(
            "memory:", cluster="bank", participants=[self.accounts, self.ledger]
        )

    def balances(self) -> tuple[int, int]:
        """Return alice's balance in `accounts` and bob's in `ledger`. Both start at 100."""
        (alice, _), (_, bob) = (
            [int(str(row[0])) for row in query(url, BALANCES)] for url in self.direct
        )
        return alice, bob

    def nothing_is_prepared(self) -> bool:
        return all(gids(url) == [] for url in self.direct)


@contextmanager
def blocking_bank(*args: Any, **options: Any) -> Iterator[Bank]:
    """Yield a bank for use with the synchronous API."""
    bank = Bank(*args, **options)
    try:
        yield bank
    finally:
        bank.coordinator.blocking.close()


def is_statement_running(url: str, part: str) -> bool:
    """Return whether a session is executing a statement that contains `part`."""
    return bool(
        query(
            url,
            "SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND pid <> pg_backend_pid() "
            f"AND datname = current_database() AND query LIKE '%{part}%'",
        )
    )


def is_sleeping(url: str) -> bool:
    """Return whether a session of the database is in `pg_sleep`."""
    sleepers = "pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
    return bool(query(url, f"SELECT 1 FROM {sleepers}"))
