"""The measured application. A release runs this file too, so it imports no other benchmark.

Each line of input is a `Job` in JSON, and is answered with the CPU seconds that it took.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import socket
import sys
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psycopg

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.postgres import PostgreSQL

TEXTS = {
    "ASCII": "The quick brown fox, and its 12 orders. ",
    "not ASCII": "Größe 12, заказ принят, 注文を確認 🙂. ",
    "quotes": """'a', "b", '', \\ """,
    "keywords": "prepare; commit; set search_path; notify a@b for update on duplicate key ",
}
USES = ("parameter", "statement", "rows", "record", "argument")
"""Where a text can go. `statement` has it as one literal, and `rows` as many short ones."""
ROW_LENGTH = 50
INSERT = "INSERT INTO orders (item) VALUES "
UPDATE = "UPDATE account SET balance = balance + 1 WHERE id = %s"

Database = tuple[Any, Callable[[str, Any], Any]]
"""A participant, and the function that runs a statement with its parameters there."""


class Job(NamedTuple):
    """Some calls of one kind: a `transfer` with an idempotency key, or an order with a text."""

    use: str
    calls: int
    clients: int = 1
    text: str = "ASCII"
    size: int = 0


def create_participant(url: str, source: object, **options: bool) -> Any:
    if url.startswith("postgresql"):
        return PostgreSQL("shop", source, **options)
    from syncpoint.mysql import MySQL

    return MySQL("shop", source, **options)


def build_driver_async(url: str) -> Database:
    shop = create_participant(url, url)

    async def execute(statement: str, values: Any) -> None:
        async with (await shop.connection()).cursor() as cursor:
            await cursor.execute(statement, values)

    return shop, execute


def build_driver_sync(url: str) -> Database:
    shop = create_participant(url, url)

    def execute(statement: str, values: Any) -> None:
        with shop.blocking.connection().cursor() as cursor:
            cursor.execute(statement, values)

    return shop, execute


def build_sqlalchemy_async(driver: str, url: str) -> Database:
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    engine = create_async_engine(url.replace("://", f"+{driver}://"))

    async def execute(statement: str, values: Any) -> None:
        if values and driver == "asyncpg":
            statement %= "$1"
        async with AsyncSession(engine) as session, session.begin():
            await (await session.connection()).exec_driver_sql(statement, values)

    return create_participant(url, engine, auto_enlist="strict"), execute


def build_sqlalchemy_sync(driver: str, url: str) -> Database:
    from sqlalchemy import create_engine
    from sqlalchemy.orm import Session

    engine = create_engine(url.replace("://", f"+{driver}://"))

    def execute(statement: str, values: Any) -> None:
        with Session(engine) as session, session.begin():
            session.connection().exec_driver_sql(statement, values)

    return create_participant(url, engine, auto_enlist="strict"), execute


def build_django(url: str) -> Database:
    import django
    from django.conf import settings
    from django.db import connection

    parts = urlsplit(url)
    default = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path.lstrip("/"),
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }
    settings.configure(DATABASES={"default": default})
    django.setup()
    from syncpoint.django import participant

    def execute(statement: str, values: Any) -> None:
        with connection.cursor() as cursor:
            cursor.execute(statement, values)

    return participant("default"), execute


STACKS: dict[str, Callable[[str], Database]] = {
    "psycopg-async": build_driver_async,
    "psycopg-sync": build_driver_sync,
    "sqlalchemy-async": partial(build_sqlalchemy_async, "psycopg"),
    "sqlalchemy-asyncpg": partial(build_sqlalchemy_async, "asyncpg"),
    "sqlalchemy-sync": partial(build_sqlalchemy_sync, "psycopg"),
    "sqlalchemy-psycopg2": partial(build_sqlalchemy_sync, "psycopg2"),
    "django": build_django,
    "mysql-async": build_driver_async,
    "mysql-sqlalchemy": partial(build_sqlalchemy_sync, "pymysql"),
}


def generate_text(job: Job) -> str:
    """Return about `job.size` bytes of text that no cache has seen."""
    phrase = TEXTS[job.text]
    return uuid.uuid4().hex + phrase * (job.size // len(phrase.encode()))


class Shop:
    """The transactional functions of one stack. Only PostgreSQL can hold an outbox."""

    def __init__(self, stack: str, url: str, ledger_url: str, servers: str) -> None:
        shop, self._execute = STACKS[stack](url)
        self._ledger = PostgreSQL("ledger", ledger_url)
        self._is_postgres = url.startswith("postgresql")
        participants = [shop, self._ledger]
        if self._is_postgres:
            self._events = Kafka("events", servers, mode="outbox", outbox=shop)
            participants.append(self._events)
            with psycopg.connect(url) as connection:
                connection.execute(ORDERED_DEFINITION.create_sql)
        log = url if self._is_postgres else ledger_url
        self.coordinator = Coordinator(log, cluster="shop", participants=participants)
        self.is_async = inspect.iscoroutinefunction(self._execute)
        order = self._order_async if self.is_async else self._order_sync
        keyed = self.coordinator.transactional(idempotency_key=lambda *_, **__: uuid.uuid4().hex)
        self._order = self.coordinator.transactional(order)
        self._keyed_order = keyed(order)
        self._keyed_transfer = keyed(self._transfer)

    async def _transfer(self, account: int) -> None:
        await (await self._ledger.connection()).execute(UPDATE, (account,))
        await self._execute(UPDATE, (account,))

    async def _order_async(self, statement: str, values: Any, record: bytes, note: str) -> None:
        await self._execute(statement, values)
        if self._is_postgres:
            await self._events.send("orders", record)

    def _order_sync(self, statement: str, values: Any, record: bytes, note: str) -> None:
        self._execute(statement, values)
        if self._is_postgres:
            self._events.blocking.send("orders", record)

    def _format_row(self, text: str) -> str:
        escaped = text if self._is_postgres else text.replace("\\", "\\\\")
        return "('" + escaped.replace("'", "''") + "')"

    def _build_call(self, job: Job, client: int) -> Callable[[], Any]:
        if job.use == "transfer":
            return partial(self._keyed_transfer, client)
        text = generate_text(job)
        if job.use in ("statement", "rows"):
            step = ROW_LENGTH if job.use == "rows" else len(text)
            rows = (self._format_row(text[at : at + step]) for at in range(0, len(text), step))
            return partial(self._order, INSERT + ", ".join(rows), None, b"chair", "")
        item = text if job.use == "parameter" else "chair"
        record = text.encode() if job.use == "record" else b"chair"
        order = self._keyed_order if job.use == "argument" else self._order
        return partial(order, INSERT + "(%s)", (item,), record, text)

    def _build_calls(self, line: str) -> list[list[Callable[[], Any]]]:
        """Return each client's calls, so that building their texts is not measured."""
        job = Job(*json.loads(line))
        return [
            [self._build_call(job, client) for _ in range(job.calls // job.clients)]
            for client in range(job.clients)
        ]

    async def serve_async(self) -> None:
        async def run_client(calls: list[Callable[[], Any]]) -> None:
            for call in calls:
                await call()

        async with self.coordinator:
            engine: Any = self.coordinator._require_engine()
            while line := await asyncio.to_thread(sys.stdin.readline):
                clients = self._build_calls(line)
                started = time.process_time()
                await asyncio.gather(*map(run_client, clients))
                await engine.completions.flush()
                print(time.process_time() - started, flush=True)

    def serve_sync(self) -> None:
        self.coordinator.blocking.open()
        for line in sys.stdin:
            (calls,) = self._build_calls(line)
            started = time.process_time()
            for call in calls:
                call()
            print(time.process_time() - started, flush=True)


def main() -> None:
    with socket.socket() as closed_port:  # writing to an outbox needs no broker
        closed_port.bind(("127.0.0.1", 0))
        logging.lastResort.addFilter(lambda entry: "cannot reach broker" not in entry.getMessage())
        shop = Shop(*sys.argv[1:], f"127.0.0.1:{closed_port.getsockname()[1]}")
        if shop.is_async:
            asyncio.run(shop.serve_async())
        else:
            shop.serve_sync()


if __name__ == "__main__":
    main()
