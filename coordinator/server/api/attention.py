"""Items that need an operator's attention, each with evidence and a next step."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import quote

from ...admin.sagas import SagaView
from ...admin.snapshot import ClusterSnapshot
from ...log.incidents import acknowledge_command, incident_kind
from ...model import TransactionId, Xid, id_time_ms
from ..monitor.poller import PollResult
from .schemas import AttentionItem, AttentionList

_NEXT_STEPS = {
    None: "Compare the databases, then give the branch the same outcome as the others.",
    "heuristic": "Compare the databases, repair them manually, then acknowledge the incident.",
}


def list_attention_items(poll: PollResult) -> AttentionList:
    """List quarantined branches, heuristic outcomes, unreadable records and parked sagas."""
    items = [] if poll.snapshot is None else list(_transaction_items(poll.snapshot))
    items += [_saga_item(item) for item in poll.parked]
    return AttentionList(sorted(items, key=lambda item: item.since_ms))


def _transaction_items(snapshot: ClusterSnapshot) -> Iterator[AttentionItem]:
    for incident in snapshot.server_incidents:
        yield AttentionItem(
            kind=incident_kind(incident),
            subject=incident.gid,
            where=incident.participant,
            since_ms=incident.noticed_ms,
            evidence=incident.evidence,
            next=f"Then acknowledge it: {acknowledge_command(incident)}",
            page="/needs",
        )
    for incidents in snapshot.incidents.values():
        for incident in incidents:
            xid = Xid.parse(incident.gid)
            transaction = incident.gid if xid is None else xid.transaction
            yield AttentionItem(
                kind=str(incident.kind or "quarantined"),
                subject=transaction,
                where=incident.participant,
                since_ms=incident.noticed_ms,
                evidence=incident.evidence,
                next=_NEXT_STEPS[None if incident.kind is None else "heuristic"],
                page=f"/transactions/{transaction}",
            )
    for view in snapshot.views:
        if view.why_unreadable:
            yield AttentionItem(
                kind="unreadable record",
                subject=view.transaction,
                where="decision log",
                since_ms=id_time_ms(view.transaction),
                evidence=view.why_unreadable,
                next="Run a version of syncpoint that can read it, or restore the log's backup.",
                page=f"/transactions/{view.transaction}",
            )


def _saga_item(view: SagaView) -> AttentionItem:
    return AttentionItem(
        kind="parked saga" if not view.cause else "failed compensation",
        subject=view.saga,
        where=view.function,
        since_ms=id_time_ms(TransactionId(view.run)),
        evidence=view.parked,
        next="Fix the cause and resume the saga, or choose another action on its page.",
        page=f"/sagas/{quote(view.saga, safe='')}",
    )
