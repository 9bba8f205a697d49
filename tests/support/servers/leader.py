"""Find the leader of a cluster."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from syncpoint.coordinator.embedded.process import MAX_START_SECONDS


def wait_for_leader(servers: Sequence[Any]) -> Any:
    """Wait until exactly one server reports that it is the leader, and return it."""
    deadline = time.monotonic() + MAX_START_SECONDS
    while time.monotonic() < deadline:
        leaders = [server for server in servers if server.is_running and server.is_leader]
        if len(leaders) == 1:
            return leaders[0]
        time.sleep(0.02)
    raise AssertionError(f"none of {servers} leads")
