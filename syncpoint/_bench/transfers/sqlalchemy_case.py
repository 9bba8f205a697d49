"""The sequential transfer through SQLAlchemy sessions. Importing it requires SQLAlchemy."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack

from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from syncpoint._bench.transfers.syncpoint_case import POOL_SIZE, DatabaseLogCase
from syncpoint._bench.workload import UPDATE_BALANCE, BenchCase
from syncpoint.participants.postgres import PostgreSQL

_UPDATE_BALANCE = text(UPDATE_BALANCE % (":amount", ":account"))


def _create_engine(url: str, driver: str, stack: AsyncExitStack) -> AsyncEngine:
    engine_url = make_url(url).set(drivername=f"postgresql+{driver}")
    engine = create_async_engine(engine_url, pool_size=POOL_SIZE, max_overflow=0)
    stack.push_async_callback(engine.dispose)
    return engine


class SQLAlchemyBaseline(BenchCase):
    """Two sessions on `driver` with plain commits, without Syncpoint."""

    def __init__(self, driver: str) -> None:
        super().__init__()
        self._driver = driver

    async def open(self, urls: Sequence[str], clients: int) -> None:
        self._engines = [_create_engine(url, self._driver, self._stack) for url in urls]

    async def transfer(self, source: int, target: int) -> None:
        accounts, ledger = self._engines
        async with AsyncSession(accounts) as first, AsyncSession(ledger) as second:
            await first.execute(_UPDATE_BALANCE, {"amount": -1, "account": source})
            await second.execute(_UPDATE_BALANCE, {"amount": 1, "account": target})
            await first.commit()
            await second.commit()


class SQLAlchemyCase(DatabaseLogCase):
    """Syncpoint with engines on `driver`, and the decision log in the second database."""

    def __init__(self, driver: str) -> None:
        super().__init__()
        self._driver = driver

    def _create_participant(self, name: str, url: str) -> PostgreSQL:
        engine = _create_engine(url, self._driver, self._stack)
        return PostgreSQL(name, engine, pool_size=POOL_SIZE)

    async def _update_balance(self, database: PostgreSQL, amount: int, account: int) -> None:
        session = await database.session()
        await session.execute(_UPDATE_BALANCE, {"amount": amount, "account": account})
