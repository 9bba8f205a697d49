"""Fixtures of the tests of tasks that outlive their transaction's body."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.transaction import tasks
from tests.integration.tasks.shop import open_shop


@pytest.fixture
async def shop(postgres_server):
    async with open_shop(postgres_server) as shop:
        yield shop


@pytest.fixture
def take_warnings(caplog):
    """A function that returns the warnings about tasks since its last call, and lets them recur."""

    def take():
        found = [each for each in caplog.records if getattr(each, "what", "").startswith("task-")]
        caplog.clear()
        tasks._warned.clear()
        return found

    take()
    return take
