"""Write rows of the saga outbox to the log, so that a repeat has no further effect.

A start is written under its saga's id, which the log accepts once and retains after the purge, also
if the sender generated it. An event has a key, by which the journal recognizes it. Every worker
appends an event only after the saga's earlier rows, so concurrent workers keep the order.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import (
    LogUnavailable,
    NoSuchSaga,
    PayloadCodecError,
    ProtocolError,
    TransactionError,
)
from syncpoint.coordinator.log.journal import MAX_ENTRY_BYTES, Journal, SagaUndecided
from syncpoint.coordinator.log.retention import SAGA_SETTINGS
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.coordinator.runtime.payloads import is_encoded
from syncpoint.coordinator.saga_outbox import Hold, RowKind, SagaOutboxRow

from ..core.model import EventSent
from ..journal import envelopes, outbox_rows, starts, store
from ..journal.retention import read_start_record
from ..registry import SagaRegistry
from .clock import WorkerClock
from .discovery.queue import WorkQueue
from .event_delivery import EventDeliveries, Recipient

MAX_EVENT_BYTES = MAX_ENTRY_BYTES // 2
"""The size of the events that share one entry, which a payload codec may enlarge."""
VISIBILITY_WAIT = 0.5

CONFLICT = "a saga with this id exists, with another function, service, arguments or context"
NO_SAGA = "the event's service has no saga with this id"
UNDECODED = "the worker lacks the payload codec or the key of the row or of its saga"
UNREADABLE = "the row or its saga is damaged, or a newer version of Syncpoint wrote it"
UNFINISHED = "a transaction that stored the row or started its saga has not finished"
BEHIND = "an earlier row of its saga is held"


@dataclass
class BatchResult:
    """What became of a batch. A row that is neither moved nor held is left as it is.

    Attributes:
        undecoded_senders: Other services, whose rows need a codec that this worker lacks.
        error: Why some rows were left, such as an outage of the log.
    """

    moved: list[SagaOutboxRow] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    undecoded_senders: set[str] = field(default_factory=set)
    error: BaseException | None = None


class _RowHeld(Exception):
    """The rows of a write cannot be moved. The argument is the problem."""


@dataclass(eq=False, repr=False)
class OutboxWriter:
    """Writes batches of rows for one engine. The rows of different sagas do not wait in line."""

    _engine: TransactionEngine
    _registry: SagaRegistry
    _journal: Journal
    _clock: WorkerClock
    _queue: WorkQueue
    _deliveries: EventDeliveries

    async def write(
        self, rows: Iterable[SagaOutboxRow], last_read: Mapping[str, int]
    ) -> BatchResult:
        """Write the rows. `last_read` has a row's id for each saga id with unread rows after it."""
        result = BatchResult()
        await self._engine.retention.record(*SAGA_SETTINGS)
        groups = [self._write_group(group, last_read, result) for group in _group_by_saga(rows)]
        for error in await asyncio.gather(*groups, return_exceptions=True):
            result.error = result.error or error
        return result

    async def _write_group(
        self, rows: Sequence[SagaOutboxRow], last_read: Mapping[str, int], result: BatchResult
    ) -> None:
        """Write the rows of one saga in order, up to the first one that may succeed later."""
        last_id = min(last_read.get(row.saga, inf) for row in rows)
        in_order = [row for row in rows if row.kind != RowKind.EVENT or row.id <= last_id]
        result.holds += [Hold(row, BEHIND) for row in rows[len(in_order) :]]
        writes = _split_into_writes(self._drop_unreadable(in_order, result))
        for position, written in enumerate(writes):
            problem = await self._try_write(written)
            sender = written[0].service
            if not problem:
                result.moved += written
            elif problem == UNDECODED and sender and not self._registry.services.has_name(sender):
                result.undecoded_senders.add(sender)  # its own workers may have the key
                return
            else:
                result.holds += [Hold(row, problem, problem == CONFLICT) for row in written]
                if problem != CONFLICT:
                    later = (row for write in writes[position + 1 :] for row in write)
                    result.holds += [Hold(row, BEHIND) for row in later]
                    return

    def _drop_unreadable(
        self, rows: Iterable[SagaOutboxRow], result: BatchResult
    ) -> list[SagaOutboxRow]:
        """Hold the damaged rows, for which the later events of their saga must not wait."""
        readable = []
        for row in rows:
            try:
                outbox_rows.check_row(self._engine.payloads, row)
            except PayloadCodecError:
                pass  # another worker may have the key
            except ValueError:
                result.holds.append(Hold(row, UNREADABLE))
                continue
            readable.append(row)
        return readable

    async def _try_write(self, rows: Sequence[SagaOutboxRow]) -> str:
        """Write a start or some events. Return the problem, or an empty string."""
        write: Callable[[Journal], Awaitable[None]] = (
            partial(self._write_events, rows)
            if rows[0].kind == RowKind.EVENT
            else partial(self._write_start, rows[0])
        )
        try:
            if is_encoded(rows[0].payload):
                await write(self._journal)
            else:
                await envelopes.write_plain_if_possible(self._journal, write)
        except _RowHeld as held:
            return str(held)
        except NoSuchSaga:
            return NO_SAGA
        except PayloadCodecError:
            return UNDECODED
        except ValueError, ProtocolError:
            return UNREADABLE
        except LogUnavailable as error:
            if not any(isinstance(each, SagaUndecided) for each in (error, error.__cause__)):
                raise
            return UNFINISHED
        return ""

    async def _write_start(self, row: SagaOutboxRow, journal: Journal) -> None:
        body = outbox_rows.decode_start(self._engine.payloads, row)
        services = self._registry.services
        is_own = services.has_name(row.target_service) or not row.target_service
        saga = self._registry.find_saga(row.name) if is_own else None

        def explain_foreign(recorded: SagaStart) -> str:
            if saga is None:
                return starts.explain_other_service(recorded, row.target_service)
            return services.explain_foreign(read_start_record(recorded).service, saga)

        def generate_run() -> RunId:
            return self._clock.dated(RunId(self._engine.ids.generate()))

        # One attempt, since the next round repeats it without delaying the other rows.
        start, recorded, foreign = await starts.write_under_free_id(
            journal, row.name, row.saga, body, generate_run, explain_foreign, seconds=0
        )
        if recorded.run == start.run:
            self._queue.on_enqueued(start)
            return
        try:
            starts.check_same_saga(recorded, start, foreign)
        except PayloadCodecError:
            raise
        except TransactionError:  # its text has the arguments
            raise _RowHeld(CONFLICT) from None

    async def _write_events(self, rows: Sequence[SagaOutboxRow], journal: Journal) -> None:
        events = [outbox_rows.decode_event(self._engine.payloads, row) for row in rows]
        commits = {event.after for event in events if event.after}
        if commits and await self._engine.visibility.wait(commits, VISIBILITY_WAIT):
            raise _RowHeld(UNFINISHED)
        run = await store.resolve_saga_id(journal, rows[0].saga, rows[0].service)
        await self._deliveries.deliver_before([run.start.run])
        sent: tuple[EventSent, ...] = tuple(event.sent for event in events)
        await self._deliveries.append(journal, Recipient(run.start.saga, run.start.run, sent))


