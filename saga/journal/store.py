"""Look up sagas, read their journals, and append operator actions and external events to them."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from syncpoint.coordinator.errors import (
    ConfigurationError,
    IdempotencyKeyConflict,
    LogUnavailable,
    NoSuchSaga,
    PayloadCodecError,
    ProtocolError,
    SagaEnded,
    TransactionError,
    invalid_data_error,
)
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.journal import INDEFINITELY, Journal, SagaRun, get_run
from syncpoint.coordinator.model import (
    RunId,
    SagaStart,
    TransactionId,
    id_floor,
    id_time_ms,
    parse_transaction_id,
)
from syncpoint.coordinator.runtime.payloads import NOT_DECODED, is_encoded
from syncpoint.coordinator.runtime.scheduling import now_ms

from ..core import interventions
from ..core.failing import FailingOperation
from ..core.interventions import InterventionResult
from ..core.model import (
    CHILD_STEP_PREFIX,
    REMOTE_STEP_PREFIX,
    CancelRequested,
    CompensationCause,
    EventSent,
    JournalEntry,
    JournalEvent,
    OwnerChanged,
    SagaCompensating,
    SagaFinished,
    SagaState,
    WriterToken,
)
from ..core.service import ServiceIdentity
from ..core.state import SagaJournalState
from ..core.timeline import Timeline, read_timeline
from ..serialization.event_values import check_event_name, encode_event
from . import codec, envelopes
from .envelopes import JournalOutline

ENTRIES_PER_READ = 500

DUE_AT_EVENT, DUE_AT_DEPLOY, DUE_AT_INTERVENTION = range(INDEFINITELY - 2, INDEFINITELY + 1)
"""The due times of sagas without a timer, which differ so that each kind can be listed.

A saga waits for an event, is parked in its function, which new code may fix, or is parked in a
step or compensation.
"""

PARKED_DUE_TIMES = range(2**62, DUE_AT_EVENT)
"""The due times of sagas with a parked step and a timer: the range's start plus the timer's time.

Monitors would take a saga with an ordinary due time for a sleeping one, and not read its journal.
"""

PASSED_ON = 1
"""The due time of a saga that a scan has passed on. It precedes all new work."""

BACKLOG_DUE_TIMES = range(2, 2**32 - 1)
"""The due times of sagas that wait for a limit, one per key; see the worker's `backlog.py`."""

WOKEN_AHEAD = BACKLOG_DUE_TIMES.stop
"""The due time of a saga with a head start that is woken or passed on. It precedes all new work.

Like the due time of a backlog, it is not a real time.
"""


def get_ahead_ms(run: SagaRun) -> int:
    """Return a saga's head start, or 0 if it has none or its start record is unreadable."""
    try:
        return envelopes.outline_start(run.start).ahead_ms
    except ValueError:
        return 0


def advance_due_time(run: SagaRun, due_ms: int) -> int:
    """Return the time to store for a due saga: `due_ms`, less any head start. Idempotent."""
    if not get_ahead_ms(run):
        return due_ms
    if run.entries or due_ms == PASSED_ON:
        return WOKEN_AHEAD
    body = envelopes.outline_start(run.start)
    started_ms = max(id_time_ms(TransactionId(run.start.run)), body.at_ms)
    return min(due_ms, max(started_ms - body.ahead_ms, WOKEN_AHEAD + 1))


def choose_idle_due_time(state: SagaJournalState, until_ms: float) -> int:
    """Return the due time with which to unload a saga whose next timer is at `until_ms`."""
    has_timer = until_ms < PARKED_DUE_TIMES.stop - PARKED_DUE_TIMES.start
    if state.cause is not None:
        return DUE_AT_INTERVENTION
    if state.parked_steps:
        return PARKED_DUE_TIMES.start + int(until_ms) if has_timer else DUE_AT_INTERVENTION
    return int(until_ms) if has_timer else DUE_AT_EVENT


