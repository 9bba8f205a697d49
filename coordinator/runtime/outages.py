"""Attribute the exceptions of drivers and HTTP clients to the outage of a participant.

If an application's own client fails to reach a participant, the application expects that client's
exception. So the exception is marked for `temporary_errors` instead of being replaced by an abort.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ..errors import TransactionAborted, TransactionError
from ..model import TransactionId
from .temporary_errors import (
    FaultKind,
    classify,
    find_read_only_errors,
    get_http_status,
    get_recorded_fault,
    indicates_network_error,
    is_driver_error,
    is_permanent,
    record_fault,
)

PROBE_TIMEOUT = 1.0

used_participants: ContextVar[set[str] | None] = ContextVar("syncpoint_used", default=None)
"""Collects the participants of a step's call, since a timeout does not say which one hung."""


class OutageProbe:
    """A participant that can tell whether its server caused an error of the application."""

    @abstractmethod
    def _has_lost_branch(self, transaction: TransactionId) -> bool:
        """Return whether the connection of the transaction's open branch is closed."""

    @abstractmethod
    async def _was_read_only(self, since: float, transaction: TransactionId | None) -> bool:
        """Return whether the server may have been read-only after the event loop's time `since`.

        Raises `TransactionError` if the server cannot be asked.
        """


def note_use(participant: str) -> None:
    """Note that the current step, if any, needs a participant. Call this before connecting."""
    if (used := used_participants.get()) is not None:
        used.add(participant)


@contextmanager
def mark_database_outage() -> Iterator[None]:
    """Mark the error of a block that connects to a participant's database, unless it will last."""
    try:
        yield
    except Exception as error:
        if any(map(is_driver_error, _unwrap(error))):
            _mark_unless_permanent(error, FaultKind.OUTAGE)
        raise


def mark_service_outage(error: BaseException) -> None:
    """Mark the error of a call that got no response from a service, unless it will last."""
    if indicates_network_error(error):
        _mark_unless_permanent(error, FaultKind.NO_RESPONSE)


def mark_effect_of_abort(error: BaseException, abort: TransactionAborted | None) -> None:
    """Mark the error for a 5xx response or a database's failure that caused a retryable abort."""
    if abort is None or not abort.retryable:
        return
    is_database_failure = classify(error) & (FaultKind.DISCONNECT | FaultKind.REFUSAL)
    if is_database_failure or get_http_status(error) in range(500, 600):
        record_fault(error, get_recorded_fault(abort) or FaultKind.OUTAGE)


def mark_failed_response(error: BaseException, status: int) -> None:
    """Mark the error of `raise_for_status()` for a response that reported a temporary error."""
    if get_http_status(error) == status:
        record_fault(error, FaultKind.OUTAGE)


async def mark_participant_outage(
    error: BaseException,
    participants: Iterable[object],
    since: float,
    transaction: TransactionId | None = None,
) -> None:
    """Mark an error that a read-only participant or a branch's lost connection has caused.

    The work began at the event loop's time `since`. Call this before `transaction` is rolled back.
    """
    probes = [each for each in participants if isinstance(each, OutageProbe)]
    is_lost = transaction and any(probe._has_lost_branch(transaction) for probe in probes)
    if is_lost and FaultKind.DISCONNECT in classify(error):
        record_fault(error, FaultKind.OUTAGE)
    if refusals := find_read_only_errors(error):
        answers = await asyncio.gather(
            *(_is_unwritable(each, since, transaction) for each in probes)
        )
        if any(answers):
            for refusal in refusals:
                record_fault(refusal, FaultKind.OUTAGE)


async def _is_unwritable(
    probe: OutageProbe, since: float, transaction: TransactionId | None
) -> bool:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            return await probe._was_read_only(since, transaction)
    except TransactionError, TimeoutError:
        return True  # an outage in any case


def _unwrap(error: BaseException) -> list[BaseException]:
    """Return an error and its explicit causes. Its context may be an unrelated, handled error."""
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and cause not in chain:
        chain.append(cause)
    return chain


def _mark_unless_permanent(error: BaseException, fault: FaultKind) -> None:
    if not any(map(is_permanent, _unwrap(error))):
        record_fault(error, fault)
