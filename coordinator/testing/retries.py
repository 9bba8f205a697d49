"""`retry_limit`: fail a test whose saga would retry a step or a compensation forever."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from syncpoint.saga.core.events import CallStep, FenceStep
from syncpoint.saga.core.model import OperationKind, StepId
from syncpoint.saga.definition.options import NETWORK_ATTEMPTS
from syncpoint.saga.serialization.exceptions import ErrorKind, classify_error
from syncpoint.saga.worker.driver import SagaDriver
from syncpoint.saga.worker.engine import SagaEngine
from syncpoint.saga.worker.extension import list_runtimes
from syncpoint.saga.worker.steps.executor import PERMANENT_ERRORS, RetryObserver

from ..coordinator import Coordinator
from ..errors import ConfigurationError
from ..model import RunId
from ..sanitize import get_error_message

DEFAULT_MAX_ATTEMPTS = 25
MAX_BACKOFF_SECONDS = 0.04
"""The longest backoff on the real clock, so that the default limit is reached within a second."""

LENIENT_MAX_ATTEMPTS = 150
PATIENCE_SECONDS = 5.0
"""Real time for which a call must have been failing before the lenient limit applies."""
REAL_BACKOFF_SECONDS = 2.0
"""Real time after a call's first failure for which the lenient limit keeps its backoff."""


class RetryLimitExceeded(AssertionError):
    """A step or compensation kept failing in a test. Its last exception is the `__cause__`."""


@contextmanager
def retry_limit(
    *coordinators: Coordinator, max_attempts: int | None = DEFAULT_MAX_ATTEMPTS
) -> Iterator[None]:
    """Fail the test if a step or compensation that is retried without limit keeps failing.

    At the limit the coordinator's sagas stop, and every caller that waits for one gets
    `RetryLimitExceeded`. Unless `saga_clock` is in use, the backoff of such steps is shortened to
    milliseconds. `clean_log` and the fixtures apply this limit; the innermost block takes effect.

    The limit covers network errors, compensations, non-transactional pivots and the steps after a
    pivot. A saga that `ConfigurationError` parks, such as for a missing barrier table, also fails
    the test. Other parked sagas do not: their caller, or a parent's, gets `TransactionError`.
    Under `saga_clock`, raise the limit to simulate an outage of more than a few minutes.

    Args:
        *coordinators: The coordinators whose sagas are watched.
        max_attempts: The number of failures of one call that fails the test. None turns off both
            the limit and the shortened backoff.

    Yields:
        None.

    Raises:
        ConfigurationError: `max_attempts` is neither a positive integer nor None.
        RetryLimitExceeded: On leaving the block, if the limit was reached and no caller got the
            exception.
    """
    if max_attempts is not None and not (type(max_attempts) is int and max_attempts > 0):
        raise ConfigurationError(
            f"max_attempts is {max_attempts!r}: give a positive integer, or None for no limit"
        )
    with _install([_RetryLimiter(coordinator, max_attempts) for coordinator in coordinators]):
        yield


def default_retry_limit(coordinator: Coordinator) -> AbstractContextManager[None]:
    """Apply `retry_limit`, unless a surrounding block has."""
    has_limit = any(isinstance(each, _RetryLimiter) for each in coordinator._extensions)
    return nullcontext() if has_limit else retry_limit(coordinator)


def lenient_retry_limit(coordinator: Coordinator) -> AbstractContextManager[None]:
    """Fail only a test that appears to hang: the default of the fixture `syncpoint_coordinator`."""
    return _install([_LenientRetryLimiter(coordinator)])


@contextmanager
def _install(limiters: list[_RetryLimiter]) -> Iterator[None]:
    for limiter in limiters:
        limiter.coordinator._extensions.append(limiter)
    try:
        yield
    finally:
        for limiter in limiters:
            limiter.coordinator._extensions.remove(limiter)
    for limiter in limiters:
        for error in limiter.errors:
            if error.__traceback__ is None:  # never raised
                raise error


