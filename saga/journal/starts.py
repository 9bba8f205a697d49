"""Build, write and compare start records, also for callers that lack the saga function.

An enqueued saga is a start record without an entry, stored with the time at which it is due.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from math import ceil
from typing import Any

import msgspec
from uuid_utils import uuid7

from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogFull,
    LogUnavailable,
    PayloadCodecError,
    TransactionError,
    invalid_data_error,
)
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId, id_time_ms
from syncpoint.coordinator.runtime.payloads import NOT_DECODED, is_encoded
from syncpoint.coordinator.values import stored

from ..core.model import EventValidated, JournalEntry
from ..core.service import ServiceIdentity, validate_name
from ..replay.context_variables import find_conflict
from ..serialization import values
from . import codec
from .retention import read_start_record
from .store import RETRY_INTERVAL, advance_due_time

MAX_SAGA_ID_BYTES = 512
MAX_AHEAD = timedelta(days=365)

ARGUMENTS = "", ""
"""Takes the place of an event's id in the `EventValidated` that holds validated arguments."""


def to_start_ms(at: datetime | timedelta | None, now_ms: int) -> int:
    """Convert a start time or a delay; 0 means now. Raises `ConfigurationError`."""
    if at is None:
        return 0
    if isinstance(at, timedelta):
        at_ms = now_ms + ceil(at.total_seconds() * 1000)
    elif isinstance(at, datetime) and at.utcoffset() is not None:
        at_ms = ceil(at.timestamp() * 1000)
    else:
        raise invalid_data_error(
            f"the start time is {at!r:.80}: give a datetime with a time zone, or a timedelta"
        )
    return at_ms if at_ms > now_ms else 0


def to_ahead_ms(ahead: timedelta) -> int:
    """Convert a head start. Raises `ConfigurationError`."""
    if not (isinstance(ahead, timedelta) and timedelta() <= ahead <= MAX_AHEAD):
        raise invalid_data_error(
            f"the head start is {ahead!r:.80}: give a timedelta of 0 to {MAX_AHEAD.days} days, "
            "such as timedelta(hours=1)"
        )
    return ceil(ahead / timedelta(milliseconds=1))


def build_input_record(
    name: str, arguments: Mapping[str, object] | None, service: str, at_ms: int, ahead_ms: int = 0
) -> codec.SagaStartRecord:
    """Return the start record of a saga that is enqueued by name. Raises `ConfigurationError`."""
    is_text = isinstance(name, str) and name.strip() and name.isprintable()
    if not is_text or name == codec.DELIVERY_FUNCTION:
        raise invalid_data_error(f"the saga's name is {name!r:.80}: give the name of its function")
    arguments = {} if arguments is None else arguments
    try:
        if not isinstance(arguments, Mapping) or not all(isinstance(k, str) for k in arguments):
            raise TypeError(f"they are a {type(arguments).__name__} without names as its keys")
        data = msgspec.json.encode(dict(arguments))
    except (TypeError, ValueError, RecursionError) as error:
        raise invalid_data_error(
            f"the arguments of saga {name} cannot be recorded ({error}): give a dict of JSON "
            "values by parameter name"
        ) from error
    return codec.SagaStartRecord(
        values.check_size(data, f"the input of {name}()"),
        values.digest(stored.parse(data)),
        ServiceIdentity(validate_name("service", service)) if service else None,
        enqueued=codec.Enqueued(at_ms, is_input=True),
        key_base="",
        ahead_ms=ahead_ms,
    )


def build_start(
    name: str, saga_id: str | None, run: RunId, body: codec.SagaStartRecord
) -> SagaStart:
    """Encode a start record, with a due time if it is enqueued."""
    due_ms = 0 if body.enqueued is None else get_started_ms(run, body)
    start = SagaStart(saga_id or run, run, name, codec.encode_start(body, run=run), due_ms)
    if body.ahead_ms and body.enqueued and not body.at_ms:
        return msgspec.structs.replace(start, due_ms=advance_due_time(SagaRun(start), due_ms))
    return start


def get_started_ms(run: str, body: codec.SagaStartRecord) -> int:
    """Return the time at which the saga function's clock and its timeout begin."""
    return max(id_time_ms(TransactionId(run)), body.at_ms)


def get_arguments(body: codec.SagaStartRecord, entries: Sequence[JournalEntry]) -> bytes:
    """Return the arguments with which to call the saga function."""
    if not body.is_input:
        return body.arguments
    for entry in entries:
        match entry.events:
            case (EventValidated(sent, value),) if sent == ARGUMENTS:
                return value
    given = values.InputArguments(body.arguments)
    given.optional = body.optional_arguments
    return given


def unconfirmed_start_error(start: SagaStart, seconds: float) -> LogUnavailable:
    """Return the error for a start that may or may not be recorded."""
    return LogUnavailable(
        f"the log did not confirm the start of saga {start.saga} within {seconds:g} s: start it "
        "again under the same id"
    )


async def write_start(journal: Journal, start: SagaStart, seconds: float) -> SagaStart:
    """Write a start record without an entry, and return the one that is stored under its id."""
    deadline = asyncio.get_running_loop().time() + seconds
    while True:
        try:
            return (await journal.start_saga(start)).start
        except LogUnavailable as error:
            if isinstance(error, LogFull):
                raise
            if asyncio.get_running_loop().time() > deadline:
                raise LogUnavailable(
                    f"the log did not confirm saga {start.saga} ({error}): enqueue it again under "
                    "the same id"
                ) from error
        await asyncio.sleep(RETRY_INTERVAL)


