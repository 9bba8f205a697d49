"""Group a coordinator's databases by server, since they share its slots and connections."""

from __future__ import annotations

from collections.abc import Callable, Sequence


class Neighbours:
    """One database's pool size and, once it has been opened, the databases on its server."""

    def __init__(self, pool_size: int) -> None:
        self.pool_size = pool_size
        self.all: Sequence[Neighbours] = (self,)
        """The databases on the same server, including this one."""
        self._others: Sequence[Neighbours] = ()
        self._server: Callable[[], object] | None = None

    def meet(self, others: Sequence[Neighbours]) -> None:
        """Set the coordinator's other databases, on whichever servers they are."""
        self._others = others

    def opened(self, server_key: Callable[[], object]) -> None:
        """Group this database with the opened ones whose `server_key()` is equal."""
        self._server, key = server_key, server_key()
        others = [
            database for database in self._others if database._server and database._server() == key
        ]
        group = (self, *others)
        for database in group:
            database.all = group
