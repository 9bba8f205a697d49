"""`coordinator.testing` on real servers: a coordinator crashes with concurrent transactions."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from syncpoint.postgres import PostgreSQL
from syncpoint.testing import Crashed, assert_atomic, assert_atomic_blocking, crash_at
from syncpoint.testing import coordinator as make_coordinator
from tests.support.servers.postgres import gids, query

POINTS = [("prepare:before", 2), ("prepare:after", 3), ("decide:after", 1), ("commit:before", 2)]
CONCURRENCY = 6


@pytest.fixture
def participants(database: str, second_database: str) -> tuple[PostgreSQL, PostgreSQL]:
    return PostgreSQL("accounts", database), PostgreSQL("ledger", second_database)


def check_agree(database: str, second_database: str) -> None:
    urls = database, second_database
    counts = [query(url, "SELECT note FROM entry ORDER BY note") for url in urls]
    assert counts[0] == counts[1]
    assert [gids(url) for url in urls] == [[], []]


@pytest.mark.parametrize(("point", "occurrence"), POINTS)
async def test_crash_with_concurrent_tasks_is_atomic(
    participants: tuple[PostgreSQL, PostgreSQL],
    database: str,
    second_database: str,
    point: str,
    occurrence: int,
) -> None:
    coordinator = make_coordinator(*participants)

    @coordinator.transactional
    async def write(note: str) -> None:
        for participant in participants:
            connection = await participant.connection()
            await connection.execute("INSERT INTO entry (note) VALUES (%s)", (note,))

    async with coordinator, crash_at(coordinator, point, occurrence=occurrence):
        tasks = [write(str(number)) for number in range(2 * CONCURRENCY)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
    assert Crashed in {type(result) for result in results}
    await assert_atomic(coordinator)
    check_agree(database, second_database)


@pytest.mark.parametrize(("point", "occurrence"), POINTS)
def test_crash_with_concurrent_threads_is_atomic(
    participants: tuple[PostgreSQL, PostgreSQL],
    database: str,
    second_database: str,
    point: str,
    occurrence: int,
) -> None:
    coordinator = make_coordinator(*participants)

    @coordinator.transactional
    def write(note: str) -> None:
        for participant in participants:
            connection = participant.blocking.connection()
            connection.execute("INSERT INTO entry (note) VALUES (%s)", (note,))

    with (
        crash_at(coordinator, point, occurrence=occurrence),
        ThreadPoolExecutor(CONCURRENCY) as threads,
    ):
        results = [threads.submit(write, str(number)) for number in range(2 * CONCURRENCY)]
    assert Crashed in {type(result.exception()) for result in results}
    assert_atomic_blocking(coordinator)
    check_agree(database, second_database)
