"""A service whose only database holds its log, with `failover=follow`."""

from __future__ import annotations

from contextlib import suppress

from syncpoint import Coordinator, LogUnavailable
from syncpoint.coordinator.log.incidents import DECISION_LOG, incident_kind, pending_promotions
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.schema import schema_statements
from tests.support.servers.postgres import query
from tests.support.waiting import until


def follow_url(server: EmbeddedServer) -> str:
    return f"{server.url()}?failover=follow"


def create_tables(server: EmbeddedServer, coordinator: Coordinator) -> None:
    """Create Syncpoint's tables, and the table `entry` for the service's work."""
    for statement in (*schema_statements(coordinator), "CREATE TABLE entry (note text)"):
        query(server.url(), statement)


def read_entries(server: EmbeddedServer) -> list[object]:
    return [note for (note,) in query(server.url(), "SELECT note FROM entry ORDER BY note")]


async def list_log_incidents(coordinator: Coordinator) -> list[str]:
    """Return the kinds of the incidents about the log itself."""
    log = coordinator._require_engine().log
    incidents = [*await log.incidents(), *pending_promotions(await log.read_metadata())]
    return [incident_kind(each) for each in incidents if each.participant == DECISION_LOG]


async def until_reconnected(coordinator: Coordinator) -> None:
    """Wait until the log answers, and transactions can begin."""

    async def is_reconnected() -> bool:
        with suppress(LogUnavailable):
            await coordinator._require_engine().log.resources()
            return not coordinator._require_engine().is_heartbeat_failing
        return False

    await until(is_reconnected)
