"""A transaction that updates a row and enqueues sagas. The plain side inserts rows of JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from benchmarks.interfaces.comparison import UPDATE, Comparison, compare_calls, create_tables
from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL

type Lines = list[dict[str, int | str]]


def create_lines(count: int) -> Lines:
    return [{"item": f"item-{number * 7919}", "quantity": number} for number in range(count)]


@contextmanager
def set_up(url: str, _: str) -> Iterator[list[Comparison]]:
    coordinator = Coordinator(url, cluster="shop", participants=[PostgreSQL("shop", url)])
    sagas = Sagas(coordinator, service="shop", run=False)

    @sagas.saga
    def ship(lines: Lines) -> None:
        pass

    create_tables(coordinator, url)

    def plain(count: int, lines: Lines) -> None:
        connection.execute(UPDATE, [0])
        for _ in range(count):
            connection.execute("INSERT INTO note (body) VALUES (%s)", [json.dumps(lines)])
        connection.commit()

    def enqueue(count: int, lines: Lines) -> None:
        connection.execute(UPDATE, [0])
        for _ in range(count):
            ship.using(connection).enqueue(lines)
        connection.commit()

    with psycopg.connect(url) as connection:
        yield [
            compare_calls("one saga", plain, enqueue, 1, create_lines(1)),
            compare_calls("200 sagas", plain, enqueue, 200, create_lines(1)),
            compare_calls("one with 1,000 order lines", plain, enqueue, 1, create_lines(1000)),
        ]
