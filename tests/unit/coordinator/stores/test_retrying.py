"""The error that a request reports when its retries end."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.base import (
    ATTEMPT_SECONDS,
    REQUEST_SECONDS,
    KeysLocked,
    retry_until_timeout,
)
from tests.support.virtual_time import advance_clock, virtual_clock

pytestmark = virtual_clock

SECONDS = 1.0


@pytest.mark.parametrize(
    ("first", "last", "message"),
    [
        (LogUnavailable, LogUnavailable, "last (previous attempt: first)"),
        (KeysLocked, LogUnavailable, "last (previous attempt: first)"),
        (LogUnavailable, KeysLocked, "last"),
    ],
)
async def test_error_at_the_deadline_keeps_its_type_and_the_previous_cause(
    first: type[LogUnavailable], last: type[LogUnavailable], message: str
) -> None:
    errors = [last("last"), first("first")]

    async def attempt(seconds: float) -> None:
        if len(errors) == 1:
            await asyncio.sleep(seconds + 0.01)
        raise errors.pop()

    with pytest.raises(LogUnavailable) as raised:
        await retry_until_timeout(SECONDS, attempt)
    assert (raised.type, str(raised.value)) == (last, message)


@pytest.mark.parametrize("blocked_in", ["attempt", "backoff"])
async def test_request_outlasts_a_blocked_loop(blocked_in: str) -> None:
    allowed: list[float] = []

    async def attempt(seconds: float) -> None:
        allowed.append(seconds)
        if len(allowed) == 1:
            asyncio.get_running_loop().call_soon(advance_clock, 600)
            if blocked_in == "attempt":
                await asyncio.sleep(0)
            raise LogUnavailable("no response")

    await retry_until_timeout(REQUEST_SECONDS, attempt)
    assert allowed == [ATTEMPT_SECONDS] * 2


async def test_request_fails_in_time_if_the_store_is_silent() -> None:
    async def attempt(seconds: float) -> None:
        await asyncio.sleep(seconds)
        raise LogUnavailable("no response")

    clock = asyncio.get_running_loop().time
    began = clock()
    with pytest.raises(LogUnavailable):
        await retry_until_timeout(REQUEST_SECONDS, attempt)
    assert clock() - began == pytest.approx(REQUEST_SECONDS)
