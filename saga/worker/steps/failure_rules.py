"""Decide what a failed attempt of a step or compensation means, without I/O or a clock."""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.errors import Overloaded, TransactionAborted
from syncpoint.coordinator.runtime.temporary_errors import (
    is_network_error,
    is_network_error_of_step,
    walk_causes,
)

from ...core.events import CallStep
from ...core.model import OperationKind, StepMode
from ...definition.options import NETWORK_ATTEMPTS, StepOptions


class FailedAttempt(msgspec.Struct, frozen=True):
    """The executor's observations about an attempt that raised an undeclared error.

    Attributes:
        is_misconfigured: A step, and not a compensation, raised a configuration error.
        is_outage: The error describes this worker or a server, and not the work.
        lacks_participant: The attempt may have failed to connect to a participant that it uses.
        has_requested_retry: The attempt called `sagas.retry_after`.
        has_timed_out: The step's timeout has expired.
        was_stalled: Other code blocked the event loop during the attempt.
    """

    error: BaseException
    is_misconfigured: bool = False
    is_outage: bool = False
    lacks_participant: bool = False
    has_requested_retry: bool = False
    has_timed_out: bool = False
    was_stalled: bool = False


class FailureVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The consequences of a failed attempt.

    Attributes:
        counts: The failure uses up one of the operation's attempts.
        parks: The saga waits for an operator.
        is_outage: The failure is recorded as an outage.
        needs_stall_check: The attempt ran out of time and no limit on attempts applies, so a step
            that blocks the event loop could be repeated indefinitely.
    """

    counts: bool = False
    parks: bool = False
    is_outage: bool = False
    needs_stall_check: bool = False


def classify_failure(
    call: CallStep, options: StepOptions, attempt: FailedAttempt
) -> FailureVerdict:
    """Decide whether a failure uses up an attempt, parks the saga, or is retried for free."""
    error = attempt.error
    has_limit = has_attempt_limit(call, options)
    parks = attempt.is_misconfigured
    is_outage = attempt.is_outage
    if attempt.lacks_participant:
        is_outage |= parks or not has_limit
        parks = False  # another worker may have a valid login

    counts = not (parks or is_outage or _has_free_retry(call, options, attempt))
    is_limited = counts and has_limit
    is_aborted = call.started.kind.mode is not StepMode.PLAIN and (
        is_outage or isinstance(error, TransactionAborted | TimeoutError)
    )
    if attempt.was_stalled and not attempt.has_timed_out:
        # Its transaction or its own timeouts have expired during the stall.
        counts &= not (is_aborted or (isinstance(error, TimeoutError) and not is_limited))

    return FailureVerdict(
        counts=counts,
        parks=parks,
        is_outage=is_outage,
        needs_stall_check=(attempt.has_timed_out or is_aborted) and not is_limited,
    )


def is_overload(error: BaseException, *, has_waited_long: bool) -> bool:
    """Return whether a rejection, or a timeout after long waits for slots, is behind an error."""
    classes = (Overloaded, TimeoutError) if has_waited_long else Overloaded
    return any(isinstance(cause, classes) for cause in walk_causes(error))


def has_attempt_limit(call: CallStep, options: StepOptions) -> bool:
    """Return whether the application has set the number of attempts of this operation."""
    if call.operation is OperationKind.STEP:
        return options.attempts is not None
    return options.compensation_attempts is not None


def _has_free_retry(call: CallStep, options: StepOptions, attempt: FailedAttempt) -> bool:
    """Return whether the error is temporary, and the step has no `attempts` that it would use."""
    if call.operation is not OperationKind.STEP or options.attempts is not None:
        return False
    is_temporary = attempt.has_requested_retry or is_network_error_of_step(attempt.error)
    if call.started.kind.parks_after:  # as recorded when the step began
        if not attempt.has_timed_out:
            return is_temporary
        if options.timeout is not None:
            return False
    # The step is compensated at the end, or it has exceeded the timeout of all transactions.
    has_retries_left = call.failures - call.outages + 1 < NETWORK_ATTEMPTS
    return has_retries_left and (is_temporary or is_network_error(attempt.error))
