"""Helpers for the programs of this release, which were written from the manual of 0.3.0."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Any
from urllib.parse import urlsplit

try:
    from syncpoint._operations.cli import main
except ModuleNotFoundError:  # 0.3.0
    from syncpoint.coordinator.cli import main


class Declined(Exception):
    """An application's own error."""


def syncpoint(*arguments: str, code: int = 0) -> Any:
    """Run a command with `--json`, check its exit code, and return its parsed output."""
    with redirect_stdout(io.StringIO()) as output:
        exit_code = main([*arguments, "--json"])
    assert exit_code == code, (arguments, exit_code, output.getvalue())
    return json.loads(output.getvalue())


def connect_args(url: str) -> dict[str, Any]:
    parts = urlsplit(url)
    login = {"user": parts.username, "password": parts.password}
    return {"host": parts.hostname, "port": parts.port, "database": parts.path[1:], **login}


def query(url: str, statement: str) -> list[Any]:
    """Run one statement on a separate connection to PostgreSQL or MySQL."""
    if url.startswith("postgresql"):
        import psycopg

        connection = psycopg.connect(url, autocommit=True)
    else:
        import pymysql

        connection = pymysql.connect(**connect_args(url), autocommit=True, ssl_disabled=True)
    with connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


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


async def wait_for_activity(handle: Any, name: str) -> None:
    """Wait until the saga runs the step, or waits for the event, that has this name."""

    async def is_reached() -> bool:
        activity = await handle.doing()
        if await handle.status() in ("COMPLETED", "COMPENSATED"):
            raise AssertionError(await handle.result())
        return name in str(activity)

    await wait_until(is_reached)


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
