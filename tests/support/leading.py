"""Which of several servers leads."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from syncpoint.coordinator.embedded.process import MAX_START_SECONDS


def wait_for_leader(servers: Sequence[Any]) -> Any:
    """The only one that says so, once there is one."""
    give_up = time.monotonic() + MAX_START_SECONDS
    while time.monotonic() < give_up:
        leading = [each for each in servers if each.is_running and each.is_leader]
        if len(leading) == 1:
            return leading[0]
        time.sleep(0.02)
    raise AssertionError(f"none of {servers} leads")
