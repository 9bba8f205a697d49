"""A read of two databases. The plain side has a repeatable read in each, which can disagree."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from benchmarks.interfaces.comparison import ACCOUNTS, Comparison, compare_calls, opened
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

SELECT = "SELECT id, balance FROM account WHERE id < %s"
PAUSE_SECONDS = 0.05
"""A process rests between its snapshots, to leave time to writers. This pause covers that."""


@contextmanager
def set_up(first_url: str, second_url: str) -> Iterator[list[Comparison]]:
    databases = [PostgreSQL("accounts", first_url), PostgreSQL("ledger", second_url)]
    coordinator = Coordinator(first_url, cluster="shop", participants=databases)

    def plain(rows: int) -> None:
        for connection in (first, second):
            connection.execute(SELECT, [rows]).fetchall()
            connection.commit()

    def read_snapshot(rows: int) -> None:
        with coordinator.blocking.snapshot(*databases):
            for database in databases:
                database.blocking.connection().execute(SELECT, [rows]).fetchall()

    with (
        psycopg.connect(first_url) as first,
        psycopg.connect(second_url) as second,
        opened(coordinator),
    ):
        for connection in (first, second):
            connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        yield [
            compare_calls("a row of each", plain, read_snapshot, 1, pause=PAUSE_SECONDS),
            compare_calls("a row of each, without a pause", plain, read_snapshot, 1),
            compare_calls(f"{ACCOUNTS:,} rows of each", plain, read_snapshot, ACCOUNTS),
        ]
