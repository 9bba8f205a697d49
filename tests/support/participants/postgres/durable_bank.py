"""A coordinator with a durable log over two real databases."""

from __future__ import annotations

from pathlib import Path

from syncpoint import Coordinator, Settings
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.model import TransactionId
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE

QUICK = Settings(
    timeout=PATIENCE,
    max_timeout=PATIENCE,
    retention=3 * PATIENCE,
    sweep_interval=0.05,
    heartbeat_interval=0.05,
)
_ADD = "UPDATE account SET balance = balance + %s WHERE id = %s"


class DurableBank:
    """A bank over two database URLs. `log` is a URL, or the directory of a SQLite log."""

    def __init__(self, log: str | Path, accounts: str, ledger: str) -> None:
        self.urls = accounts, ledger
        self.accounts = PostgreSQL("accounts", accounts, pool_size=4)
        self.ledger = PostgreSQL("ledger", ledger, pool_size=4)
        self.participants = self.accounts, self.ledger
        self.coordinator = Coordinator(
            f"sqlite:///{log / 'log.db'}" if isinstance(log, Path) else log,
            cluster="bank",
            participants=self.participants,
            settings=QUICK,
        )

    async def take(self, amount: int, who: str = "alice") -> None:
        await (await self.accounts.connection()).execute(_ADD, (-amount, who))

    async def give(self, amount: int, who: str = "alice") -> None:
        async with self.ledger.connection() as connection:
            await connection.execute(_ADD, (amount, who))

    async def transfer(self) -> TransactionId:
        """Move 30 from `accounts` to `ledger`."""
        async with self.coordinator.transaction() as transaction:
            await self.take(30)
            await self.give(30)
            return transaction.id

    async def incidents(self) -> list[Incident]:
        return list(await self.coordinator.engine().log.incidents())

    def balances(self, who: str = "alice") -> tuple[object, ...]:
        statement = f"SELECT balance FROM account WHERE id = '{who}'"
        return tuple(query(url, statement)[0][0] for url in self.urls)

    def in_doubt(self) -> list[str]:
        return [gid for url in self.urls for gid in gids(url)]
