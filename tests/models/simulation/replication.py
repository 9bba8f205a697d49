"""A log whose synchronous standby is cut off: commits become visible without being replicated.

`LogServer.register` stays the state that the standby has, which is what the checker counts as
decided. Requests meanwhile run on a copy. Every wait for the standby is cancelled, so a request
that wrote WAL takes effect there and fails. The product's `ContinuityChecker` determines whether a
request that only found a record writes WAL too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.log.base import Recorded
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import LogLocation
from syncpoint.coordinator.stores.postgresql.continuity import ServerState
from syncpoint.coordinator.stores.postgresql.sql import EMIT_MESSAGE
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from tests.models.simulation.network import WRITES

if TYPE_CHECKING:
    from tests.models.simulation.logserver import LogServer

URL = PostgresURL("", "simulated", lossless=True)
SERVER = ServerState(1, 1, 150000, True, LogLocation("simulated", 1, "true", "syncpoint.log"))


class IsolatedPrimary:
    """The primary of a log from the loss of its standby until that returns or is promoted."""

    def __init__(self, log: LogServer, visible: LogState) -> None:
        self.log = log
        self.visible = visible
        self.writes: list[tuple[Callable[[Any], Any], Any]] = []
        self.decided: set[str] = set()
        continuity = log.world.parts.continuity(URL)
        continuity.accept(
            SERVER, loss="", synchronous=True, has_wal_position=True, may_emit_message=True
        )
        self.confirms_reads = EMIT_MESSAGE in continuity.epilogue()

    def serve(self, operation: Callable[[Any], Any], request: Any) -> Any:
        """Run a request; None if it waited for the standby."""
        name = operation.__name__
        if name in WRITES:
            self.writes.append((operation, request))
        if name == "propose":
            response = self.visible.propose(request)
            if isinstance(response, Recorded) and response.created:
                self.decided.add(request.transaction)
                self.log.world.count("a decision is visible but not replicated")
                return None
            transactions = [request.transaction]
        elif name in WRITES:
            return None
        elif name == "scan":
            response = self.visible.scan(request, 1000)
            transactions = [record.transaction for record in response.records]
        elif name == "read_many":
            response, transactions = (
                [self.visible.read(transaction).record for transaction in request],
                request,
            )
        elif name == "read":
            response, transactions = self.visible.read(request), [request]
        else:
            response, transactions = operation(request), []
        if self.decided.intersection(transactions):
            self.log.world.count("a request finds an unreplicated decision")
        return None if self.confirms_reads else response

    def reconnect_standby(self) -> None:
        self.log.isolated = None
        self.log.world.note(f"{self.log}: the standby catches up")
        if self.log.down:
            return  # it is being restored or replaced
        self.log.world.count("an unreplicated decision reaches the standby", len(self.decided))
        for operation, request in self.writes:
            operation(request)

    def promote_standby(self) -> None:
        self.log.isolated = None
        self.log.world.note(f"{self.log}: the standby is promoted without {sorted(self.decided)}")
        self.log.world.count("an unreplicated decision is lost at promotion", len(self.decided))
