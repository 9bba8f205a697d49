"""Local transactions under a lock: `async with accounts.fenced(lock) as connection:`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import psycopg

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.locks.lock import Held
from syncpoint.coordinator.transaction.context import running
from syncpoint.coordinator.transaction.scope import BlockingScope, Options, Scope

if TYPE_CHECKING:
    from syncpoint.participants.postgres.participant import PostgreSQL


@asynccontextmanager
async def fenced(
    participant: PostgreSQL, lock: Held
) -> AsyncIterator[psycopg.AsyncConnection[Any]]:
    """Run the block in a local transaction that first checks the lock's fencing token."""
    async with Scope(lock.coordinator.engine, _options(participant, lock)):
        yield await participant.connection(lock=lock)


@contextmanager
def fenced_blocking(participant: PostgreSQL, lock: Held) -> Iterator[psycopg.Connection[Any]]:
    """Run the block in a synchronous local transaction that first checks the fencing token."""
    with BlockingScope(lock.coordinator.blocking, _options(participant, lock)):
        yield participant.blocking.connection(lock=lock)


def _options(participant: PostgreSQL, lock: Held) -> Options:
    caller = f"{participant.name}.fenced()"
    if running() is not None:
        raise TransactionError(
            f"{caller} starts its own transaction, but another one is active: use "
            f"{participant.name}.connection(lock=lock)"
        )
    return Options(timeout=lock.coordinator.settings.timeout, what=caller)
