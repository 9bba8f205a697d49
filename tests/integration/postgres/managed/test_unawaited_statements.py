"""A call without `await` never runs, so its whole transaction is aborted."""

from __future__ import annotations

import gc
import inspect
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import psycopg
import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import ConfigurationError, TransactionAborted
from tests.support.participants.postgres.orm import Author, Shop, sqlalchemy_url

pytestmark = [
    pytest.mark.filterwarnings("ignore:.* was never awaited:RuntimeWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.fixture(autouse=True)
def collected() -> Iterator[None]:
    """Collect this test's unawaited coroutines now, so that they do not warn in a later test."""
    yield
    gc.collect()


INSERT = "INSERT INTO author (name) VALUES ('bob')"


class Forgetful:
    """Methods that each omit one `await`. `kept` holds a reference to the unawaited object."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.ledger = shop.ledger
        self.kept: Any = None
        self.own: Any = None

    async def execute(self) -> None:
        (await self.ledger.connection()).execute(INSERT)

    async def executemany(self) -> None:
        cursor = (await self.ledger.connection()).cursor()
        cursor.executemany("INSERT INTO author (name) VALUES (%s)", [("bob",)])

    async def cursor(self) -> None:
        (await self.ledger.connection()).cursor().execute(INSERT)

    async def stream(self) -> None:
        (await self.ledger.connection()).cursor().stream(f"{INSERT} RETURNING id")

    async def copy(self) -> None:
        (await self.ledger.connection()).cursor().copy("COPY author (name) FROM STDIN")

    async def savepoint(self) -> None:
        (await self.ledger.connection()).transaction()

    async def pipeline(self) -> None:
        (await self.ledger.connection()).pipeline()

    async def fetch(self) -> None:
        cursor = await (await self.ledger.connection()).execute("SELECT 1")
        self.kept = cursor.fetchall()

    async def connection(self) -> None:
        self.ledger.connection()

    async def session(self) -> None:
        self.kept = self.ledger.session()

    async def session_execute(self) -> None:
        (await self.ledger.session()).execute(text(INSERT))

    async def session_flush(self) -> None:
        self.kept = (await self.ledger.session()).flush()

    async def alchemy_connection(self) -> None:
        connection = await (await self.ledger.session()).connection()
        connection.execute(text(INSERT))

    async def held(self) -> None:
        self.kept = (await self.ledger.connection()).execute(INSERT)

    async def held_cursor(self) -> None:
        self.kept = [(await self.ledger.connection()).cursor().execute(INSERT)]

    async def returned(self) -> Any:
        return (await self.ledger.connection()).execute(INSERT)

    async def helper(self) -> None:
        self.execute()

    async def nested(self) -> None:
        self.shop.coordinator.transactional(self.execute)()

    async def enlist(self) -> None:
        own = await self._of_its_own(psycopg.AsyncConnection.connect(self.shop.urls[1]))
        self.ledger.enlist(own)

    async def enlisted(self) -> None:
        own = await self._of_its_own(psycopg.AsyncConnection.connect(self.shop.urls[1]))
        await self.ledger.enlist(own)
        own.cursor().execute(INSERT)

    async def enlisted_session(self) -> None:
        engine = create_async_engine(sqlalchemy_url(self.shop.urls[1]), poolclass=NullPool)
        own = await self._of_its_own(engine.connect())
        await self.ledger.enlist(own)
        own.execute(text(INSERT))

    async def _of_its_own(self, connecting: Awaitable[Any]) -> Any:
        self.own = await connecting
        return self.own


MISTAKES = [
    name
    for name, member in vars(Forgetful).items()
    if inspect.iscoroutinefunction(member) and name[0] != "_"
]


async def test_missing_await_aborts_transaction(database: str, second_database: str) -> None:
    shop = Shop(database, second_database)
    async with shop.coordinator:
        for name in MISTAKES:
            forgetful = Forgetful(shop)
            forget: Callable[[], Awaitable[Any]] = getattr(forgetful, name)

            @shop.coordinator.transactional(attempts=2)
            async def transfer(forget: Callable[[], Awaitable[Any]] = forget) -> Any:
                (await shop.accounts.session()).add(Author(name="alice"))
                return await forget()

            if name == "returned":  # the decorator sees it first
                with pytest.raises(ConfigurationError, match="await it in the function"):
                    await transfer()
                assert shop.names == [[], []]
                continue
            with pytest.raises(TransactionAborted, match=r"without `await`") as raised:
                forgetful.kept = await transfer()
            if forgetful.own is not None:
                await forgetful.own.close()
            assert not raised.value.retryable
            assert shop.names == [[], []], name
            if name in ("execute", "held", "stream"):
                assert INSERT in str(raised.value)
            if name == "execute":
                assert f"in Forgetful.execute(), {__file__}:" in str(raised.value)
