"""Helpers for the programs of this release."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg


class Declined(Exception):
    """An application's own error."""


def query(url: str, statement: str) -> list[Any]:
    """Run one statement on a separate connection."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def create_bookings(*urls: str) -> None:
    for url in urls:
        query(url, "CREATE TABLE booking (id serial PRIMARY KEY, name varchar(64) UNIQUE)")


def take_bookings(url: str) -> set[str]:
    """Return the names of the committed bookings, and delete them."""
    names = {name for (name,) in query(url, "SELECT name FROM booking")}
    query(url, "DELETE FROM booking")
    return names


async def wait_until(condition: Callable[[], Awaitable[Any]]) -> None:
    async with asyncio.timeout(60):
        while not await condition():
            await asyncio.sleep(0.02)


@contextmanager
def raises(*expected: type[Exception]) -> Iterator[list[Any]]:
    """Require the block to raise; the yielded list receives the exception."""
    caught: list[Any] = []
    try:
        yield caught
    except expected as error:
        caught.append(error)
    else:
        raise AssertionError(f"expected one of {expected}")
