"""Group a coordinator's databases by server, since they share its slots and connections."""

from __future__ import annotations

from collections.abc import Callable, Sequence


class ColocatedDatabases:
    """One database's pool size and, once it has been opened, the databases on its server."""

    def __init__(self, pool_size: int) -> None:
        self.pool_size = pool_size
        self.group: Sequence[ColocatedDatabases] = (self,)
        """The databases on the same server, including this one."""
        self._others: Sequence[ColocatedDatabases] = ()
        self._server_key: Callable[[], object] | None = None

    def set_candidates(self, others: Sequence[ColocatedDatabases]) -> None:
        """Set the coordinator's other databases, on whichever servers they are."""
        self._others = others

    def register(self, server_key: Callable[[], object]) -> None:
        """Group this database with the opened ones whose `server_key()` is equal."""
        self._server_key, key = server_key, server_key()
        others = [
            database
            for database in self._others
            if database._server_key and database._server_key() == key
        ]
        group = (self, *others)
        for database in group:
            database.group = group
