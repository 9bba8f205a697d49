"""The tests in this directory really run on uvloop."""

from __future__ import annotations

import asyncio


async def test_it_is_the_one_that_runs() -> None:
    assert type(asyncio.get_running_loop()).__module__ == "uvloop"
