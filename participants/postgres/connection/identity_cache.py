"""Remember the server behind a caller-owned connection, which saves a query when it is enlisted."""

from __future__ import annotations

from collections.abc import Hashable

from ..sql.incarnations import IncarnationTracker
from ..sql.statements import PostgresServerInfo

MAX_CONNECTIONS = 1024


class IdentityCache:
    """The identities of the connections that one participant has accepted most recently.

    A direct connection keeps its backend and ends with its server, so its identity never changes.
    A key must belong to one connection only, and must not keep it open.
    """

    def __init__(self, incarnations: IncarnationTracker) -> None:
        self._incarnations = incarnations
        self._identities: dict[Hashable, PostgresServerInfo] = {}

    def get(self, key: Hashable, backend_pid: int) -> PostgresServerInfo | None:
        """Return a connection's identity, or None if the server must be asked."""
        info = self._identities.get(key)
        if info is None or info.process_id != backend_pid:
            return None
        # After a restart the connection is dead, but it would be mistaken for one to a clone.
        return info if info.incarnation in (0, self._incarnations.current) else None

    def add(self, key: Hashable, info: PostgresServerInfo) -> None:
        """Remember the identity of a connection that leads to the participant's primary."""
        self._identities.pop(key, None)
        # BEGIN overrides any other `synchronous_commit`, which the owner may have changed since.
        if not info.may_change and info.synchronous_commit == "on":
            self._identities[key] = info
        if len(self._identities) > MAX_CONNECTIONS:
            del self._identities[next(iter(self._identities))]
