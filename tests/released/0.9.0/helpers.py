"""Helpers for the programs of this release."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import psycopg


def query(url: str, statement: str) -> list[Any]:
    """Run one statement on a separate connection."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.02)
