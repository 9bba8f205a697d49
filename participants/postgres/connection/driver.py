"""The interface to a connection of asyncpg or psycopg2.

Only the work and the vote run on such a connection. Phase two and recovery use psycopg 3.

These drivers cannot pipeline and mostly send their own BEGIN and ROLLBACK, which costs round trips.
On asyncpg without SQLAlchemy, a timeout error does not name the lock that a statement waited for.
Supported are asyncpg from 0.30 and psycopg2 from 2.9.10.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Sequence
from enum import Enum, auto
from typing import Any, ClassVar, NoReturn

from syncpoint.coordinator.errors import usage_error

from ..sql.parameters import Parameter
from ..sql.responses import PostgresReply

StatementHook = Callable[[str], Awaitable[None] | None]
"""Receives a statement's text, and returns anything that must complete before it is sent."""

StatementReporter = Callable[[str, Exception | None], None]

RESET_FIX = "call reset() after the transaction, and leave its end to the transactional function"


class ConnectionState(Enum):
    """The state of a connection, as far as its driver reveals it."""

    IDLE = auto()
    IN_TRANSACTION = auto()
    BUSY = auto()
    CLOSED = auto()


class Driver(ABC):
    """Adapter for the connection `raw`. Its coroutines never block the event loop."""

    name: ClassVar[str]
    is_async: ClassVar[bool]
    restart_sql = "COMMIT AND CHAIN"
    """After `begin`, SQL that replaces its transaction by one that has its owner's modes."""
    merges_messages = False
    """True if the driver sends neither BEGIN nor ROLLBACK for a branch that ends normally."""

    def __init__(self, raw: Any) -> None:
        self.raw = raw

    @property
    def was_reset(self) -> bool:
        """True if the owner has removed the guard against writes that follow the branch."""
        return False

    @property
    @abstractmethod
    def state(self) -> ConnectionState:
        """The connection's state, without a round trip."""

    @property
    def is_busy(self) -> bool:
        """True if a statement is known to be running. The state of asyncpg does not show that."""
        return self.state is ConnectionState.BUSY

    @property
    @abstractmethod
    def backend_pid(self) -> int:
        """The process id from the login, which a pooler makes up."""

    @property
    @abstractmethod
    def identity_key(self) -> Hashable:
        """A key of the connection for `IdentityCache`."""

    @abstractmethod
    def get_parameter(self, name: str) -> str | None:
        """Return a setting that the server reports unasked, or None if it does not report it."""

    @abstractmethod
    async def begin(self) -> None:
        """Begin a transaction through the driver, so that its modes and savepoints apply."""

    def defer_begin(self) -> bool:
        """Leave BEGIN to `restart_sql` on a direct connection; return False if `begin` must run."""
        return False

    def intercept(self, hook: StatementHook) -> bool:
        """Call `hook` before each of the owner's statements; return False if that is impossible."""
        return False

    def stop_intercepting(self) -> None:  # noqa: B027
        """Undo `intercept`, if it was called."""

    @abstractmethod
    def watch(self, is_wanted: Callable[[], bool], report: StatementReporter) -> None:
        """Report the text and any error of each statement, if `is_wanted` when it is sent.

        Also keep the driver's `reset()` from removing the guards of the branch unnoticed.
        """

    @abstractmethod
    def stop_watching(self) -> None:
        """Undo `watch`, if it was called."""

    @abstractmethod
    async def end(self) -> None:
        """Roll back through the driver, so that it no longer expects a transaction."""

    @abstractmethod
    async def run(self, statement: str, parameters: Sequence[Parameter] = ()) -> int:
        """Run a statement and return the number of affected rows. Driver errors propagate.

        The parameters replace each `%s`, regardless of the owner's codecs and adapters.
        """

    async def run_queued(self, statement: str, parameters: Sequence[Parameter] = ()) -> int:
        """Like `run`, while the connection's owner may be running a statement."""
        return await self.run(statement, parameters)

    @abstractmethod
    async def execute(self, statement: str, seconds: float, *, rows: bool) -> PostgresReply:
        """Send a message and return its reply, also for errors and lost connections.

        With `rows` the message must be one SELECT, or be from `DriverSession.prepare_writer`.
        Values are returned as text. The caller enforces the limit of `seconds`, which only
        overrides the driver's timeout.
        """

    @abstractmethod
    def disconnect(self) -> None:
        """Break the connection without waiting, which fails any statement that is running."""

    def close(self) -> None:  # noqa: B027
        """Free a disconnected connection, if necessary; called in its owner's task or thread."""


def reject_reset() -> NoReturn:
    """Raise `TransactionError` in place of a driver's `reset()`."""
    raise usage_error(f"a connection of a global transaction cannot be reset: {RESET_FIX}")
