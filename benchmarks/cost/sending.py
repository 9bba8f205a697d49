"""The application that stores a record or a job in its own transaction, by hand or in an outbox."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import django
import psycopg
from django.conf import settings
from django.db import connection as django_connection
from django.db import transaction
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from benchmarks.cost.stacks import (
    CLAUSES,
    NAMED_VALUES,
    VALUES,
    Application,
    Work,
    describe_django_database,
)
from syncpoint import Coordinator, Sagas
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.table import CREATE, ORDERED_DEFINITION, TABLE
from syncpoint.participants.postgres.sql import saga_outbox_table
from syncpoint.postgres import PostgreSQL

TABLES = {
    "hand": f"CREATE TABLE {TABLE} (id bigserial PRIMARY KEY, topic text, key bytea, value bytea)",
    "send": CREATE,
    "ordered": ORDERED_DEFINITION.create_sql,
    "saga": saga_outbox_table.CREATE,
}
"""The outbox table of each mode. The row of `hand` serves as a record and as a job."""
_INSERT = f"INSERT INTO {TABLE} (topic, key, value) VALUES ('orders', %s, %s)"
_INSERT_CLAUSE = text(_INSERT % (":key", ":value"))
_KEY = b"1"
_ORDER = {"item": "chair"}

_Function = Callable[[Work], Any]


def build_sender(stack: str, urls: Sequence[str], mode: str) -> Application:
    """Return the application in one of the modes of `TABLES`. It opens no coordinator."""
    url = urls[0]
    if stack.startswith("sqlalchemy"):
        variant = stack.removeprefix("sqlalchemy-")
        driver = variant if variant in ("asyncpg", "psycopg2") else "psycopg"
        build = _build_async_session if "async" in variant else _build_session
        return Application([], build(url.replace("://", f"+{driver}://"), mode))
    builders = {"psycopg-async": _build_async, "psycopg-sync": _build_sync, "django": _build_django}
    return Application([], builders[stack](url, mode))


def _create_store(
    mode: str, create_database: Callable[[], Any], *, is_async: bool = False
) -> Callable[[Any], Any] | None:
    """Return the function that stores a row on a connection, or None in mode `hand`."""
    if mode == "hand":
        return None
    database = create_database()
    if mode == "saga":
        return _create_enqueuer(database)
    kafka = Kafka("events", "unused.invalid:9092", outbox=database, ordered=mode != "send")
    events = kafka if is_async else kafka.blocking
    return lambda connection: events.send("orders", key=_KEY, json=_ORDER, connection=connection)


def _create_enqueuer(database: PostgreSQL) -> Callable[[Any], Any]:
    sagas = Sagas(Coordinator("memory:", cluster="shop", participants=[database]), service="shop")
    numbers = count()

    @sagas.saga
    def pay(item: str) -> None:
        """Never run, since no worker moves the rows."""

    return lambda connection: pay.with_id(f"pay-{next(numbers)}").using(connection).enqueue("chair")


def _encode() -> bytes:
    return json.dumps(_ORDER).encode()


def _build_async(url: str, mode: str) -> _Function:
    store = _create_store(mode, lambda: PostgreSQL("shop", url), is_async=True)
    connection = None

    async def run(work: Work) -> None:
        nonlocal connection
        connection = connection or await psycopg.AsyncConnection.connect(url)
        for sql in work[0]:
            await connection.execute(sql, VALUES)
        if store:
            await store(connection)
        else:
            await connection.execute(_INSERT, (_KEY, _encode()))
        await connection.commit()

    return run


def _build_sync(url: str, mode: str) -> _Function:
    store = _create_store(mode, lambda: PostgreSQL("shop", url))
    connection = psycopg.connect(url)

    def run(work: Work) -> None:
        for sql in work[0]:
            connection.execute(sql, VALUES)
        if store:
            store(connection)
        else:
            connection.execute(_INSERT, (_KEY, _encode()))
        connection.commit()

    return run


def _build_async_session(url: str, mode: str) -> _Function:
    engine = create_async_engine(url)
    store = _create_store(
        mode, lambda: PostgreSQL("shop", engine, auto_enlist="strict"), is_async=True
    )

    async def run(work: Work) -> None:
        async with AsyncSession(engine) as session:
            for sql in work[0]:
                await session.execute(CLAUSES[sql], NAMED_VALUES)
            if store:
                await store(session)
            else:
                await session.execute(_INSERT_CLAUSE, {"key": _KEY, "value": _encode()})
            await session.commit()

    return run


def _build_session(url: str, mode: str) -> _Function:
    engine = create_engine(url)
    store = _create_store(mode, lambda: PostgreSQL("shop", engine, auto_enlist="strict"))

    def run(work: Work) -> None:
        with Session(engine) as session:
            for sql in work[0]:
                session.execute(CLAUSES[sql], NAMED_VALUES)
            if store:
                store(session)
            else:
                session.execute(_INSERT_CLAUSE, {"key": _KEY, "value": _encode()})
            session.commit()

    return run


def _build_django(url: str, mode: str) -> _Function:
    settings.configure(DATABASES={"default": describe_django_database(url)})
    django.setup()
    from syncpoint.django import participant

    store = _create_store(mode, participant)

    def execute(sql: str, values: Sequence[object]) -> None:
        with django_connection.cursor() as cursor:  # one for each statement, as in the ORM
            cursor.execute(sql, values)

    def run(work: Work) -> None:
        with transaction.atomic():
            for sql in work[0]:
                execute(sql, VALUES)
            if store:
                store(django_connection)
            else:
                execute(_INSERT, (_KEY, _encode()))

    return run
