"""The `lock=` option of `@coordinator.transactional`, which runs each call under locks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import msgspec

from syncpoint.coordinator.errors import LockLost, TransactionAborted, TransactionError
from syncpoint.coordinator.locks import rules
from syncpoint.coordinator.locks.lock import AsyncLock, BlockingLock, LockCoordinator
from syncpoint.coordinator.transaction.context import active_transaction

TTL_MARGIN_SECONDS = 5.0
"""Added to the transaction's timeout to get the lock's TTL, so that the lock outlasts it."""


class CallLocks(msgspec.Struct, frozen=True):
    """The locks of a transactional function. `names` maps a call's arguments to lock names."""

    coordinator: LockCoordinator
    names: Callable[..., str | Sequence[str]]

    @asynccontextmanager
    async def hold(self, seconds: float, args: Any, kwargs: Any) -> AsyncIterator[None]:
        """Hold the call's locks for a block that may take `seconds`, waiting as long for them.

        Raises:
            LockTimeout: The locks were not acquired in time.
            TransactionAborted: A lock was lost during the block. Retryable.
        """
        with _abort_if_lock_lost():
            async with AsyncLock(self.coordinator, *self._lock_arguments(seconds, args, kwargs)):
                yield

    @contextmanager
    def hold_blocking(self, seconds: float, args: Any, kwargs: Any) -> Iterator[None]:
        """Hold the call's locks as `hold` does, in a thread."""
        with (
            _abort_if_lock_lost(),
            BlockingLock(self.coordinator, *self._lock_arguments(seconds, args, kwargs)),
        ):
            yield

    def _lock_arguments(self, seconds: float, args: Any, kwargs: Any) -> tuple[Any, ...]:
        return self._resolve_names(args, kwargs), seconds + TTL_MARGIN_SECONDS, seconds, True

    def _resolve_names(self, args: Any, kwargs: Any) -> Sequence[str]:
        names = self.names(*args, **kwargs)
        return rules.check_names([names] if isinstance(names, str) else list(names))

    def ensure_held_by_outer(self, caller: str, args: Any, kwargs: Any) -> None:
        """Raise `TransactionError` unless the transaction being joined holds the call's locks.

        Locks acquired now would be released before its commit.
        """
        outer = active_transaction()
        held = outer.locked_names if outer is not None else ()
        if missing := set(self._resolve_names(args, kwargs)).difference(held):
            raise TransactionError(
                f"{caller} needs the lock {min(missing)!r} around its transaction, but one "
                "is running "
                "without it: name it at the outer function, or call this one outside, or with "
                "propagation='requires_new'"
            )


@contextmanager
def _abort_if_lock_lost() -> Iterator[None]:
    """Turn `LockLost` into a retryable abort, since a retry acquires the lock again."""
    try:
        yield
    except LockLost as lost:
        raise TransactionAborted(str(lost), retryable=True) from lost
