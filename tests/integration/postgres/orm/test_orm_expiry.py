"""ORM objects are readable after the commit, and later work never sees stale values."""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any

import pytest
from fastapi.encoders import jsonable_encoder
from sqlalchemy import ForeignKey, create_engine, event, func, select
from sqlalchemy.exc import MissingGreenlet, StatementError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    relationship,
    selectinload,
)

from tests.support.participants.postgres.bank import Bank, blocking_bank
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query

TABLES = """
DROP TABLE IF EXISTS pet, person;
CREATE TABLE person (
    id serial PRIMARY KEY, name text, photo text DEFAULT 'large', born timestamptz DEFAULT now(),
    changed timestamptz, kind text DEFAULT 'member', grade int);
CREATE TABLE pet (id serial PRIMARY KEY, name text, owner_id int REFERENCES person);
"""

# SQLAlchemy 2.1 wraps the error that 2.0 raises directly.
IMPLICIT_IO = (StatementError, MissingGreenlet)


class Base(DeclarativeBase):
    pass


class Person(Base):
    __tablename__ = "person"
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "person"}  # noqa: RUF012
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    kind: Mapped[str]
    photo: Mapped[str] = mapped_column(deferred=True, server_default="large")
    born: Mapped[datetime] = mapped_column(server_default=func.now())
    changed: Mapped[datetime | None] = mapped_column(onupdate=func.now())
    pets: Mapped[list[Pet]] = relationship(back_populates="owner")


class Member(Person):
    __mapper_args__ = {"polymorphic_identity": "member"}  # noqa: RUF012
    grade: Mapped[int | None] = mapped_column(use_existing_column=True)


class Pet(Base):
    __tablename__ = "pet"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    owner_id: Mapped[int] = mapped_column(ForeignKey("person.id"))
    owner: Mapped[Person] = relationship(back_populates="pets")


class Hero(Base):
    __table__ = Person.__table__
    __pydantic_serializer__ = None


@pytest.fixture
def urls(database: str, second_database: str) -> tuple[str, str]:
    query(database, TABLES)
    return database, second_database


@pytest.fixture
async def bank(urls: tuple[str, str]) -> AsyncIterator[Bank]:
    bank = Bank(urls)
    async with bank.coordinator:
        yield bank


@pytest.fixture
async def engine(urls: tuple[str, str]) -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(sqlalchemy_url(urls[0]), pool_size=2, max_overflow=0)
    yield engine
    await engine.dispose()


def read(member: Member) -> tuple[Any, ...]:
    """Read the attributes as a web framework does when it serializes a response."""
    assert member.born is not None
    pets = [pet.name for pet in member.pets]
    return member.name, member.grade, member.changed is not None, pets


