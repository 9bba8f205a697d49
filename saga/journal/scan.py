"""List the runs that a worker's scan checks, without the queues of other services.

A *scan* is the periodic search for abandoned sagas; see `worker.scanner`. A waiting run has a
*due time* in the log, and the *queue* is the log's index of those times. All services
share that index, and a scan reads only one page of it, so another service's backlog could otherwise
hide this service's overdue runs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import cache
from itertools import dropwhile

from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.base import Heartbeat

from ..core.service import ServiceIdentity
from .store import BACKLOG_DUE_TIMES, get_service, get_service_name, iter_due_pages


class ScanListing[Function]:
    """Lists all runs without a due time, and the first page of the overdue ones.

    That page normally has runs of any function, so that a scan can report one that was renamed.
    While another service's run is first in the queue, it has only those of `functions`. The
    same holds behind the backlogs of limits, of which only the first run is listed.
    """

    def __init__(
        self,
        journal: Journal,
        functions: Mapping[str, Function],
        explain_foreign: Callable[[ServiceIdentity, Function], str],
    ) -> None:
        self._journal = journal
        self._functions = functions
        self._explain_foreign = explain_foreign
        self._own_from_ms = 0
        """The due time from which to list the runs of `functions`, or 0 to list all runs."""
        self._first_service = ""
        """The name of the other service whose run is first in the queue."""

    def is_behind_live_service(self, members: Iterable[Heartbeat]) -> bool:
        """Return whether the queue begins with the backlog of another service that has a worker."""
        return bool(self._first_service) and any(
            member.service == self._first_service
            and any(duty.startswith("sagas/") for duty in member.offers)
            for member in members
        )

    async def iter_pages(self, last_ms: int) -> AsyncIterator[Sequence[SagaRun]]:
        """Yield the pages of one scan. A run is overdue if it was due by `last_ms`."""
        if self._own_from_ms:
            head = await anext(iter_due_pages(self._journal, 1, last_ms, size=1))
            self._note_head(head)
            if self._own_from_ms and self._drop_foreign(head):
                yield head
        first_ms = self._own_from_ms
        async for page in iter_due_pages(self._journal, 0, 0 if first_ms else last_ms):
            yield self._drop_foreign(page)
            if overdue := [run for run in page if run.due_ms]:
                self._note_head(overdue)
                return  # the rest of the queue may be long
        if first_ms:
            page = await anext(iter_due_pages(self._journal, first_ms, last_ms, self._functions))
            rest = [*dropwhile(self.is_of_other_named_service, page)]
            if rest:
                self._own_from_ms = rest[0].due_ms
            else:
                self._own_from_ms = page[-1].due_ms if len(page) == PAGE_SIZE else last_ms
            yield rest

    def is_of_other_named_service(self, run: SagaRun) -> bool:
        """Return whether a run belongs to another service, and that service has a name."""
        service = get_service(run)
        return service is not None and bool(service.name) and self._is_foreign(service)

    def _is_foreign(self, service: ServiceIdentity | None) -> bool:
        return service is not None and all(
            self._explain_foreign(service, function) for function in self._functions.values()
        )

    def _note_head(self, overdue: Sequence[SagaRun]) -> None:
        is_foreign = bool(overdue) and (
            self.is_of_other_named_service(overdue[0]) or not self._drop_foreign(overdue[:1])
        )
        if overdue and overdue[0].due_ms in BACKLOG_DUE_TIMES:
            self._own_from_ms = max(self._own_from_ms, BACKLOG_DUE_TIMES.stop)
        else:
            self._own_from_ms = max(self._own_from_ms, 1) if is_foreign else 0
        self._first_service = get_service_name(overdue[0]) if is_foreign else ""

    def _drop_foreign(self, runs: Sequence[SagaRun]) -> list[SagaRun]:
        """Omit the queued runs of which neither the function nor the service is known here."""
        is_foreign = cache(self._is_foreign)
        return [
            run
            for run in runs
            if not run.due_ms
            or run.start.definition in self._functions
            or not is_foreign(get_service(run))
        ]