async def iter_due_pages(
    journal: Journal,
    first_ms: int,
    last_ms: int,
    functions: Collection[str] | None = None,
    size: int = 0,
) -> AsyncIterator[Sequence[SagaRun]]:
    """Yield the unfinished runs with a due time in this range. A run without one counts as 0."""
    size = size or PAGE_SIZE
    after = SagaRun(SagaStart("", RunId(id_floor(0)), ""), due_ms=first_ms) if first_ms else None
    while True:
        page = await journal.runnable_sagas(last_ms, after, size, definitions=functions)
        yield page
        if len(page) < size:
            return
        after = page[-1]


async def find_run(journal: Journal, saga: str) -> SagaRun | None:
    """Return the run with this saga id, even if it has been purged."""
    run, purged = await asyncio.gather(journal.find_saga(saga), journal.forgotten_saga(saga))
    return run or purged


async def find_saga_or_run(journal: Journal, text: str) -> SagaRun | None:
    """Return the run with this saga id or, if there is none, with this run id."""
    if (run := await journal.find_saga(text)) is not None:
        return run
    try:
        run_id = RunId(parse_transaction_id(text))
    except ValueError:
        return None
    return await get_run(journal, run_id)


async def resolve_saga_id(journal: Journal, saga: str, service: str) -> SagaRun:
    """Return the run, possibly purged, that a saga id refers to for the calling service.

    Ids are scoped by service. `service` is the caller's name, or empty. Another service's saga is
    addressed as ID@SERVICE.

    Raises:
        NoSuchSaga: There is no such saga, or it belongs to another service.
    """
    if service and (own := await find_run(journal, f"{saga}@{service}")):
        return own
    plain_id, _, suffix = saga.rpartition("@")
    run = await find_run(journal, saga)
    owner = ""
    if run is not None:
        owner = get_service_name(run)
        if not service or owner in ("", service, suffix):
            return run
    elif (
        plain_id and (run := await find_run(journal, plain_id)) and get_service_name(run) == suffix
    ):
        return run
    if owner:
        message = (
            f"{saga} belongs to service {owner}, and this is {service}: use the id {saga}@{owner}"
        )
        raise NoSuchSaga(saga, message)
    raise NoSuchSaga(saga)


def get_service_name(run: SagaRun) -> str:
    """Return the name of the service that owns a saga, or an empty string."""
    service = get_service(run)
    return "" if service is None else service.name


def get_service(run: SagaRun) -> ServiceIdentity | None:
    """Return the service that owns a saga, or None if that is unrecorded or unreadable."""
    if not run.start.body:
        return None
    try:
        return envelopes.outline_start(run.start).service
    except ValueError:
        return None


async def read_entries(journal: Journal, run: RunId, first: int = 0) -> list[JournalEntry]:
    """Read all entries from number `first` on.

    Raises:
        LogUnavailable: The log did not respond.
        ValueError: An entry is damaged or too new.
    """
    entries: list[JournalEntry] = []
    while True:
        page = await journal.entries(run, first + len(entries), ENTRIES_PER_READ)
        for data in page:
            entries.append(codec.decode_entry(data, run=run, number=first + len(entries)))
        if len(page) < ENTRIES_PER_READ:
            return entries


async def read_outline(journal: Journal, run: RunId) -> envelopes.JournalOutline:
    """Read the state of a saga without decoding its payloads.

    Raises:
        LogUnavailable: The log did not respond.
        ValueError: An entry is damaged.
    """
    outlines: list[envelopes.JournalOutline] = []
    while page := await journal.entries(run, len(outlines), ENTRIES_PER_READ):
        for data in page:
            outlines.append(envelopes.outline_entry(data, run, len(outlines)))
    return envelopes.merge_outlines(outlines)


