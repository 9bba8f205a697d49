"""Mark reads of the log as *polls*: periodic listings that may find a late write some time later.

The flag is a context variable, so it passes through the wrappers of a log, and a log that has no
use for it needs no support. `kv.gaps` describes what a poll may skip.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

poll_epoch: ContextVar[int | None] = ContextVar("syncpoint_poll_epoch", default=None)


@contextmanager
def polling(epoch: int | None) -> Iterator[None]:
    """Treat the block's listings as polls, unless `epoch` is None.

    A poll finds every key that was written before the first poll of its epoch. Callers raise the
    epoch when a member ends.
    """
    token = poll_epoch.set(epoch)
    try:
        yield
    finally:
        poll_epoch.reset(token)


async def iter_polled[T](listing: AsyncIterator[T], epoch: int | None) -> AsyncIterator[T]:
    """Apply `polling` to a listing, but not to the body of the caller's loop."""
    while True:
        with polling(epoch):
            try:
                item = await anext(listing)
            except StopAsyncIteration:
                return
        yield item
