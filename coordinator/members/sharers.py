"""Count the members that share a server's limit, such as its prepared transactions.

A count that is too high costs only concurrency, so a member counts unless its heartbeat shows that
it does not use the server.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping

from .base import Heartbeat


def count_server_users(heartbeats: Collection[Heartbeat]) -> dict[str, int]:
    """Return the number of members that may use each server that a heartbeat lists."""
    unknown = sum(heartbeat.servers is None for heartbeat in heartbeats)
    users = Counter(server for heartbeat in heartbeats for server in heartbeat.servers or ())
    return {server: count + unknown for server, count in users.items()}


class Sharers:
    """One member's `ParticipantBinding.sharers`, which can also count the users of one server."""

    def __init__(self) -> None:
        self.servers: tuple[str, ...] | None = ()
        """This member's `Heartbeat.servers`."""
        self._member_count = 1
        self._server_users: Mapping[str, int] = {}

    def __call__(self) -> int:
        """Return the number of all members, to an adapter whose server could be any."""
        self.servers = None
        return self._member_count

    def register(self, server: str) -> Callable[[], int]:
        """Note that this member uses a server, and return a function that counts its users."""
        if self.servers is not None and server not in self.servers:
            self.servers += (server,)
        return lambda: self._server_users.get(server, self._member_count)

    def update(self, member_count: int, server_users: Mapping[str, int]) -> None:
        self._member_count = member_count
        self._server_users = server_users


def narrow_to_server(sharers: Callable[[], int], server: str) -> Callable[[], int]:
    """Limit a binding's `sharers` to one server's users, if a coordinator created the binding."""
    return sharers.register(server) if isinstance(sharers, Sharers) else sharers
