"""The transactions, sagas and records that need an operator, with evidence and a next step.

The HTTP API and the dashboard show this list. It is built from the cluster state that
`monitor.poller` has last read.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2s

import msgspec

from syncpoint.coordinator.engine.statistics.consumers import GroupStatus
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.log.incidents import acknowledge_command, incident_kind, is_repaired
from syncpoint.coordinator.model import Xid, id_time_ms
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.failing import FailureKind
from syncpoint.saga.core.marks import PAST_PIVOT_NEXT_STEP
from syncpoint.saga.core.park_advice import find_next_step
from syncpoint.saga.core.protocol import RAISED_PAST_PIVOT
from syncpoint.saga.journal.monitor import StuckSaga

from ...admin.consumer_watch import ConsumerWatch
from ...admin.find import get_saga_page
from ...admin.saga_outbox import HELD_NEXT_STEP
from ...admin.sagas import HELD_ROW, WAITING_ROW, classify_stuck, explain_stuck
from ...admin.transaction_views import ClusterSnapshot
from ..monitor.poller import PollResult
from .consumers import get_consumer_page
from .schemas import AttentionGroup, AttentionItem, AttentionList

_PARKED_NEXT_STEP = "Fix the cause and resume the saga, or choose another action on its page."
_PARKED_LRA_NEXT_STEP = "Repair the participant and retry, or choose another action on its page."
_SAGA_NEXT_STEPS = {
    "failing step": (
        "It is retried automatically. Fix the cause, or end it on the saga's page: mark the step "
        "as succeeded or failed, or terminate the saga."
    ),
    "failing compensation": (
        "It is retried automatically. Fix the cause, or undo the step manually and mark its "
        "compensation as succeeded on the saga's page."
    ),
    "failing callback": (
        "It is retried automatically. Repair the participant, or skip it if it is permanently gone."
    ),
    "no worker": (
        "Start a process of its service, which continues it. If one is running, look on the "
        "saga's page for a step or remote declaration that it lacks."
    ),
    "not picked up": (
        "Start a worker that has this function, and check the function's and the service's name. "
        "If one is running, read its warnings. Otherwise cancel the saga."
    ),
    WAITING_ROW: (
        "Start a worker that has this function and this database, and check the function's and the "
        "service's name. Otherwise discard the row on the saga's page."
    ),
    HELD_ROW: HELD_NEXT_STEP,
}


def list_attention_items(
    poll: PollResult,
    only: str = "",
    limit: int | None = None,
    consumers: ConsumerWatch | None = None,
) -> AttentionList:
    """List all that needs an operator, or `only` one group's items, and all groups."""
    others: dict[tuple[str, str, str], list[AttentionItem]] = {}
    transactions = () if poll.snapshot is None else _transaction_items(poll.snapshot)
    for item in (*transactions, *_dropped_event_items(poll)):
        function = item.description.name if item.description else ""
        others.setdefault((item.kind, function, item.where), []).append(item)
    groups: list[AttentionGroup] = []
    items: list[AttentionItem] = []
    for (kind, function, where), members in others.items():
        members.sort(key=lambda item: item.since_ms)
        id = _identify_group(kind, function, where)
        size = len(members), members[0].since_ms, members[-1].since_ms
        groups.append(AttentionGroup(id, kind, function, *size, members[0], where))
        items += members if only in ("", id) else ()
    for summary, members in _group_consumer_items(consumers) if consumers else ():
        groups.append(summary)
        items += members if only in ("", summary.id) else ()
    sagas = () if only else poll.survey.stuck
    for group in poll.survey.groups:
        id = _identify_group(group.kind, group.function, group.failure)
        size = len(group.sagas), group.first_ms, group.last_ms
        common = id, group.kind, group.function, *size
        example = _saga_item(group.sagas[0], poll)
        services = sorted({poll.services.find_service(saga.status) for saga in group.sagas} - {""})
        groups.append(
            AttentionGroup(
                *common, example, failure=group.failure, filter=group.filter, services=services
            )
        )
        sagas = group.sagas if only == id else sagas
    items += [_saga_item(saga, poll) for saga in sagas[:limit]]
    items.sort(key=lambda item: item.since_ms)
    return AttentionList(items[:limit], sorted(groups, key=lambda group: group.first_ms))


def _identify_group(*key: object) -> str:
    return blake2s(msgspec.json.encode(key), digest_size=6).hexdigest()


