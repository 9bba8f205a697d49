"""A transaction that updates one row under locks. The plain side takes advisory locks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from benchmarks.interfaces.comparison import (
    UPDATE,
    Comparison,
    compare_calls,
    create_tables,
    opened,
)
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

LOCK = "SELECT pg_advisory_xact_lock(hashtext(name)) FROM unnest(%s::text[]) AS name"


@contextmanager
def set_up(url: str, _: str) -> Iterator[list[Comparison]]:
    accounts = PostgreSQL("accounts", url)
    coordinator = Coordinator(url, cluster="shop", participants=[accounts])
    create_tables(coordinator, url)

    def plain(names: list[str]) -> None:
        connection.execute(LOCK, [names])
        connection.execute(UPDATE, [0])
        connection.commit()

    @coordinator.transactional(lock=lambda names: names)
    def locked(names: list[str]) -> None:
        accounts.blocking.connection().execute(UPDATE, [0])

    with psycopg.connect(url) as connection, opened(coordinator):
        yield [
            compare_calls(label, plain, locked, [f"account/{number}" for number in range(count)])
            for label, count in (("one lock", 1), ("ten locks", 10))
        ]
