"""Changes to objects that were loaded before the call, with no other use of their session."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from contextvars import copy_context
from types import SimpleNamespace
from typing import Any

import pytest
import sqlmodel
from sqlalchemy import JSON, ForeignKey, String, create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship
from sqlalchemy.orm.attributes import flag_modified

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long_except
from tests.support.participants.postgres.orm import sqlalchemy_url


class Base(DeclarativeBase):
    pass


class Member(Base):
    __tablename__ = "member"
    id: Mapped[int] = mapped_column(primary_key=True)
    credit: Mapped[int] = mapped_column(default=10)
    tags: Mapped[Any] = mapped_column(JSON, default=list)
    loans: Mapped[list[Loan]] = relationship(lazy="selectin", cascade="all, delete-orphan")


class Loan(Base):
    __tablename__ = "loan"
    title: Mapped[str] = mapped_column(String(9), primary_key=True)
    member_id: Mapped[int] = mapped_column(ForeignKey("member.id"))


class Wallet(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    credit: int = 10


def spend(owner):
    owner.credit -= 1


def tag(member):
    member.tags.append("new")
    flag_modified(member, "tags")


STORED = {"credit": 10, "tags": [], "loans": ["a"], "wallet": 10}
CHANGES = {
    "set": (lambda it: spend(it.member), {"credit": 9}),
    "SQLModel": (lambda it: spend(it.wallet), {"wallet": 9}),
    "flag_modified": (lambda it: tag(it.member), {"tags": ["new"]}),
    "append": (lambda it: it.member.loans.append(Loan(title="b")), {"loans": ["a", "b"]}),
    "pop": (lambda it: it.member.loans.pop(), {"loans": []}),
    "replace": (lambda it: setattr(it.member, "loans", [Loan(title="b")]), {"loans": ["b"]}),
    "delete": (None, {"wallet": None}),
}
DRIVERS = ["asyncpg", "psycopg2", "psycopg", "pymysql-mysql", "aiomysql-mysql"]


class Library:
    """One participant, and requests whose dependency loads the objects in another context."""

    def __init__(self, url: str, driver: str) -> None:
        self.is_async = driver in ("asyncpg", "aiomysql")
        self.engine = (create_async_engine if self.is_async else create_engine)(url)

    def open(self, **options):
        kind = PostgreSQL if self.engine.dialect.name == "postgresql" else MySQL
        self.participant = kind("library", self.engine, **options)
        self.coordinator = Coordinator("memory:", cluster="shop", participants=[self.participant])
        return self.coordinator if self.is_async else self._open_blocking()

    @asynccontextmanager
    async def _open_blocking(self):
        await asyncio.to_thread(self.coordinator.blocking.open)
        try:
            yield
        finally:
            await asyncio.to_thread(self.coordinator.blocking.close)

    async def run(self, session, function):
        if self.is_async:
            return await asyncio.create_task(session.run_sync(function))
        return await asyncio.to_thread(function, session)

    @asynccontextmanager
    async def request(self):
        session = (AsyncSession if self.is_async else Session)(self.engine)
        try:
            objects = await self.run(session, lambda it: (it.get(Member, 1), it.get(Wallet, 1)))
            yield SimpleNamespace(session=session, member=objects[0], wallet=objects[1])
        finally:
            await self.run(session, Session.close)

    async def call(self, request, change, aborts=0, attempts=None, commits=False):
        """Make the change in a transactional function whose first attempts abort."""
        remaining = iter(range(aborts))

        def work(change=change or (lambda it: it.session.delete(it.wallet))):
            change(request)
            if next(remaining, None) is not None:
                raise TransactionAborted("try again", retryable=True)

        async def work_async():
            if change is None:
                await request.session.delete(request.wallet)
            work(change or (lambda _: None))
            if commits:
                await request.session.commit()

        def work_blocking():
            work()
            if commits:
                request.session.commit()

        transactional = self.coordinator.transactional(attempts=attempts or aborts + 1)
        await (
            transactional(work_async)()
            if self.is_async
            else asyncio.to_thread(transactional(work_blocking))
        )

    async def reset(self):
        def reset(session):
            Base.metadata.create_all(session.connection())
            Wallet.__table__.create(session.connection(), checkfirst=True)
            for table in "loan", "member", "wallet":
                session.execute(text(f"DELETE FROM {table}"))
            session.add_all([Member(id=1, loans=[Loan(title="a")]), Wallet(id=1)])
            session.commit()

        await self.run((AsyncSession if self.is_async else Session)(self.engine), reset)

    async def read(self):
        async with self.request() as it:
            loans = sorted(loan.title for loan in it.member.loans)
            values = it.member.credit, it.member.tags, loans, it.wallet and it.wallet.credit
            return dict(zip(STORED, values, strict=True))


@pytest.fixture(params=long_except(DRIVERS, "asyncpg", "pymysql-mysql"))
def url(request):
    driver, _, is_mysql = request.param.partition("-")
    if is_mysql:
        return request.getfixturevalue("mysql_database").engine_url(driver), driver
    return sqlalchemy_url(request.getfixturevalue("database"), driver), driver


@pytest.fixture
async def library(url):
    library = Library(*url)
    await library.reset()
    yield library
    if (disposal := library.engine.dispose()) is not None:
        await disposal


async def test_change_of_loaded_object_is_reported(library):
    async with library.open():
        for change, _ in CHANGES.values():
            async with library.request() as request:
                with pytest.raises(TransactionError, match=f"{__file__}.* writes to library"):
                    await library.call(request, change)
        async with library.request() as request:
            await library.call(request, lambda it: setattr(it.member, "credit", 10))


async def test_unenlisted_statement_is_reported(library):
    async with library.open(), library.request() as request:

        def work(statement, session):
            session.scalar(select(Member.credit))
            session.execute(text(statement))

        for statement in "UPDATE wallet SET credit = 0", "/* traced */ DELETE FROM loan":
            with pytest.raises(TransactionError, match="writes to library"):
                if library.is_async:
                    async with library.coordinator.transaction():
                        await request.session.run_sync(lambda it, sql=statement: work(sql, it))
                else:
                    await library.call(request, lambda it, sql=statement: work(sql, it.session))
        assert await library.read() == STORED


@pytest.mark.parametrize("auto_enlist", [False, "strict"])
async def test_change_of_concurrent_request_is_not_attributed(library, auto_enlist):
    async with library.open(auto_enlist=auto_enlist), library.request() as other:
        outside = copy_context()
        await library.call(None, lambda _: outside.run(spend, other.member))
        assert await library.read() == STORED
        assert other.member.credit == 9


@pytest.mark.parametrize("aborts", [0, 2])
async def test_change_of_loaded_object_joins_once(library, aborts):
    async with library.open(auto_enlist="strict"):
        for name, (change, effect) in CHANGES.items():
            async with library.request() as request:
                await library.call(request, change, aborts, commits=True)
            assert await library.read() == STORED | effect, name
            await library.reset()


async def test_change_of_loaded_object_is_discarded_by_abort(library):
    async with library.open(auto_enlist="strict"):
        for name, (change, _) in CHANGES.items():
            async with library.request() as request:
                with pytest.raises(TransactionAborted, match="try again"):
                    await library.call(request, change, aborts=1, attempts=1)
                await library.run(request.session, Session.commit)
            assert await library.read() == STORED, name


async def test_retry_by_the_caller_changes_loaded_object_once(library):
    async with library.open(auto_enlist="strict"), library.request() as request:
        for _ in range(2):
            with pytest.raises(TransactionAborted, match="try again"):
                await library.call(request, CHANGES["set"][0], aborts=1, attempts=1)
        await library.call(request, CHANGES["set"][0], commits=True)
        assert await library.read() == STORED | {"credit": 9}


async def test_retry_does_not_commit_without_earlier_change(library):
    async with library.open(auto_enlist="strict"), library.request() as request:
        spend(request.member)
        with pytest.raises(ConfigurationError, match="had unflushed changes"):
            await library.call(request, CHANGES["pop"][0], aborts=1)
        assert await library.read() == STORED


async def test_queries_that_examine_a_connection_fire_no_events(library):
    seen = []
    async with library.open(auto_enlist="strict"), library.request() as request:
        engine = getattr(library.engine, "sync_engine", library.engine)
        event.listen(engine, "before_cursor_execute", lambda *args: seen.append(args[2].split()[0]))
        await library.call(request, CHANGES["set"][0], commits=True)
    assert seen == ["UPDATE"]
