"""The state of one global transaction in one PostgreSQL participant."""

from __future__ import annotations

import asyncio
import threading
from functools import cached_property

import msgspec

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.locks.lock import LockHandle
from syncpoint.coordinator.runtime.mutex import Mutex

from .connection.driver_session import DriverSession
from .managed.external import AnyManagedConnection
from .twophase.branch import PostgresBranch


class Enlistment(msgspec.Struct, eq=False, dict=True):
    """A transaction's state in this database."""

    branch: PostgresBranch | None = None
    driver: DriverSession | None = None
    """The branch's session if it runs on asyncpg or psycopg2; `managed` is then None."""
    checked_locks: set[LockHandle] = msgspec.field(default_factory=set)
    """Locks whose fencing tokens were checked, which must precede any user statement."""
    is_used: bool = False
    """True once user code has received the connection."""
    is_opening: bool = False
    """True while a task opens the branch. Other tasks must `wait_for_opening`."""
    opening_ended: asyncio.Event | None = None
    """Exists only while a task waits for that attempt."""
    thread_lock: threading.Lock = msgspec.field(default_factory=threading.Lock)

    @cached_property
    def lock(self) -> Mutex:
        """Serializes fence checks on the event loop."""
        return Mutex()

    async def wait_for_opening(self) -> None:
        """Wait until the current attempt to open the branch has succeeded or failed."""
        if self.opening_ended is None:
            self.opening_ended = asyncio.Event()
        await self.opening_ended.wait()

    @property
    def is_open(self) -> bool:
        """True once the branch has a connection, on any driver."""
        return self.driver is not None or (
            self.branch is not None and self.branch.managed is not None
        )

    @property
    def managed(self) -> AnyManagedConnection | None:
        return self.branch.managed if self.branch is not None else None

    def second_connection_error(self, name: str, *, has_driver_engine: bool) -> TransactionError:
        """Explain why the transaction gets no other connection to participant `name`."""
        if self.driver is not None:
            fix = (
                f"it is on {self.driver.driver.name}, and connection() is on psycopg. Run all "
                f"statements through {name}.session() or the enlisted connection"
            )
        elif has_driver_engine:
            fix = (
                "connection() is on psycopg, and session() on the driver of the engine. Use only "
                "one of them, or enlist before the first use"
            )
        else:
            fix = f"use {name}.connection() or session(), or enlist before the first use"
        return TransactionError(
            f"{name} has a connection in this transaction already, and can have only one: {fix}"
        )
