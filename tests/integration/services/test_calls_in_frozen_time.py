"""A called service accepts a new transaction while a test has moved the time."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import time_machine


async def test_call_commits_while_time_is_ahead(shop):
    with time_machine.travel(datetime.now(UTC) + timedelta(days=1)):
        async with shop.coordinator.transaction():
            await shop.call()
    assert shop.balances() == (100, 130)
