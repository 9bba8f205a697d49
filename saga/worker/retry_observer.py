"""The interface through which the test kit limits the retries of steps and compensations."""

from __future__ import annotations

from abc import ABC, abstractmethod

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import RunId

from ..core.events import CallStep, FenceStep


class RetryObserver(ABC):
    """A coordinator extension that sees every failed attempt. Production code installs none."""

    @abstractmethod
    def adjust_backoff(self, run: RunId, call: CallStep, seconds: float) -> float:
        """Return the seconds to wait before `call`, given its regular backoff."""

    @abstractmethod
    def on_failure(self, run: RunId, call: CallStep, error: BaseException) -> None:
        """Handle an exception of `call` that the step does not declare."""

    @abstractmethod
    def on_fence_failure(self, run: RunId, action: FenceStep, error: ConfigurationError) -> None:
        """Handle a fence that will be retried until the configuration is corrected."""

    @abstractmethod
    def on_function_parked(self, name: str, error: BaseException) -> None:
        """Handle a configuration error in the saga function `name`, which has parked its saga."""
