"""Updates in MariaDB and one in PostgreSQL. The plain side commits twice, which is not atomic."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from benchmarks.interfaces.comparison import UPDATE, Comparison, compare_calls, opened
from syncpoint import Coordinator
from syncpoint.coordinator.embedded.mysql import EmbeddedMySQL
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

ROWS = 200
CREATE = f"""
CREATE TABLE account (id int PRIMARY KEY, balance int NOT NULL DEFAULT 0)
SELECT seq - 1 AS id FROM seq_1_to_{ROWS}"""


def update(mysql: Any, postgres: Any, rows: int) -> None:
    with mysql.cursor() as cursor:
        for row in range(rows):
            cursor.execute(UPDATE, [row])
    postgres.execute(UPDATE, [0])


@contextmanager
def set_up(url: str, _: str) -> Iterator[list[Comparison]]:
    with EmbeddedMySQL() as server:
        stock = MySQL("stock", server.create_database("stock"))
        server.query(CREATE, database="stock")
        ledger = PostgreSQL("ledger", url)
        coordinator = Coordinator(url, cluster="shop", participants=[stock, ledger])

        def plain(rows: int) -> None:
            update(mysql, postgres, rows)
            mysql.commit()
            postgres.commit()

        @coordinator.transactional
        def atomic(rows: int) -> None:
            update(stock.blocking.connection(), ledger.blocking.connection(), rows)

        with (
            server.connect("stock", autocommit=False) as mysql,
            psycopg.connect(url) as postgres,
            opened(coordinator),
        ):
            yield [
                compare_calls("one update", plain, atomic, 1),
                compare_calls(f"{ROWS} updates", plain, atomic, ROWS),
            ]
