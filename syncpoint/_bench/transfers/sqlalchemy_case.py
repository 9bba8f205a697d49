"""The sequential transfer through SQLAlchemy sessions. Importing it requires SQLAlchemy."""

from __future__ import annotations

from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from syncpoint._bench.transfers.syncpoint_case import DatabaseLogCase
from syncpoint._bench.workload import UPDATE_BALANCE
from syncpoint.participants.postgres import PostgreSQL

POOL_SIZE = 20
"""As in Syncpoint's own pool. SQLAlchemy's default of 5 would reconnect constantly under load."""

_UPDATE_BALANCE = text(UPDATE_BALANCE % (":amount", ":account"))


class SQLAlchemyCase(DatabaseLogCase):
    """Syncpoint with engines on `driver`, and the decision log in the second database."""

    def __init__(self, driver: str) -> None:
        super().__init__()
        self._driver = driver
        self._engines: list[AsyncEngine] = []

    async def close(self) -> None:
        await super().close()
        for engine in self._engines:
            await engine.dispose()

    def _create_participant(self, name: str, url: str) -> PostgreSQL:
        engine_url = make_url(url).set(drivername=f"postgresql+{self._driver}")
        engine = create_async_engine(engine_url, pool_size=POOL_SIZE, max_overflow=0)
        self._engines.append(engine)
        return PostgreSQL(name, engine, pool_size=POOL_SIZE)

    async def _update_balance(self, database: PostgreSQL, amount: int, account: int) -> None:
        session = await database.session()
        await session.execute(_UPDATE_BALANCE, {"amount": amount, "account": account})
