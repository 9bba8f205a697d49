"""Find the leader of a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from syncpoint.coordinator.embedded.process import MAX_START_SECONDS
from tests.support.waiting import until_blocking


def wait_for_leader(servers: Sequence[Any]) -> Any:
    """Wait until exactly one server reports that it is the leader, and return it."""

    def find_leader() -> Any:
        leaders = [server for server in servers if server.is_running and server.is_leader]
        return len(leaders) == 1 and leaders[0]

    return until_blocking(find_leader, timeout=MAX_START_SECONDS)
