"""The rules by which a failed attempt counts, parks its saga, or is retried for free."""

from __future__ import annotations

import pytest

from syncpoint import ConfigurationError, TransactionAborted
from syncpoint.saga.core.events import CallStep
from syncpoint.saga.core.model import OperationKind, StepId, StepMode, StepPolicy, StepStarted
from syncpoint.saga.definition.options import NETWORK_ATTEMPTS, StepOptions
from syncpoint.saga.worker.steps.failure_rules import (
    FailedAttempt,
    FailureVerdict,
    classify_failure,
)

COUNTED = FailureVerdict(counts=True)
FREE = FailureVerdict()
OUTAGE = FailureVerdict(is_outage=True)


def classify(
    attempt: FailedAttempt,
    operation: OperationKind = OperationKind.STEP,
    *,
    mode: StepMode = StepMode.PLAIN,
    failures: int = 0,
    outages: int = 0,
    **options: int,
) -> FailureVerdict:
    started = StepStarted(StepId("0"), "charge", b"", StepPolicy(mode))
    call = CallStep(started, operation, None, None, failures, outages=outages)
    return classify_failure(call, StepOptions(**options), attempt)


def test_ordinary_error_counts() -> None:
    assert classify(FailedAttempt(ValueError())) == COUNTED


def test_outage_does_not_count_even_with_attempt_limit() -> None:
    assert classify(FailedAttempt(ValueError(), is_outage=True), attempts=1) == OUTAGE


@pytest.mark.parametrize(
    "attempt",
    [FailedAttempt(ConnectionResetError()), FailedAttempt(ValueError(), has_requested_retry=True)],
    ids=["network error", "retry_after"],
)
def test_temporary_error_is_free_only_within_default_attempts(attempt: FailedAttempt) -> None:
    assert classify(attempt, failures=NETWORK_ATTEMPTS - 2) == FREE
    assert classify(attempt, failures=NETWORK_ATTEMPTS - 1) == COUNTED
    assert classify(attempt, failures=NETWORK_ATTEMPTS - 1, outages=1) == FREE
    assert classify(attempt, attempts=3) == COUNTED
    assert classify(attempt, OperationKind.COMPENSATION) == COUNTED


def test_configuration_error_parks_unless_another_worker_may_connect() -> None:
    error = ConfigurationError("wrong password")
    assert classify(FailedAttempt(error, is_misconfigured=True)) == FailureVerdict(parks=True)
    rejected_login = FailedAttempt(error, is_misconfigured=True, lacks_participant=True)
    assert classify(rejected_login, attempts=1) == OUTAGE


def test_unreachable_participant_counts_only_towards_limit_of_same_operation() -> None:
    attempt = FailedAttempt(ConnectionRefusedError(), lacks_participant=True)
    assert classify(attempt, attempts=3) == COUNTED
    assert classify(attempt, compensation_attempts=3) == OUTAGE
    assert classify(attempt, OperationKind.COMPENSATION, attempts=3) == OUTAGE
    assert classify(attempt, OperationKind.COMPENSATION, compensation_attempts=3) == COUNTED


def test_stall_check_follows_timeout_or_abort_without_attempt_limit() -> None:
    timed_out = FailedAttempt(TimeoutError(), has_timed_out=True)
    assert classify(timed_out).needs_stall_check
    assert not classify(timed_out, attempts=3).needs_stall_check
    aborted = FailedAttempt(TransactionAborted("too late", retryable=False))
    assert classify(aborted, mode=StepMode.TRANSACTIONAL).needs_stall_check
    assert not classify(aborted).needs_stall_check


def test_stall_excuses_aborted_transaction_unless_step_timed_out() -> None:
    error = TransactionAborted("too late", retryable=False)
    stalled = FailedAttempt(error, was_stalled=True)
    assert classify(stalled, mode=StepMode.TRANSACTIONAL, attempts=3) == FREE
    timed_out = FailedAttempt(error, was_stalled=True, has_timed_out=True)
    assert classify(timed_out, mode=StepMode.TRANSACTIONAL, attempts=3) == COUNTED


def test_stall_excuses_only_timeout_errors_of_plain_step_without_attempt_limit() -> None:
    stalled = FailedAttempt(TimeoutError(), was_stalled=True)
    assert classify(stalled, failures=NETWORK_ATTEMPTS) == FREE
    assert classify(stalled, attempts=3) == COUNTED
    assert classify(FailedAttempt(ValueError(), was_stalled=True)) == COUNTED
