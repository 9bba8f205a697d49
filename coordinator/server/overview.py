"""The cluster overview: in-doubt transactions, members, participants and alerts.

Built from the latest poll, without any I/O.
"""

from __future__ import annotations

from collections.abc import Iterator

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import Engine, now_ms
from syncpoint.coordinator.engine.measures import Times
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.log.incidents import incident_kind, is_restore
from syncpoint.coordinator.model import id_time_ms
from syncpoint.coordinator.operating.picture import State, View, shown_age
from syncpoint.coordinator.participant import Slotted
from syncpoint.coordinator.server.answers import Alert, LogStatus, Overview, Participant
from syncpoint.coordinator.server.history import quantile
from syncpoint.coordinator.server.members import members
from syncpoint.coordinator.server.reading import listed
from syncpoint.coordinator.server.watcher import Sight, Watcher

SLOTS_SHARE_MOST = 0.8
LOG_SECONDS_MOST = 0.5
IN_DOUBT_SECONDS_MOST = 60.0
LONGEST_MOST = 6


def overview(coordinator: Coordinator, poller: Watcher, obstacle: str) -> Overview:
    """Build the overview; `obstacle` is why the daemon is not operational, or empty."""
    poll = poller.sight
    summaries = participants(coordinator, poll)
    log = _log_status(coordinator, poll)
    incidents = [] if poll.picture is None else poll.picture.server_incidents
    alerts = [
        *map(_of_server_incident, incidents),
        *_of_daemon(poll, obstacle),
        *_of_transactions(poll),
        *_of_participants(summaries),
        *_of_log(log),
    ]
    oldest = poll.oldest_in_doubt
    return Overview(
        cluster=coordinator.cluster,
        at_ms=now_ms(),
        healthy=not alerts,
        alerts=alerts,
        counts=poll.counts,
        needs=poll.counts[State.NEEDS_PERSON] + len(poll.parked) + len(incidents),
        oldest_in_doubt=None if oldest is None else listed(oldest),
        longest=[listed(view) for view in _longest(poll)],
        participants=summaries,
        members=members(coordinator, poll),
        log=log,
        spans=list(poller.history.spans),
    )


def _longest(poll: Sight) -> list[View]:
    states = (State.NEEDS_PERSON, State.IN_DOUBT, State.IN_FLIGHT)
    views: list[View] = []
    for state in states:
        views += poll.oldest(state, LONGEST_MOST - len(views))
    return views


def participants(coordinator: Coordinator, poll: Sight) -> list[Participant]:
    """Return the status of every configured participant, ordered by name."""
    open_participants = {} if coordinator.is_closed else coordinator.engine().participants
    unreachable = coordinator.unreachable if poll.picture is None else poll.picture.unreachable
    summaries = []
    for participant in sorted(coordinator.participants, key=lambda participant: participant.name):
        opened = open_participants.get(participant.name)
        slots = opened.prepared_slots if isinstance(opened, Slotted) else None
        oldest = poll.oldest_left(participant.name)
        summaries.append(
            Participant(
                participant=participant.name,
                kind=type(participant).__name__,
                why_away=unreachable.get(participant.name, "" if opened else "it is not open yet"),
                in_doubt=poll.left[participant.name],
                oldest_seconds=None if oldest is None else oldest.age_seconds,
                slots_used=None if slots is None else slots[0],
                slots=None if slots is None else slots[1],
            )
        )
    return summaries


def _log_status(coordinator: Coordinator, poll: Sight) -> LogStatus:
    stats = coordinator.measures
    engine: Engine | None = None if coordinator.is_closed else coordinator.engine()
    counts = (stats.log.get("read") or Times()).counts
    return LogStatus(
        coordinator.log_url.partition(":")[0],
        quantile(counts, 0.5),
        quantile(counts, 0.99),
        sum(stats.log_failures.values()),
        0 if poll.picture is None else len(poll.picture.unreadable),
        0 if engine is None else id_time_ms(engine.horizon),
    )


def _of_daemon(poll: Sight, obstacle: str) -> Iterator[Alert]:
    if problem := obstacle or poll.problem:
        yield Alert("not looking", f"This page shows old data: {problem}", "/", grave=True)


def _of_server_incident(incident: Incident) -> Alert:
    kind = incident_kind(incident)
    return Alert(kind, f"{incident.participant} was {kind}", "/needs", grave=is_restore(incident))


def _of_transactions(poll: Sight) -> Iterator[Alert]:
    for count, noun in (
        (poll.counts[State.NEEDS_PERSON], "transaction"),
        (len(poll.parked), "saga"),
    ):
        if count:
            text = f"{count} {noun}{'s need' if count > 1 else ' needs'} attention"
            yield Alert("needs a person", text, "/needs", grave=True)
    oldest = poll.oldest_in_doubt
    if oldest is not None and oldest.age_seconds > IN_DOUBT_SECONDS_MOST:
        text = f"The oldest transaction in doubt began {shown_age(oldest.age_seconds)} ago"
        yield Alert("in doubt for long", text, f"/transactions/{oldest.transaction}")


def _of_participants(summaries: list[Participant]) -> Iterator[Alert]:
    for summary in summaries:
        if summary.why_away:
            text = f"{summary.participant} cannot be reached: {summary.why_away}"
            yield Alert("participant away", text, "/participants", grave=True)
        if summary.slots and (summary.slots_used or 0) > SLOTS_SHARE_MOST * summary.slots:
            text = f"{summary.participant} has {summary.slots_used} of {summary.slots} slots taken"
            yield Alert("slots", text, "/participants")


def _of_log(log: LogStatus) -> Iterator[Alert]:
    if (log.median_seconds or 0) > LOG_SECONDS_MOST:
        yield Alert("log slow", f"The decision log answers in {log.median_seconds:.1f} s", "/")
    if log.unreadable:
        text = f"{log.unreadable} records of the decision log cannot be read"
        yield Alert("unreadable", text, "/needs", grave=True)