def _group_consumer_items(
    consumers: ConsumerWatch,
) -> Iterator[tuple[AttentionGroup, list[AttentionItem]]]:
    for consumer in consumers.groups:
        oldest_error = consumers.get_oldest_error(consumer)
        for failure, count, items in _consumer_items(consumer, oldest_error):
            first = items[0]
            id = _identify_group(first.kind, consumer.name, failure)
            common = id, first.kind, consumer.group, count, first.since_ms, items[-1].since_ms
            yield AttentionGroup(*common, first, consumer.participant, failure), items


def _consumer_items(
    group: GroupStatus, oldest_error: str
) -> Iterator[tuple[FailureKind, int, list[AttentionItem]]]:
    """Yield each failure with its count and its items, without messages, for every role."""
    page = get_consumer_page(group.name)
    if count := group.dead_letters:
        evidence = f"{count:,} record{'s were' if count > 1 else ' was'} not handled"
        if oldest_error:  # the last one may have been deleted since it was counted
            evidence += f"; {'the oldest' if count > 1 else 'it'} failed with {oldest_error}"
        item = AttentionItem(
            kind="dead letters",
            subject=group.name,
            where=group.group,
            since_ms=now_ms() - round(group.dead_letter_seconds * 1000),
            evidence=f"{evidence}.",
            next="Fix the cause and retry, or discard, on the group's page.",
            page=f"{page}#letters",
        )
        yield FailureKind(error=oldest_error), count, [item]
    blocked: dict[str, list[AttentionItem]] = {}
    for each in sorted(group.failing, key=lambda each: -each.age_seconds):
        item = AttentionItem(
            kind="blocked partition",
            subject=f"{each.topic}/{each.partition}",
            where=group.group,
            since_ms=now_ms() - round(each.age_seconds * 1000),
            evidence=f"the record at offset {each.failed_offset} fails with {each.failure}.",
            next="It is retried automatically, and later records wait. Fix the handler.",
            page=f"{page}#partitions",
        )
        blocked.setdefault(each.failure, []).append(item)
    for error, items in blocked.items():
        yield FailureKind(error=error), len(items), items


def _dropped_event_items(poll: PollResult) -> Iterator[AttentionItem]:
    for service, dropped_ms in poll.dropped_events.items():
        yield AttentionItem(
            kind="event dropped",
            subject=service,
            where=service,
            since_ms=dropped_ms,
            evidence="a transaction committed an event that its saga could no longer take.",
            next=(
                "Find `event-dropped` in the service's log, which names the saga and the event, "
                "and check whether the transaction's work must be undone."
            ),
            page="/needs",
        )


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
    for known, incidents in snapshot.incidents.items():
        view = snapshot.view(known)
        for incident in incidents:
            xid = Xid.parse(incident.gid)
            transaction = incident.gid if xid is None else xid.transaction
            yield AttentionItem(
                kind=str(incident.kind or "quarantined"),
                subject=transaction,
                where=incident.participant,
                since_ms=incident.noticed_ms,
                evidence=incident.evidence,
                next=_choose_next_step(incident),
                page=f"/transactions/{transaction}",
                description=None if view is None else view.description,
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
                description=view.description,
            )


def _choose_next_step(incident: Incident) -> str:
    if incident.kind is None:
        return "Compare the databases, then give the branch the same outcome as the others."
    if is_repaired(incident):
        return "Acknowledge the incident."
    return "Compare the databases, repair them manually, then acknowledge the incident."


def _saga_item(saga: StuckSaga, poll: PollResult) -> AttentionItem:
    status = saga.status
    kind = classify_stuck(saga)
    root = poll.services.find_root(status)
    is_child = root.run != status.run
    since_ms = (status.due_ms if saga.is_unowned else status.parked_ms) or status.began_ms
    if_parked = _PARKED_LRA_NEXT_STEP if status.is_lra else _PARKED_NEXT_STEP
    next_step = _SAGA_NEXT_STEPS.get(kind) or find_next_step(status.parked) or if_parked
    if status.parked.startswith(RAISED_PAST_PIVOT):
        next_step = PAST_PIVOT_NEXT_STEP
    return AttentionItem(
        kind=kind,
        subject=status.saga,
        where=status.function,
        since_ms=min((operation.since_ms for operation in saga.failing), default=since_ms),
        evidence=explain_stuck(saga),
        next=next_step,
        page=get_saga_page(status.saga, status.run),
        failing=saga.failing,
        locks=poll.saga_locks.get(status.run, ()),
        service=poll.services.find_service(status),
        root=root.saga if is_child else "",
        root_page=get_saga_page(root.saga, root.run) if is_child else "",
    )
