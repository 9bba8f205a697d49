"""The description of a transaction that this process drives, and the recording of its abort.

The abort message of a transactional saga step is not stored here, because it may quote a secret.
The saga's journal has the error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from ..description import (
    UNNAMED,
    AbortCause,
    AbortReason,
    CycleMember,
    TransactionDescription,
    encode_description,
)
from ..errors import LockLost, TransactionAborted, TransactionError
from ..events import AbortRequested, ClaimConflict, Decided, Event, NotRecorded, ProposalRejected
from ..log.base import Log, Proposal
from ..log.timing import for_background
from ..model import ABORT, TransactionId
from ..protocol import TransactionStateMachine
from ..runtime.log_setup import describe_error_type, find_sqlstate
from ..runtime.payloads import Payloads
from ..sanitize import get_error_message
from .names import RegisteredName

ABORT_FLUSH_SECONDS = 1.0
MAX_ABORTS_PER_FLUSH = 20
MAX_QUEUED_ABORTS = 200
MAX_QUEUED_ALIKE = 100
"""The limit for one function and reason, which leaves room for rarer aborts in a burst."""
FINAL_FLUSH_SECONDS = 1.0
CATALOG_WAIT_SECONDS = 0.25

_CAUSES: Mapping[type, AbortCause] = {
    AbortRequested: AbortCause.NOT_RECORDED,  # all other requests come with their reason
    NotRecorded: AbortCause.NOT_RECORDED,
    ProposalRejected: AbortCause.NOT_RECORDED,
    ClaimConflict: AbortCause.CONFLICT,
    Decided: AbortCause.REQUESTED,
}
_CAUSES_WITH_USER_TEXT = AbortCause.EXCEPTION, AbortCause.VOTE, AbortCause.REQUESTED
_FAILURES = (
    AbortCause.DEADLINE,
    AbortCause.DEADLOCK,
    AbortCause.VOTE,
    AbortCause.CANCELLED,
    AbortCause.NOT_RECORDED,
)
_TRANSIENT = ("08", "40", "53", "55P03", "57", "58")
"""The SQLSTATEs of lost connections, conflicts, exhaustion, timeouts and server faults."""
_NO_NAME = RegisteredName(UNNAMED, "0" * 8)
_NO_CODEC = Payloads()


class Described:
    """The description of a driver's transaction, with its stored form computed on demand."""

    name = _NO_NAME
    description = UNNAMED
    payloads = _NO_CODEC
    _encoded: tuple[TransactionDescription, bytes] = UNNAMED, b""
    _raised_failure = False

    @property
    def has_failed(self) -> bool:
        """True if the reason for the abort is a fault, and not the application's own choice."""
        abort = self.description.abort
        return self._raised_failure or (abort is not None and abort.cause in _FAILURES)

    def encode_description(self, *, is_abort: bool = True) -> bytes:
        """Return the stored form. That of a commit has no abort reason."""
        description = self.description
        if description.abort is not None and not is_abort:
            description = replace(description, abort=None)
        if description is self.name.description and description is not UNNAMED:
            return self.name.encoded
        if description is not self._encoded[0]:
            self._encoded = description, encode_description(description, self.payloads.encode)
        return self._encoded[1]

    def note_abort(
        self, cause: AbortCause, message: str, error: str = "", cycle: tuple[CycleMember, ...] = ()
    ) -> None:
        """Set the reason for an abort, unless there is one of another cause."""
        if self.description.saga and cause in _CAUSES_WITH_USER_TEXT:
            message = ""  # it may quote a secret, which only the saga's own displays can mask
        if self.description.saga:
            cycle = tuple(replace(member, statement="") for member in cycle)
        known = self.description.abort
        if known is None or known.cause == cause is AbortCause.DEADLINE:
            reason = AbortReason(cause, error, message, cycle)
            self.description = self.description.with_abort(reason)

    def note_exception(self, error: BaseException, *, is_rollback_only: bool) -> None:
        """Set the reason for an abort from the body's exception, or from the rollback-only mark."""
        if isinstance(error, asyncio.CancelledError):
            self.note_abort(AbortCause.CANCELLED, "the caller was cancelled")
        elif is_rollback_only and error.__cause__ is None:
            self.note_abort(AbortCause.REQUESTED, str(error))
        else:
            error = (is_rollback_only and error.__cause__) or error
            cause = AbortCause.CONFLICT if isinstance(error, LockLost) else AbortCause.EXCEPTION
            self.note_abort(cause, get_error_message(error), describe_error_type(error))
            is_retryable = isinstance(error, TransactionAborted) and error.retryable
            self._raised_failure = is_retryable or find_sqlstate(error).startswith(_TRANSIENT)

    async def wait_for_name(self, core: TransactionStateMachine, deadline: float) -> None:
        """Wait briefly until a new name is in the catalog, if a branch is going to be prepared."""
        if self.name.pending is None or len(core.branches) < 1 + core.private:
            return
        seconds = min(CATALOG_WAIT_SECONDS, (deadline - asyncio.get_running_loop().time()) / 10)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.name.pending.wait()

    def note_abort_by(self, event: Event, message: str) -> None:
        """Set the reason for an abort from the event that caused it."""
        self.note_abort(_CAUSES.get(type(event), AbortCause.VOTE), message)

    def log_fields(self) -> dict[str, Any]:
        """Return the fields for log records. Labels are left out where a codec protects them."""
        return get_log_fields(self.description, with_labels=self.payloads.codec is None)