def list_saga_ids(row: SagaOutboxRow) -> tuple[str, str]:
    """Return the ids by which a row may name its saga: the given one, and that with the service."""
    service = row.service if row.kind == RowKind.EVENT else row.target_service
    return row.saga, f"{row.saga}@{service}"


def _group_by_saga(rows: Iterable[SagaOutboxRow]) -> list[list[SagaOutboxRow]]:
    """Return each saga's rows in order. A start that committed first may have the later id."""
    ordered = sorted(rows, key=lambda row: (row.kind == RowKind.EVENT, row.id))
    plain_ids = {scoped: plain for plain, scoped in map(list_saga_ids, ordered)}
    groups = defaultdict[str, list[SagaOutboxRow]](list)
    for row in ordered:
        groups[plain_ids.get(row.saga, row.saga)].append(row)
    return list(groups.values())


def _split_into_writes(rows: Iterable[SagaOutboxRow]) -> list[list[SagaOutboxRow]]:
    """Give each start a write of its own, and let consecutive events share an entry."""
    writes: list[list[SagaOutboxRow]] = []
    previous = None
    size = 0
    for row in rows:
        address = row.kind, row.saga, row.service, is_encoded(row.payload)
        size += len(row.payload)
        if row.kind != RowKind.EVENT or address != previous or size > MAX_EVENT_BYTES:
            writes.append([])
            size = len(row.payload)
        writes[-1].append(row)
        previous = address
    return writes