async def read_state(journal: Journal, run: SagaRun) -> SagaJournalState:
    """Read and fold a saga's whole journal.

    Raises:
        LogUnavailable: The log did not respond.
        ValueError: The journal is damaged, too new or encoded.
        ProtocolError: The journal is inconsistent.
    """
    if is_encoded(run.start.body):  # an event must not be appended in plain text
        raise PayloadCodecError(f"saga {run.start.saga} {NOT_DECODED}")
    return SagaJournalState.from_entries(await read_entries(journal, run.start.run))


async def read_termination(journal: Journal, run: SagaRun) -> JournalEntry | None:
    """Return a terminated saga's last entry, which is readable even if the others are not."""
    if run.ended_ms is None or not run.entries:
        return None
    try:
        entries = await read_entries(journal, run.start.run, run.entries - 1)
    except ValueError:
        return None
    last = entries[0].events[-1] if entries and entries[0].events else None
    return entries[0] if isinstance(last, SagaFinished) and last.terminated is not None else None


async def catch_up(journal: Journal, run: SagaRun, state: SagaJournalState) -> None:
    """Apply new entries to `state`; only the termination, if there is one and they are unreadable.

    Raises:
        LogUnavailable: The log did not respond.
        ValueError: An entry is damaged, too new or encoded.
    """
    try:
        state.apply_entries(await read_entries(journal, run.start.run, state.entries))
    except ValueError, ProtocolError:
        if (last := await read_termination(journal, run)) is None:
            raise
        state.apply_entries([last])


async def append_events(
    journal: Journal,
    run: RunId,
    number: int,
    events: tuple[JournalEvent, ...],
    clock: Callable[[], int] = now_ms,
) -> bool:
    """Write events as entry `number`; return False if it is taken. Raises `LogUnavailable`."""
    # A new token tells this write from another process's entry with the same events and time.
    entry = JournalEntry(WriterToken(secrets.token_hex(8)), clock(), events)
    data = codec.encode_entry(entry, run=run, number=number)
    ended_ms = entry.clock_ms if isinstance(events[-1], SagaFinished) else None
    return await journal.append(run, number, data, ended_ms=ended_ms) == data


async def intervene(
    journal: Journal,
    saga: str,
    validate: Callable[[SagaJournalState], InterventionResult],
    clock: Callable[[], int] = now_ms,
) -> InterventionResult | None:
    """Validate an intervention and append its event. Return None if the saga does not exist.

    `validate` is called again if another entry is appended concurrently.

    Raises:
        LogUnavailable: The event may or may not be recorded. Check the saga and retry.
    """
    while run := await journal.find_saga(saga):
        state = await read_state(journal, run)
        result = await end_if_unstarted(journal, run, state, validate(state))
        if result.event is None:
            return result
        # The entry's number is taken if the journal has changed since the validation.
        if await append_intervention(journal, run, state.entries, result, clock):
            return result
    return None


async def end_if_unstarted(
    journal: Journal, run: SagaRun, state: SagaJournalState, result: InterventionResult
) -> InterventionResult:
    """Make a cancellation end a saga that has never had an owner. Return other results unchanged.

    A worker calls no step before its `OwnerChanged` is durable, and releases the saga if another
    entry takes that place. So a concurrent claim either loses, or makes the caller validate again.
    """
    request = result.event
    if not isinstance(request, CancelRequested) or state.steps or codec.is_lra(run.start):
        return result
    entries = await read_entries(journal, run.start.run) if state.entries else []
    if any(isinstance(event, OwnerChanged) for entry in entries for event in entry.events):
        return result
    cause = CompensationCause("Cancelled", f"{request.by}: {request.reason}")
    return msgspec.structs.replace(
        result,
        message="has been cancelled before it started",
        companions=(request, SagaCompensating(cause)),
        event=SagaFinished(SagaState.COMPENSATED, cause=cause),
    )