def get_log_fields(description: TransactionDescription, *, with_labels: bool) -> dict[str, Any]:
    """Return the non-empty names of a description as fields of a log record."""
    fields = {
        "function": description.name,
        "service": description.service,
        "key": description.key,
        "labels": dict(description.labels) if with_labels else None,
        "trace_id": description.trace_id,
        "saga": description.saga,
        "step": description.step,
    }
    return {name: value for name, value in fields.items() if value}


class AbortRecorder:
    """Records finished aborts in the background, at a bounded rate, so that operators see them.

    The protocol does not need these records. Each states an outcome that is already final, so it
    may be late or lost.
    """

    def __init__(self, log: Log) -> None:
        self._propose = for_background(log.propose)
        self._queues: dict[object, dict[TransactionId, Described]] = {}
        self._count = 0
        self._has_aborts = asyncio.Event()

    def add(self, transaction: TransactionId, aborted: Described) -> None:
        """Queue an aborted transaction. If the queue is full, a similar older one is dropped."""
        description = aborted.description
        if description.abort is None or not description.name:
            return
        alike = description.name, description.abort.cause, description.abort.error
        queue = self._queues.setdefault(alike, {})
        queue[transaction] = aborted
        self._count += 1
        if len(queue) > MAX_QUEUED_ALIKE:
            self._take(alike)
        elif self._count > MAX_QUEUED_ABORTS:
            self._take(max(self._queues, key=lambda other: len(self._queues[other])))
        self._has_aborts.set()

    def _take(self, alike: object) -> tuple[TransactionId, Described]:
        """Remove the oldest abort of a queue, and move that queue behind the others."""
        queue = self._queues.pop(alike)
        transaction = next(iter(queue))
        aborted = queue.pop(transaction)
        if queue:
            self._queues[alike] = queue
        self._count -= 1
        return transaction, aborted

    async def run(self) -> None:
        """Write the queued aborts periodically, until cancelled."""
        while True:
            await self._has_aborts.wait()
            await asyncio.sleep(ABORT_FLUSH_SECONDS)
            await self.flush(MAX_ABORTS_PER_FLUSH)

    async def close(self) -> None:
        """Write the remaining aborts, unless the log does not respond promptly."""
        if self._count:
            with suppress(TimeoutError):
                async with asyncio.timeout(FINAL_FLUSH_SECONDS):
                    await self.flush(MAX_QUEUED_ABORTS)

    async def flush(self, limit: int) -> None:
        """Write up to `limit` aborts, taking from each queue in turn. Failed ones stay queued."""
        batch = [self._take(next(iter(self._queues))) for _ in range(min(limit, self._count))]
        if not self._count:
            self._has_aborts.clear()
        await asyncio.gather(*(self._write(*abort) for abort in batch))

    async def _write(self, transaction: TransactionId, aborted: Described) -> None:
        try:
            await self._propose(
                Proposal(transaction, ABORT, description=aborted.encode_description())
            )
        except TransactionError:
            self.add(transaction, aborted)