async def enqueue_by_name(
    journal: Journal,
    name: str,
    arguments: Mapping[str, object] | None = None,
    *,
    saga_id: str | None = None,
    service: str = "",
    at_ms: int = 0,
    ahead_ms: int = 0,
    seconds: float = 10.0,
) -> tuple[SagaStart, bool]:
    """Enqueue a saga; return the start record under its id, and whether this call wrote it.

    Raises:
        TransactionError: An argument is invalid, or the id belongs to a different saga.
        LogUnavailable: The log did not confirm within `seconds`. The saga may be enqueued.
    """
    body = build_input_record(name, arguments, service, at_ms, ahead_ms)
    saga_id = None if saga_id is None else validate_saga_id(saga_id)
    explain_foreign = partial(explain_other_service, service=service)
    start, recorded, reason = await write_under_free_id(
        journal, name, saga_id, body, lambda: RunId(str(uuid7())), explain_foreign, seconds=seconds
    )
    if recorded.run != start.run:
        check_same_saga(recorded, start, reason)
    return recorded, recorded.run == start.run


async def write_under_free_id(
    journal: Journal,
    name: str,
    saga_id: str | None,
    body: codec.SagaStartRecord,
    generate_run: Callable[[], RunId],
    explain_foreign: Callable[[SagaStart], str],
    *,
    seconds: float,
) -> tuple[SagaStart, SagaStart, str]:
    """Write a start under its id, or under ID@SERVICE if another service has that.

    Returns the start, the record that is stored under its id, and why that is another service's.
    """
    service = body.service.name if body.service else ""
    for candidate in (saga_id, f"{saga_id}@{service}"):
        start = build_start(name, candidate, generate_run(), body)
        recorded = await write_start(journal, start, seconds)
        reason = "" if recorded.run == start.run else explain_foreign(recorded)
        if not (reason and service):
            break
    return start, recorded, reason


def explain_other_service(recorded: SagaStart, service: str) -> str:
    """Return why a saga is not the named service's, or an empty string."""
    owner = read_start_record(recorded).service
    return "it has another name" if service and owner and owner.name not in ("", service) else ""


def validate_saga_id(saga_id: object) -> str:
    """Return the id, or raise `ConfigurationError`."""
    if not isinstance(saga_id, str):
        raise invalid_data_error(
            f"a saga's id is text, not {type(saga_id).__name__} ({saga_id!r:.80}): convert it, for "
            "instance with str()"
        )
    try:
        size = len(saga_id.encode())
    except UnicodeEncodeError:  # a lone surrogate
        size = 0
    if not 0 < size <= MAX_SAGA_ID_BYTES:
        raise invalid_data_error(
            f"a saga's id is text of 1 to {MAX_SAGA_ID_BYTES} bytes, not {saga_id!r:.80}"
        )
    return str(saga_id)


def check_same_saga(recorded_start: SagaStart, start: SagaStart, foreign_reason: str) -> None:
    """Raise `TransactionError` if the existing saga with this id differs from the requested one.

    `foreign_reason` is not empty if the existing saga belongs to another service.
    """
    existing = read_start_record(recorded_start)
    requested = codec.decode_start(start.body, run=start.run)
    if foreign_reason and existing.service and requested.service:
        raise TransactionError(
            f"saga {start.saga} already exists, started by {existing.service.display_name}, and "
            f"this is {requested.service.display_name} ({foreign_reason}): give each service a "
            "name with Sagas(coordinator, service=...), which gives it its own ids; if they are "
            f"one service, use Sagas(coordinator, formerly=[{existing.service.short_name!r}])"
        )
    if is_encoded(recorded_start.body):
        raise PayloadCodecError(
            f"saga {start.saga} exists already, and its arguments cannot be compared; it "
            f"{NOT_DECODED}, or give a new saga a new id"
        )
    kind = TransactionError
    fix = "give a new saga a new id"
    if existing.parent and existing.parent == requested.parent:
        # Parks the parent, since a deploy that edits the step must not undo a healthy child.
        kind = ConfigurationError
        fix = "an earlier attempt of this step started it, so pass the same values in every attempt"
    digest = existing.digest or requested.digest
    undigested = [stored.secrets_and_extras(body.arguments) for body in (existing, requested)]
    differs = stored.is_exact(existing.arguments) and undigested[0] != undigested[1]
    differs = differs or stored.differs_beyond_digest(existing.arguments, requested.arguments)
    differs = differs or digest != requested.digest
    if existing.is_input != requested.is_input:  # their digests are not comparable
        given, typed = (existing, requested) if existing.is_input else (requested, existing)
        differs = bool(existing.arguments) and not _agrees(
            stored.parse(given.arguments), stored.to_plain(typed.arguments, reveal_secrets=True)
        )
    if differs or recorded_start.definition != start.definition:
        arguments = stored.to_text(existing.arguments) or "other arguments, which have been purged"
        raise kind(
            f"saga {start.saga} already exists as {recorded_start.definition} with "
            f"{arguments:.200}, "
            f"and was to be started as {start.definition} with "
            f"{stored.to_text(requested.arguments):.200}: {fix}"
        )
    if variable := find_conflict(existing.context, requested.context):
        raise kind(
            f"saga {start.saga} already exists with another value of the context variable "
            f"{variable!r}: {fix}, or declare the variable with compare=False"
        )


def _agrees(given: Any, typed: Any) -> bool:
    """Compare input with a validated value, which may have further fields at their default."""
    if isinstance(given, dict) and isinstance(typed, dict):
        return all(key in typed and _agrees(value, typed[key]) for key, value in given.items())
    if isinstance(given, list) and isinstance(typed, list):
        return len(given) == len(typed) and all(map(_agrees, given, typed, strict=True))
    return bool(given == typed)