async def append_intervention(
    journal: Journal,
    run: SagaRun,
    number: int,
    result: InterventionResult,
    clock: Callable[[], int] = now_ms,
) -> bool:
    """Like `append_events`, and wake the parent of a child that the intervention ends."""

    async def wake_if_ending() -> None:
        if isinstance(result.event, SagaFinished):
            with suppress(LogUnavailable, ValueError):  # the parent also has a due time
                await wake_parent(journal, run.start, clock)

    await wake_if_ending()  # also before the write, whose response may be lost
    is_written = await append_events(journal, run.start.run, number, result.events, clock)
    if is_written:
        await wake_if_ending()
    return is_written


def is_called_child(saga: str) -> bool:
    """Return whether a saga id has the form that a saga function gives to a child that it calls."""
    return f"/{CHILD_STEP_PREFIX}" in saga


def is_remote_child(saga: str) -> bool:
    """Return whether a saga id is that of a child which another service's saga function calls."""
    return f"/{REMOTE_STEP_PREFIX}" in saga


async def wake_parent(journal: Journal, child: SagaStart, clock: Callable[[], int] = now_ms) -> str:
    """Make the unloaded saga that called a child runnable; return its id, or an empty string.

    A parent in another service goes into the queue. Without a due time, the scans of all services
    would list it for as long as its own is down or busy.

    Raises:
        LogUnavailable: Calling again is safe.
    """
    if not is_called_child(child.saga):
        return ""
    if (link := envelopes.outline_start(child).parent) is not None:
        parent = await journal.find_saga(link.saga)
    else:  # the link is encoded, but the child's id begins with its parent's run
        parent = await find_saga_or_run(journal, child.saga.partition("/")[0])
    if parent is None or parent.ended_ms is not None:
        return ""
    has_due_time = BACKLOG_DUE_TIMES.stop <= parent.due_ms <= DUE_AT_EVENT
    due_ms = (
        advance_due_time(parent, clock()) if has_due_time and is_remote_child(child.saga) else 0
    )
    if parent.due_ms > due_ms:
        await journal.set_due_time(parent.start.run, parent.entries, due_ms)
    return parent.start.saga


# Timelines, as far as they are readable without the payload codec.


async def read_summary(journal: Journal, run: SagaRun, parked_notice: str = "parked") -> Timeline:
    """Return a saga's timeline for lists and counts; raise `ValueError` if it is unreadable."""
    with suppress(PayloadCodecError):
        if not is_encoded(run.start.body):
            return read_timeline(await read_entries(journal, run.start.run))
    return outline_timeline(await read_outline(journal, run.start.run), parked_notice)


def note_enqueued(timeline: Timeline, run: SagaRun) -> Timeline:
    """Set `queued_ms` in the timeline of an enqueued saga that no worker has picked up."""
    was_owned = timeline.owner or timeline.owners or timeline.unloaded
    if was_owned or timeline.ended_ms or timeline.parked or (timeline.encoded and run.entries):
        return timeline
    if run.due_ms > PASSED_ON and not run.entries and not get_ahead_ms(run):
        timeline.queued_ms = run.due_ms
    else:  # an event or a cancellation has removed its due time, or a head start moved it
        with suppress(ValueError):
            if (body := envelopes.outline_start(run.start)).enqueued is not None:
                timeline.queued_ms = max(body.at_ms, id_time_ms(TransactionId(run.start.run)))
    if (timeline.queued_ms or 0) > now_ms():
        timeline.until_ms = timeline.queued_ms
    return timeline


def outline_timeline(outline: JournalOutline, parked_notice: str) -> Timeline:
    """Build the timeline of an encoded journal from its outline."""
    return Timeline(
        outline.state or SagaState.RUNNING,
        owner=outline.owner or "",
        ended_ms=outline.ended_ms,
        parked=parked_notice if outline.is_parked else "",
        encoded=True,
        is_idle=bool(outline.is_idle),
        unloaded=bool(outline.is_idle) and outline.owner == "",
        failing_operations=outline_failures(outline),
    )


