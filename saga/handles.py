"""Handles through which a caller observes and cancels a saga, in whichever process it runs."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, Protocol

from syncpoint.coordinator.transaction.context import note_write

from .core.model import SagaState
from .django_connections import outside_atomic


class Handle[T](Protocol):
    """A reference to a saga, for awaiting its result, reading its state or cancelling it."""

    @property
    def id(self) -> str:
        """The saga's id, as its caller specified it."""

    async def result(self) -> T:
        """Wait for the saga to end. Cancelling this call does not affect the saga.

        The wait continues through an outage of the log. If this process lacks the saga's current
        code, other running processes get a minute to continue it.

        Returns:
            The return value of the saga function.

        Raises:
            SagaCompensated: The saga failed and all its steps were undone.
            CompensationFailed: A step could not be undone.
            SagaPurged: The saga ended more than `saga_retention` ago, and its result is gone.
            TransactionError: The saga cannot continue in this process, usually because it or a
                child of the same service is parked and needs an operator. The result can be
                requested again later. A step keeps waiting instead.
        """

    async def status(self) -> SagaState:
        """Read the saga's state from the log.

        Returns:
            The current state.
        """

    async def doing(self) -> list[str]:
        """Describe the saga's current activity.

        Returns:
            Human-readable descriptions of the running steps, or of what the saga waits for and
            until when.
        """

    async def progress(self) -> Any:
        """Read the saga's progress.

        Returns:
            The last value that the saga function passed to `sagas.progress`, or None.
        """

    async def send(self, event: str, value: object = None, *, key: str | None = None) -> None:
        """Send an event to the saga; see `Sagas.send`.

        Args:
            event: The event's name.
            value: The event's value.
            key: An idempotency key, such as the id of a webhook.

        Raises:
            TransactionError: The same errors as for `Sagas.send`.
        """

    async def cancel(self, reason: str) -> None:
        """Request compensation of the saga, which is possible until its pivot starts.

        An enqueued saga that has not started ends immediately, without a worker.

        Args:
            reason: The reason, which is recorded and shown to operators.

        Raises:
            TransactionError: The saga has completed or has started its pivot.
        """


class BlockingHandle[T](Protocol):
    """The synchronous version of `Handle`."""

    @property
    def id(self) -> str:
        """The saga's id, as its caller specified it."""

    def result(self) -> T:
        """Block until the saga ends, and return its result; see `Handle.result`."""

    def status(self) -> SagaState:
        """Read the saga's state from the log; see `Handle.status`."""

    def doing(self) -> list[str]:
        """Describe the saga's current activity; see `Handle.doing`."""

    def progress(self) -> Any:
        """Read the saga's progress; see `Handle.progress`."""

    def send(self, event: str, value: object = None, *, key: str | None = None) -> None:
        """Send an event to the saga; see `Handle.send`."""

    def cancel(self, reason: str) -> None:
        """Request compensation of the saga; see `Handle.cancel`."""


class BlockingHandleAdapter:
    """A `BlockingHandle` that runs a handle's methods on the coordinator's loop through `wait`."""

    def __init__(
        self, handle: Handle[Any], wait: Callable[[Coroutine[Any, Any, Any]], Any]
    ) -> None:
        self._handle = handle
        self._wait = wait

    def __repr__(self) -> str:
        return repr(self._handle)

    @property
    def id(self) -> str:
        return self._handle.id

    def result(self) -> Any:
        return self._wait(self._handle.result())

    def status(self) -> SagaState:
        status: SagaState = self._wait(self._handle.status())
        return status

    def doing(self) -> list[str]:
        return self._wait(self._handle.doing())  # type: ignore[no-any-return]

    def progress(self) -> Any:
        return self._wait(self._handle.progress())

    def send(self, event: str, value: object = None, *, key: str | None = None) -> None:
        note_write()
        with outside_atomic(f"event {event}"):
            self._wait(self._handle.send(event, value, key=key))

    def cancel(self, reason: str) -> None:
        self._wait(self._handle.cancel(reason))


class AwaitableBlockingHandle(BlockingHandleAdapter):
    """The result of an enqueue on a synchronous connection in a coroutine, which may await it."""

    def __await__(self) -> Generator[Any, None, Handle[Any]]:
        yield from ()
        return self._handle
