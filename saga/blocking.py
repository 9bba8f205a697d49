"""`sagas.blocking`: the synchronous API of `Sagas`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar, overload

from syncpoint.coordinator.errors import TransactionError
from syncpoint.saga import within
from syncpoint.saga.handles import BlockingHandle, Handle
from syncpoint.saga.started import BlockingHandleAdapter

if TYPE_CHECKING:
    from syncpoint.saga.sagas import Sagas

T = TypeVar("T")


class BlockingSagas:
    """Thread-safe synchronous versions of the methods of `Sagas`."""

    def __init__(self, sagas: Sagas, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._sagas = sagas
        self._wait = wait

    def __call__(self, handle: Handle[Any]) -> BlockingHandle[Any]:
        """Wrap a handle for use in a thread without an event loop.

        Args:
            handle: The asynchronous handle.

        Returns:
            A blocking handle for the same saga.
        """
        return BlockingHandleAdapter(handle, self._wait)

    def send(
        self, saga_id: str, event: str, value: object = None, *, key: str | None = None
    ) -> None:
        """Send an event to a saga and block until it is recorded.

        Args:
            saga_id: The saga's id.
            event: The event's name.
            value: The event's value.
            key: An idempotency key. Events with the same name and key are delivered once.

        Raises:
            TransactionError: The same errors as for `Sagas.send`.
        """
        self._wait(self._sagas.send(saga_id, event, value, key=key))

    def handle(self, saga_id: str) -> BlockingHandle[Any]:
        """Get a blocking handle for a saga by id; see `Sagas.handle`.

        Args:
            saga_id: The saga's id.

        Returns:
            A handle whose methods raise `NoSuchSaga` if the saga does not exist.
        """
        return self(self._sagas.handle(saga_id))

    @overload
    def event(self, name: str, *, timeout: float | None = None) -> Any: ...

    @overload
    def event(self, name: str, kind: type[T], *, timeout: float | None = None) -> T: ...

    @overload
    def event(self, name: str, kind: Any, *, timeout: float | None = None) -> Any: ...

    def event(self, name: str, kind: Any = Any, *, timeout: float | None = None) -> Any:
        """Wait for an external event in a synchronous saga function; see `Sagas.event`.

        Args:
            name: The event's name.
            kind: The type of its value. By default the value is returned as plain data.
            timeout: Seconds to wait, or None to wait indefinitely.

        Returns:
            The event's value.

        Raises:
            TimeoutError: No event arrived within `timeout`.
            TransactionError: The caller is not a synchronous saga function.
        """
        if within.is_async_saga():
            raise TransactionError(
                f"this saga function is a coroutine function: await sagas.event({name!r})"
            )
        return within.event(name, kind, timeout=timeout)