def outline_failures(outline: JournalOutline) -> list[FailingOperation]:
    """Return the failures since an operation last ended, as one operation without a name."""
    times = outline.failed_ms
    operation = "compensation" if outline.state is SagaState.COMPENSATING else "step"
    return (
        [FailingOperation("", "", operation, len(times), "", times[0], times[-1])] if times else []
    )


# External events, such as a payment or an approval.

MAX_KEY_CHARACTERS = 500
RETRY_INTERVAL = 0.1


def create_event(name: str, value: object, key: str | None, by: str) -> EventSent:
    """Create the journal event for an external event, with a random key if none is given.

    Raises:
        ConfigurationError: The name or the key is invalid.
        TransactionError: The value cannot be recorded.
    """
    check_event_name(name)
    if key is not None and not (isinstance(key, str) and 0 < len(key) <= MAX_KEY_CHARACTERS):
        raise invalid_data_error(
            f"event {name}: key is {key!r:.80}: give text of 1 to {MAX_KEY_CHARACTERS} characters, "
            "such as the id of the request that brought it"
        )
    data = encode_event(name, value)
    return EventSent(name, key or secrets.token_hex(8), data, by)


def parse_event_value(text: str) -> Any:
    """Parse user input as JSON, or else as text. Raises `ConfigurationError` for malformed JSON."""
    try:
        return msgspec.json.decode(text)
    except ValueError as error:
        if text.lstrip()[:1] in tuple('{["'):
            # The text is not quoted: it may hold a secret, and the daemon audits this message.
            raise ConfigurationError(
                f"the value looks like JSON but is invalid ({error}): fix it, and protect it from "
                f'the shell with single quotes, as in \'{{"by": "ada"}}\''
            ) from error
        return text


async def send_event(
    journal: Journal, saga: str, sent: EventSent, seconds: float, clock: Callable[[], int] = now_ms
) -> None:
    """Append an event to the journal of the saga that has this id in the log.

    The owning process finds the event there. The journal also identifies duplicates, so retrying
    after a lost response is safe. The saga function receives events in journal order, and each
    receipt is recorded before its consequences.

    Raises:
        NoSuchSaga: The saga does not exist.
        SagaEnded: The saga no longer accepts events.
        IdempotencyKeyConflict: The key was already used with a different value.
        TransactionError: The value does not match the type that the saga waits for.
        LogUnavailable: The log did not confirm within `seconds`. The event may have been sent.
    """

    def validate(state: SagaJournalState) -> InterventionResult:
        return interventions.send(state, sent)

    deadline_ms = now_ms() + 1000 * seconds
    while True:
        try:
            result = await intervene(journal, saga, validate, clock)
            break
        except LogUnavailable as error:
            if now_ms() > deadline_ms:
                raise LogUnavailable(
                    f"the log did not confirm event {sent.name} for saga {saga} ({error}): send "
                    "it again with the same key, and it is delivered once"
                ) from error
        await asyncio.sleep(RETRY_INTERVAL)
    if result is None:
        if await journal.forgotten_saga(saga) is not None:
            raise purged_saga_error(saga)
        raise NoSuchSaga(saga)
    raise_if_rejected(saga, sent, result)


def purged_saga_error(saga: str) -> SagaEnded:
    """Return the error for an event that is sent to a purged saga."""
    return SagaEnded(saga, "has ended: it no longer accepts events")


def raise_if_rejected(saga: str, sent: EventSent, result: InterventionResult) -> None:
    """Raise the error that tells the sender why a saga does not take its event."""
    if result.is_too_late:
        raise SagaEnded(saga, result.message)
    if result.is_key_conflict:
        raise IdempotencyKeyConflict(f"saga {saga} {result.message}", key=sent.key)
    if result.is_rejected:
        raise TransactionError(f"saga {saga} {result.message}")
