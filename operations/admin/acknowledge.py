"""Acknowledge incidents that an operator has dealt with, such as heuristic outcomes."""

from __future__ import annotations

import logging

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.log.base import (
    Incident,
    Log,
)
from syncpoint.coordinator.log.incidents import (
    acknowledge_promotion,
    incident_kind,
    is_restore,
    is_server_incident,
    pending_promotions,
)
from syncpoint.coordinator.model import (
    Status,
    TransactionId,
    Xid,
)
from syncpoint.coordinator.runtime.log_setup import emit

from .collect import take_snapshot
from .next_action import IncidentChoice, has_returned, incident_commands
from .resolve import record_decision
from .transaction_views import ClusterSnapshot

logger = logging.getLogger("syncpoint.commands")


class AcknowledgeResult(msgspec.Struct):
    """Result of acknowledging a transaction's incidents.

    Attributes:
        known: False if there is no such transaction; `status` then says why.
        forgotten: The acknowledged incidents.
        left: For each other incident's gid, why it cannot be acknowledged.
    """

    known: bool = True
    status: Status | None = None
    forgotten: list[Incident] = msgspec.field(default_factory=list)
    left: dict[str, str] = msgspec.field(default_factory=dict)


async def acknowledge(
    coordinator: Coordinator,
    transaction: TransactionId,
    reason: str,
    by: str,
    *,
    dry_run: bool = False,
    snapshot: ClusterSnapshot | None = None,
) -> AcknowledgeResult:
    """Acknowledge every incident of a transaction whose branch is no longer prepared.

    A prepared branch must be resolved instead. The coordinator must be open. With `dry_run`,
    nothing is changed. Many calls may share one recent `snapshot`.

    Raises:
        LogUnavailable: The log did not respond.
    """
    snapshot = snapshot or await take_snapshot(coordinator, only=transaction)
    if snapshot.view(transaction) is None:
        return AcknowledgeResult(known=False, status=await coordinator.status(transaction))
    result = AcknowledgeResult()
    log = coordinator._require_engine().log
    for incident in snapshot.incidents.get(transaction, ()):
        if problem := _blocking_reason(incident, snapshot):
            result.left[incident.gid] = problem
            continue
        if not dry_run:
            # Recorded before the incident is deleted, so that its author can be traced.
            await record_decision(log, incident.gid, None, reason, by)
            await log.acknowledge(incident.gid)
        result.forgotten.append(incident)
    return result


async def acknowledge_server_incident(log: Log, gid: str, reason: str, by: str) -> Incident | None:
    """Acknowledge a restore or a promotion. Returns None if there is no such incident.

    The reason is logged, not stored: a stored one must name a transaction.
    """
    incidents = [*await log.incidents(), *pending_promotions(await log.read_metadata())]
    incident = next((incident for incident in incidents if incident.gid == gid), None)
    if incident is None:
        return None
    if is_restore(incident):
        await log.acknowledge(gid)
    else:
        await acknowledge_promotion(log, incident)
    message = "{incident} acknowledged by {by}: {reason}"
    emit(logger, logging.WARNING, "acknowledged", message, incident=gid, by=by, reason=reason)
    return incident


def _blocking_reason(incident: Incident, snapshot: ClusterSnapshot) -> str:
    """Return why an incident cannot be acknowledged yet, or an empty string if it can."""
    xid = Xid.parse(incident.gid)
    if xid is not None and has_returned(incident, snapshot):
        commit = IncidentChoice("commit", xid.branch).command(xid.transaction)
        return f"{format_incident(incident)} is still prepared: resolve it with `{commit}`"
    if incident.kind is not None or xid is None:
        return ""
    if not snapshot.was_scanned(incident):
        problem = snapshot.unreachable.get(incident.participant, "it is not configured here")
        return (
            f"{format_incident(incident)} may still be prepared: {incident.participant}: {problem}"
        )
    if all(str(branch.xid) != incident.gid for branch in snapshot.held.get(xid.transaction, ())):
        return ""
    commands = " or ".join(f"`{command}`" for command in incident_commands(incident))
    return f"{format_incident(incident)} is still prepared: resolve it with {commands}"


def format_incident(incident: Incident) -> str:
    """Describe an incident: the branch or server, and what happened to it."""
    if is_server_incident(incident.gid):
        return f"{incident.participant}, {incident_kind(incident)}"
    branch = incident.gid.rpartition(":")[2]
    return f"branch {branch} of {incident.participant}, {incident.kind or 'quarantined'}"
