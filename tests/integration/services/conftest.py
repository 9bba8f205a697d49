"""Fixtures of the tests of services that call each other."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.participants.http.services import Shop, open_shop
from tests.support.participants.http.trust import small_trust_store

__all__ = ["small_trust_store"]


@pytest.fixture(autouse=True)
def fast_clients(small_trust_store: None) -> None:
    """Use the small trust store in every test."""


@pytest.fixture
async def shop(tmp_path: Path, database: str, second_database: str) -> AsyncIterator[Shop]:
    async with open_shop(tmp_path, (database, second_database)) as shop:
        yield shop
