"""The measured application, written once for each combination of ORM and driver."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import django
import psycopg
from django.conf import settings
from django.db import connections, models, transaction
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from syncpoint.postgres import PostgreSQL

READ = "SELECT balance FROM account WHERE balance >= %s AND id = %s"
WRITE = "UPDATE account SET balance = balance + %s WHERE id = %s"
FLUSH = "flush"
"""In place of a statement: add `FLUSHED_OBJECTS` new objects to the session, and flush it."""
FLUSHED_OBJECTS = 1000
CREATE_ITEMS = "CREATE TABLE item (id serial PRIMARY KEY, name text, amount int)"
VALUES = (1, 1)
NAMED_VALUES = {"amount": 1, "id": 1}
CLAUSES = {sql: text(sql % (":amount", ":id")) for sql in (READ, WRITE)}

Work = Sequence[Sequence[str]]
"""The statements for the first database, and optionally those for the second."""

OPERATIONS: dict[str, Work] = {
    "transfer": [[WRITE], [WRITE]],
    "request": [[READ, READ, READ, WRITE, WRITE]] * 2,
    "single": [[WRITE]],
    "outside": [[WRITE]],
    "record": [[READ, WRITE, WRITE]],
    "hundred": [[READ, WRITE] * 50],
    "flush": [[FLUSH]],
}
LARGE_OPERATIONS = ("hundred", "flush")
"""They show the cost per statement and per object. Counting them is slow, so one stack has them."""
MODES = {
    "plain": ("transfer", "request", "single", "outside", *LARGE_OPERATIONS),
    "twophase": ("transfer", "request"),
    "explicit": ("transfer", "request", "single", "hundred"),
    "auto": ("transfer", "request", "single", "outside", *LARGE_OPERATIONS),
    "hand": ("record",),
    "send": ("record",),
}
"""The operations that apply to each mode."""
SYNCPOINT_MODES = ("explicit", "auto", "send")
SENDING_MODES = ("hand", "send")
"""The counted modes of the module `sending`, which every stack has."""


class Application(NamedTuple):
    participants: list[PostgreSQL]
    run: Callable[[Work], Any]


def _create_participants(sources: Sequence[Any], mode: str) -> list[PostgreSQL]:
    if mode not in SYNCPOINT_MODES:
        return []
    return [
        PostgreSQL(name, source, auto_enlist="strict" if mode == "auto" else False)
        for name, source in zip(("accounts", "ledger"), sources, strict=True)
    ]


def _build_psycopg_async(urls: Sequence[str], mode: str) -> Application:
    participants = _create_participants(urls, mode)
    opened: list[psycopg.AsyncConnection] = []

    async def plain(work: Work) -> None:
        if not opened:
            opened.extend([await psycopg.AsyncConnection.connect(url) for url in urls])
        for index, statements in enumerate(work):
            for sql in statements:
                await opened[index].execute(sql, VALUES)
            await opened[index].commit()

    async def explicit(work: Work) -> None:
        for index, statements in enumerate(work):
            connection = await participants[index].connection()
            for sql in statements:
                await connection.execute(sql, VALUES)

    return Application(participants, plain if mode == "plain" else explicit)


def _build_psycopg_sync(urls: Sequence[str], mode: str) -> Application:
    participants = _create_participants(urls, mode)
    opened = [psycopg.connect(url) for url in urls] if mode == "plain" else []

    def plain(work: Work) -> None:
        for index, statements in enumerate(work):
            for sql in statements:
                opened[index].execute(sql, VALUES)
            opened[index].commit()

    def explicit(work: Work) -> None:
        for index, statements in enumerate(work):
            connection = participants[index].blocking.connection()
            for sql in statements:
                connection.execute(sql, VALUES)

    return Application(participants, plain if mode == "plain" else explicit)


def _build_sqlalchemy_async(driver: str, urls: Sequence[str], mode: str) -> Application:
    engines = [create_async_engine(url.replace("://", f"+{driver}://")) for url in urls]
    participants = _create_participants(engines, mode)

    async def plain(work: Work) -> None:
        for index, statements in enumerate(work):
            async with AsyncSession(engines[index]) as session:
                for sql in statements:
                    await session.execute(CLAUSES[sql], NAMED_VALUES)
                await session.commit()

    async def twophase(work: Work) -> None:
        async with AsyncSession(twophase=True) as session:
            for index, statements in enumerate(work):
                bind = {"bind": engines[index].sync_engine}
                for sql in statements:
                    await session.execute(CLAUSES[sql], NAMED_VALUES, bind_arguments=bind)
            await session.commit()

    async def explicit(work: Work) -> None:
        for index, statements in enumerate(work):
            session = await participants[index].session()
            for sql in statements:
                await session.execute(CLAUSES[sql], NAMED_VALUES)

    functions = {"plain": plain, "twophase": twophase, "explicit": explicit, "auto": plain}
    return Application(participants, functions[mode])


class _Model(DeclarativeBase):
    pass


class _Item(_Model):
    __tablename__ = "item"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    amount: Mapped[int]


def _run_in_session(session: Session, statements: Sequence[str]) -> list[_Item]:
    """Return the new objects. A session holds them weakly, and would have none left to expire."""
    items: list[_Item] = []
    for sql in statements:
        if sql == FLUSH:
            items += [_Item(name=f"n{number}", amount=number) for number in range(FLUSHED_OBJECTS)]
            session.add_all(items)
            session.flush()
        else:
            session.execute(CLAUSES[sql], NAMED_VALUES)
    return items


def _build_sqlalchemy_sync(driver: str, urls: Sequence[str], mode: str) -> Application:
    engines = [create_engine(url.replace("://", f"+{driver}://")) for url in urls]
    participants = _create_participants(engines, mode)

    def plain(work: Work) -> None:
        for index, statements in enumerate(work):
            with Session(engines[index]) as session:
                _kept = _run_in_session(session, statements)
                session.commit()

    def twophase(work: Work) -> None:
        with Session(twophase=True) as session:
            for index, statements in enumerate(work):
                bind = {"bind": engines[index]}
                for sql in statements:
                    session.execute(CLAUSES[sql], NAMED_VALUES, bind_arguments=bind)
            session.commit()

    def explicit(work: Work) -> None:
        for index, statements in enumerate(work):
            _run_in_session(participants[index].blocking.session(), statements)

    functions = {"plain": plain, "twophase": twophase, "explicit": explicit, "auto": plain}
    return Application(participants, functions[mode])


def _build_django(urls: Sequence[str], mode: str) -> Application:
    first, second = map(describe_django_database, urls)
    settings.configure(DATABASES={"default": first, "ledger": second})
    django.setup()
    aliases = list(connections)

    class Account(models.Model):
        balance = models.BigIntegerField()

        class Meta:
            app_label = "cost"
            db_table = "account"

    def plain(work: Work) -> None:
        for index, statements in enumerate(work):
            with transaction.atomic(aliases[index], savepoint=False):
                for sql in statements:
                    accounts = Account.objects.using(aliases[index]).filter(id=1)
                    if sql == READ:
                        accounts.get()
                    else:
                        accounts.update(balance=models.F("balance") + 1)

    if mode == "plain":
        return Application([], plain)
    from syncpoint.django import participant

    return Application([participant(alias) for alias in aliases], plain)


def describe_django_database(url: str) -> dict[str, object]:
    parts = urlsplit(url)
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path.lstrip("/"),
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }


class Stack(NamedTuple):
    title: str
    build: Callable[[Sequence[str], str], Application]
    modes: tuple[str, ...] = ("plain", "twophase", "explicit", "auto")
    omitted: tuple[str, ...] = LARGE_OPERATIONS

    def list_operations(self, mode: str) -> list[str]:
        return [operation for operation in MODES[mode] if operation not in self.omitted]


STACKS = {
    "psycopg-async": Stack("psycopg, async", _build_psycopg_async, ("plain", "explicit")),
    "psycopg-sync": Stack("psycopg, sync", _build_psycopg_sync, ("plain", "explicit")),
    "sqlalchemy-async": Stack(
        "SQLAlchemy async, psycopg", partial(_build_sqlalchemy_async, "psycopg")
    ),
    "sqlalchemy-asyncpg": Stack(
        "SQLAlchemy async, asyncpg", partial(_build_sqlalchemy_async, "asyncpg")
    ),
    "sqlalchemy-sync": Stack(
        "SQLAlchemy sync, psycopg", partial(_build_sqlalchemy_sync, "psycopg"), omitted=()
    ),
    "sqlalchemy-psycopg2": Stack(
        "SQLAlchemy sync, psycopg2", partial(_build_sqlalchemy_sync, "psycopg2")
    ),
    "django": Stack("Django, psycopg", _build_django, ("plain", "auto")),
}
