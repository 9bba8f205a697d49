"""Fixtures shared by many unit tests. A module may override `shop` with its own."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from syncpoint import Coordinator
from syncpoint.participants.memory import Memory


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
async def shop(stock: Memory) -> AsyncIterator[Coordinator]:
    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        yield coordinator
