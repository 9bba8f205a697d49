"""The tests in this directory really run on uvloop."""

from __future__ import annotations

import asyncio


async def test_event_loop_is_uvloop() -> None:
    assert type(asyncio.get_running_loop()).__module__ == "uvloop"