class _RetryLimiter(RetryObserver):
    """Stops the sagas of one coordinator when a call has failed too often."""

    def __init__(self, coordinator: Coordinator, max_attempts: int | None) -> None:
        self.coordinator = coordinator
        self.errors: list[RetryLimitExceeded] = []
        self._max_attempts = max_attempts
        self._is_stopping = False

    def adjust_backoff(self, run: RunId, call: CallStep, seconds: float) -> float:
        engine, driver = self._find_saga(run)
        if self._max_attempts is None or engine is None or driver is None:
            return seconds
        if engine.clock.substitute is not None:
            return seconds
        has_default_attempts = (
            call.operation is OperationKind.STEP
            and engine.registry.get_step(call.started.name).options.attempts is None
        )
        own_limit = _get_attempt_limit(call, driver)
        if has_default_attempts or not own_limit or call.failures >= own_limit:
            return min(seconds, self._get_max_backoff(run, call))
        return seconds

    def _get_max_backoff(self, run: RunId, call: CallStep) -> float:
        return MAX_BACKOFF_SECONDS

    def on_failure(self, run: RunId, call: CallStep, error: BaseException) -> None:
        _, driver = self._find_saga(run)
        if self._max_attempts is None or driver is None or self._is_stopping:
            return
        failures = call.failures + 1
        is_step = call.operation is OperationKind.STEP
        own_limit = _get_attempt_limit(call, driver)
        # Outages use up no attempt, so a call with a limit of its own can also fail forever.
        allowed = self._max_attempts + (max(own_limit, NETWORK_ATTEMPTS) if own_limit else 0)
        is_parked = is_step and (
            (not own_limit and isinstance(error, PERMANENT_ERRORS))
            or (_is_misconfigured(error) and driver.machine.journal_state.cause is None)
        )
        if failures < allowed and not is_parked:
            return
        subject = "step" if is_step else "the compensation of step"
        outcome = (
            "cannot succeed, and its saga would wait for an operator"
            if is_parked
            else f"failed {failures} times and would be retried forever (max_attempts="
            f"{self._max_attempts})"
        )
        self._fail(f"{subject} {call.started.name} {outcome}", error)

    def on_fence_failure(self, run: RunId, action: FenceStep, error: ConfigurationError) -> None:
        if self._max_attempts is not None and not self._is_stopping:
            self._fail(f"step {action.started.name} would wait forever for its barrier", error)

    def on_function_parked(self, name: str, error: BaseException) -> None:
        if self._max_attempts is not None and not self._is_stopping:
            self._fail(f"saga {name} cannot succeed, and would wait for an operator", error)

    def _fail(self, problem: str, error: BaseException) -> None:
        last = f"{type(error).__name__}: {get_error_message(error)}"
        if self.coordinator._substitutes:
            problem += ". With offline=True, mock the steps that use a participant"
        exceeded = RetryLimitExceeded(f"{problem}; last exception: {last}")
        exceeded.__cause__ = error
        self.errors.append(exceeded)
        self._is_stopping = True
        sys.stderr.write(f"RetryLimitExceeded: {exceeded}\n")  # the application may catch it
        asyncio.get_running_loop().call_soon(self._stop_sagas, exceeded)

    def _stop_sagas(self, error: RetryLimitExceeded) -> None:
        self._is_stopping = False
        for runtime in list_runtimes(self.coordinator):
            runtime.abort(error)

    def _find_saga(self, run: RunId) -> tuple[SagaEngine | None, SagaDriver | None]:
        for runtime in list_runtimes(self.coordinator):
            engine = runtime.current_engine
            if engine is not None and run in engine.drivers:
                return engine, engine.drivers[run]
        return None, None

    # `CoordinatorExtension`: the limiter has no resources.

    async def opened(self) -> None:
        """Do nothing."""

    async def closing(self) -> None:
        """Do nothing."""

    def died(self, error: BaseException) -> None:
        """Do nothing."""


class _LenientRetryLimiter(_RetryLimiter):
    """Lets a test simulate a long outage, observe the backoff, or resolve a parked saga."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, LENIENT_MAX_ATTEMPTS)
        self._first_failures: dict[tuple[RunId, StepId, OperationKind], float] = {}

    def on_failure(self, run: RunId, call: CallStep, error: BaseException) -> None:
        may_park = isinstance(error, PERMANENT_ERRORS) or (
            call.operation is OperationKind.STEP and _is_misconfigured(error)
        )
        if self._appears_to_hang(run, call) and not may_park:
            super().on_failure(run, call, error)

    def on_fence_failure(self, run: RunId, action: FenceStep, error: ConfigurationError) -> None:
        if self._appears_to_hang(run, action):
            super().on_fence_failure(run, action, error)

    def on_function_parked(self, name: str, error: BaseException) -> None:
        """Do nothing: the test may resolve the saga."""

    def _get_max_backoff(self, run: RunId, call: CallStep) -> float:
        return max(MAX_BACKOFF_SECONDS, REAL_BACKOFF_SECONDS - self._measure_failing(run, call))

    def _appears_to_hang(self, run: RunId, call: CallStep | FenceStep) -> bool:
        engine, _ = self._find_saga(run)
        if (
            engine is not None
            and engine.clock.substitute is not None
            and not engine.outcomes.waiters
        ):
            # The test moves the clock itself, so these retries end with its `advance`.
            self._first_failures.pop((run, call.started.step, call.operation), None)
            return False
        return self._measure_failing(run, call) >= PATIENCE_SECONDS

    def _measure_failing(self, run: RunId, call: CallStep | FenceStep) -> float:
        """Return the real seconds since the first failure of a call, which may be this one."""
        now = time.monotonic()
        return now - self._first_failures.setdefault((run, call.started.step, call.operation), now)


def _is_misconfigured(error: BaseException) -> bool:
    return classify_error(error) is ErrorKind.CONFIGURATION


def _get_attempt_limit(call: CallStep, driver: SagaDriver) -> int:
    """Return the number of attempts after which the saga gives up on a call, or 0 for never."""
    if call.operation is OperationKind.COMPENSATION:
        return call.started.kind.compensation_attempts
    kind = call.started.kind
    return 0 if driver.machine.journal_state.is_past_pivot else kind.attempts or kind.parks_after
