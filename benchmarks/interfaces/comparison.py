"""The two sides of a row, and the databases on which they run."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from statistics import median
from typing import NamedTuple

import psycopg

from syncpoint import Coordinator
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.schema import schema_statements

TURN_SECONDS = 0.2
ACCOUNTS = 100_000
UPDATE = "UPDATE account SET balance = balance + 1 WHERE id = %s"
_TABLES = f"""
CREATE TABLE account (id int PRIMARY KEY, balance int NOT NULL DEFAULT 0);
INSERT INTO account SELECT generate_series(0, {ACCOUNTS - 1});
CREATE TABLE note (id bigserial PRIMARY KEY, body text NOT NULL);
ANALYZE account"""


class Comparison(NamedTuple):
    """An input, and each side's function that takes a turn and returns seconds per operation."""

    input: str
    plain: Callable[[], float]
    syncpoint: Callable[[], float]


def compare_calls(
    label: str,
    plain: Callable[..., object],
    ours: Callable[..., object],
    *arguments: object,
    pause: float = 0.0,
) -> Comparison:
    """Compare two functions that do one operation, with an untimed `pause` after each call."""
    turns = (partial(_time, side, *arguments, pause=pause) for side in (plain, ours))
    return Comparison(label, *turns)


def _time(function: Callable[..., object], *arguments: object, pause: float) -> float:
    seconds: list[float] = []
    end = time.perf_counter() + TURN_SECONDS
    while (start := time.perf_counter()) < end:
        function(*arguments)
        seconds.append(time.perf_counter() - start)
        time.sleep(pause)
    return median(seconds)


def create_databases(server: EmbeddedServer, prefix: str) -> list[str]:
    """Create two databases with the tables `account` and `note`, and return their URLs."""
    urls = [server.create_database(f"{prefix}_{number}") for number in (1, 2)]
    for url in urls:
        with psycopg.connect(url) as connection:
            connection.execute(_TABLES)
    return urls


def create_tables(coordinator: Coordinator, url: str) -> None:
    """Create the tables of a coordinator that uses one database."""
    with psycopg.connect(url) as connection:
        for statement in schema_statements(coordinator):
            connection.execute(statement)


@contextmanager
def opened(coordinator: Coordinator) -> Iterator[None]:
    coordinator.blocking.open()
    try:
        yield
    finally:
        coordinator.blocking.close()