async def test_objects_are_readable_after_commit(bank: Bank, engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(session)
            member = Member(name="ann", grade=1, pets=[Pet(name="rex")])
            session.add(member)
        assert [pet.name for pet in member.pets] == ["rex"]
        assert read(member) == ("ann", 1, False, ["rex"])
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(session)
            member.grade = 2
        assert (member.name, member.grade, member.changed is not None) == ("ann", 2, True)


async def test_commit_survives_garbage_collection_while_columns_load(
    bank: Bank, engine: AsyncEngine
) -> None:
    members = [Member(name="ann", grade=1, pets=[Pet(name="rex")])]

    def collect(*_: object) -> None:
        members.clear()
        gc.collect()

    async with AsyncSession(engine) as session, bank.coordinator.transaction():
        await bank.accounts.enlist(session)
        session.add_all(members)
        await session.flush()
        members[0].grade = 2
        await session.flush()
        connection = await session.connection()
        event.listen(connection.sync_connection, "after_cursor_execute", collect)
    assert not members
    assert query(bank.direct[0], "SELECT grade FROM person") == [(2,)]


@pytest.mark.parametrize("is_read", [False, True])
async def test_reused_session_sees_external_changes(
    bank: Bank, engine: AsyncEngine, is_read: bool
) -> None:
    async with AsyncSession(engine) as session:
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(session)
            member = Member(name="ann", grade=1)
            session.add(member)
        if is_read:
            assert member.grade == 1
        query(bank.direct[0], "UPDATE person SET grade = 7")
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(session)
            with pytest.raises(IMPLICIT_IO, match="greenlet"):  # else it would be lost
                _ = member.grade
            await session.execute(select(Member))
            member.grade = (member.grade or 0) + 1
        assert member.grade == 8
        query(bank.direct[0], "UPDATE person SET grade = 20")
        assert await session.get(Member, 1) is member and member.grade == 20
        member.name = "eve"
        await session.commit()
        with pytest.raises(
            IMPLICIT_IO, match="greenlet"
        ):  # the session's own commits expire objects as usual
            _ = member.name


async def test_objects_are_readable_when_session_closes_in_transaction(
    bank: Bank, engine: AsyncEngine
) -> None:
    async with bank.coordinator.transaction(), AsyncSession(engine) as session:
        await bank.accounts.enlist(session)
        session.add(Member(name="ann", grade=1, pets=[Pet(name="rex")]))
    async with bank.coordinator.transaction(), AsyncSession(engine) as session:
        await bank.accounts.enlist(session)
        members = select(Member).options(selectinload(Member.pets))
        member = (await session.scalars(members)).one()
        member.grade = 2
    assert read(member) == ("ann", 2, True, ["rex"])


async def test_objects_are_serializable_by_frameworks(bank: Bank, engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session, bank.coordinator.transaction():
        await bank.accounts.enlist(session)
        member = Member(name="ann", grade=1)
        session.add(member)
    assert jsonable_encoder(member).items() >= {"id": 1, "name": "ann", "grade": 1}.items()


async def test_objects_of_managed_session_are_readable(bank: Bank) -> None:
    async with bank.coordinator.transaction():
        member = Member(name="ann", grade=1, pets=[Pet(name="rex")])
        (await bank.accounts.session()).add(member)
    async with bank.coordinator.transaction():
        session = await bank.accounts.session()
        member = (await session.scalars(select(Member).options(selectinload(Member.pets)))).one()
        member.grade = 2
    assert read(member) == ("ann", 2, True, ["rex"])


def test_pydantic_models_are_loaded_in_sync_session(urls: tuple[str, str]) -> None:
    """SQLModel tables are such models, and serialization never triggers their lazy loads."""
    engine = create_engine(sqlalchemy_url(urls[0]))
    with blocking_bank(urls) as bank, Session(engine) as session:
        with bank.coordinator.blocking.transaction():
            bank.accounts.blocking.enlist(session)
            hero = Hero(name="ann")
            session.add(hero)
        assert vars(hero)["id"] == 1 and vars(hero)["born"] is not None
        query(urls[0], "UPDATE person SET name = 'eve'")
        with bank.coordinator.blocking.transaction():
            bank.accounts.blocking.enlist(session)
            assert hero.name == "eve"
    engine.dispose()


def test_objects_of_sync_session_are_readable(urls: tuple[str, str]) -> None:
    engine = create_engine(sqlalchemy_url(urls[0]))
    with blocking_bank(urls) as bank:
        with bank.coordinator.blocking.transaction(), Session(engine) as session:
            bank.accounts.blocking.enlist(session)
            member = Member(name="ann", grade=1, pets=[Pet(name="rex")])
            session.add(member)
        assert read(member) == ("ann", 1, False, ["rex"])
        with Session(engine) as session:
            with bank.coordinator.blocking.transaction():
                bank.accounts.blocking.enlist(session)
                member = session.scalars(select(Member)).one()
                member.grade = 2
            query(urls[0], "UPDATE person SET grade = 7")
            assert read(member) == ("ann", 7, True, ["rex"])
    engine.dispose()
