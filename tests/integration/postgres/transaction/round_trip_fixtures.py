"""Two databases and a log behind a counter of round trips."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from tests.support.round_trips import RoundTripCounter

WARM_UP_CALLS = 12
"""Enough to open the connections, and for psycopg to prepare the statement."""


@pytest.fixture
def counter() -> Iterator[RoundTripCounter]:
    with RoundTripCounter() as counter:
        yield counter


@pytest.fixture
def urls(counter: RoundTripCounter, database: str, second_database: str) -> list[str]:
    for url in (database, second_database):
        with psycopg.connect(url) as connection:
            connection.execute("DROP TABLE IF EXISTS counted")
            connection.execute("CREATE TABLE counted AS SELECT 0 AS balance")
    return [counter.url(database), counter.url(second_database)]


@pytest.fixture
def log_url(log: str, urls: list[str], tmp_path: Path) -> str:
    if log == "file":
        return f"sqlite:///{tmp_path}/log.db"
    return f"{urls[1]}?schema=log_{secrets.token_hex(4)}"
