"""Waiting for a member to fail, which triggers an immediate recovery sweep."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from ..errors import LogUnavailable
from ..model import MemberId
from ..runtime.scheduling import bind_clock

POLL_SECONDS = 0.25


async def wait_for_member_failure(
    list_alive: Callable[[], Awaitable[Collection[MemberId]]], alive: set[MemberId], seconds: float
) -> None:
    """Return when a member in `alive` disappears, or after `seconds`.

    `list_alive` returns the current members. New members are added to `alive`.
    """
    clock = bind_clock(asyncio.get_running_loop())
    deadline = clock() + seconds
    while True:
        await asyncio.sleep(max(min(deadline - clock(), POLL_SECONDS), 0))
        if clock() >= deadline:
            return
        with suppress(LogUnavailable):
            current = set(await list_alive())
            if alive - current:
                return
            alive |= current
