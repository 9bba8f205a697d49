"""A coordinator with a durable log over two real databases."""

from __future__ import annotations

from pathlib import Path

from syncpoint import Settings
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.model import TransactionId
from tests.support.participants.postgres.bank import TwoDatabases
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


class DurableBank(TwoDatabases):
    """A bank over two database URLs. `log` is a URL, or the directory of a SQLite log."""

    def __init__(self, log: str | Path, accounts: str, ledger: str) -> None:
        if isinstance(log, Path):
            log = f"sqlite:///{log / 'log.db'}"
        super().__init__((accounts, ledger), log=log, settings=QUICK, pool_size=4)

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
        return list(await self.coordinator._require_engine().log.incidents())

    def balances(self, who: str = "alice") -> tuple[object, ...]:
        statement = f"SELECT balance FROM account WHERE id = '{who}'"
        return tuple(query(url, statement)[0][0] for url in self.urls)

    def in_doubt(self) -> list[str]:
        return [gid for url in self.urls for gid in gids(url)]
