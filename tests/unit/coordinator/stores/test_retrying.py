"""The error that a request reports when its retries end."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.base import KeysLocked, retry_until_timeout
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

SECONDS = 600.0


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
    loop = asyncio.get_running_loop()
    real_time, errors, skipped = loop.time, [last("last"), first("first")], 0.0

    async def attempt(seconds: float) -> None:
        nonlocal skipped
        if len(errors) == 1:
            skipped = SECONDS
        raise errors.pop()

    with pytest.MonkeyPatch.context() as patch, pytest.raises(LogUnavailable) as raised:
        patch.setattr(loop, "time", lambda: real_time() + skipped)
        await retry_until_timeout(SECONDS, attempt)
    assert (raised.type, str(raised.value)) == (last, message)
