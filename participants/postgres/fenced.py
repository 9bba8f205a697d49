"""Local transactions under a lock: `async with accounts.fenced(lock) as connection:`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import psycopg

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.locks.lock import LockHandle
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.coordinator.transaction.scope import (
    BlockingTransactionScope,
    TransactionOptions,
    TransactionScope,
)

if TYPE_CHECKING:
    from syncpoint.participants.postgres.participant import PostgreSQL


@asynccontextmanager
async def fenced(
    participant: PostgreSQL, lock: LockHandle
) -> AsyncIterator[psycopg.AsyncConnection[Any]]:
    """Run the block in a local transaction that first checks the lock's fencing token."""
    async with TransactionScope(lock.coordinator.engine, _scope_options(participant, lock)):
        yield await participant.connection(lock=lock)


@contextmanager
def fenced_blocking(participant: PostgreSQL, lock: LockHandle) -> Iterator[psycopg.Connection[Any]]:
    """Run the block in a synchronous local transaction that first checks the fencing token."""
    with BlockingTransactionScope(lock.coordinator.blocking, _scope_options(participant, lock)):
        yield participant.blocking.connection(lock=lock)


def _scope_options(participant: PostgreSQL, lock: LockHandle) -> TransactionOptions:
    caller = f"{participant.name}.fenced()"
    if active_transaction() is not None:
        raise TransactionError(
            f"{caller} starts its own transaction, but another one is active: use "
            f"{participant.name}.connection(lock=lock)"
        )
    return TransactionOptions(timeout=lock.coordinator.settings.timeout, description=caller)
