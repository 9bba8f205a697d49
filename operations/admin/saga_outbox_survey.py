"""Count the rows of the saga outbox among the unfinished sagas. No clock or I/O.

Each saga with rows gets a status, so that due work, alerts and metrics treat it like one in the
log: a waiting start is *queued*, a waiting event has *woken* its saga, and a held row is *parked*.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2s

from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.saga_outbox_inspection import WaitingSagaRow
from syncpoint.saga.core.status import SagaActivity, SagaStatus
from syncpoint.saga.journal.monitor import StuckSaga
from syncpoint.saga.journal.workers import WorkerDirectory, list_workers

UNKNOWN_FUNCTION = "(unknown)"
"""The function of an event's saga, if that is neither unfinished nor waiting."""


def survey_rows(
    rows: Sequence[WaitingSagaRow],
    logged: Iterable[SagaStatus],
    workers: WorkerDirectory,
    at_ms: int,
) -> tuple[list[SagaStatus], list[StuckSaga]]:
    """Return a status for each saga that its rows hold up, and those that need an operator."""
    if not rows:
        return [], []
    in_log = {status.saga: status for status in logged}
    functions = {row.saga: row.name for row in rows if not row.is_event}
    functions |= {saga: status.function for saga, status in in_log.items()}
    statuses: dict[str, SagaStatus] = {}
    for row in rows:
        function = functions.get(row.saga, UNKNOWN_FUNCTION) if row.is_event else row.name
        # An event can commit shortly before its saga's start, and is then held for a moment.
        if row.problem and (row.is_final or at_ms - row.created_ms > workers.grace_ms):
            if row.saga not in statuses or not statuses[row.saga].parked:
                statuses[row.saga] = _create_status(row, function, is_held=True)
        elif not (row.problem or _is_counted(row, in_log.get(row.saga), workers, at_ms)):
            statuses.setdefault(row.saga, _create_status(row, function, is_held=False))
    stuck = [
        StuckSaga(status, (), not status.parked)
        for status in statuses.values()
        if status.parked or _lacks_worker(status, workers, at_ms)
    ]
    return list(statuses.values()), stuck


def _is_counted(
    row: WaitingSagaRow, logged: SagaStatus | None, workers: WorkerDirectory, at_ms: int
) -> bool:
    """Return whether the log already accounts for the work of a row."""
    if logged is None:
        return False
    return not row.is_event or logged.queued_since(at_ms, workers.alive) is not None


def _lacks_worker(status: SagaStatus, workers: WorkerDirectory, at_ms: int) -> bool:
    if not workers.is_unowned(status, at_ms):
        return False
    return status.function != UNKNOWN_FUNCTION or not any(
        not status.service or status.service in worker.services
        for heartbeat in workers.alive.values()
        for worker in list_workers(heartbeat)
    )


def _create_status(row: WaitingSagaRow, function: str, *, is_held: bool) -> SagaStatus:
    # A row has no run yet, but lists are keyed and paged by an id of that form.
    digest = blake2s(f"{row.database} {row.id}".encode(), digest_size=6).hexdigest()
    reason = f"a row is held in the saga outbox of {row.database}: {row.problem}"
    return SagaStatus(
        saga=row.saga,
        run=id_floor(row.created_ms)[: -len(digest)] + digest,
        function=function,
        began_ms=row.created_ms,
        service=row.service,
        is_queued=not row.is_event,
        activity=SagaActivity.PARKED if is_held else SagaActivity.WAITING,
        parked=reason if is_held else "",
        due_ms=None if is_held else row.due_ms,
        outbox=row.database,
    )
