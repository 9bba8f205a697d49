"""The interface between the ORM integrations and the adapter of a SQL database.

Its methods are synchronous. They run where the ORM itself does: in the thread of a synchronous
transaction, or in SQLAlchemy's greenlet. A `connection` is the DBAPI connection that the ORM holds.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, NoReturn, Protocol

from syncpoint.adapter import ConfigurationError, Participant, Transaction, TransactionError
from syncpoint.coordinator.errors import usage_error
from syncpoint.coordinator.transaction.context import (
    SnapshotBlock,
    current_snapshot,
    get_current,
    request_snapshots,
    snapshot_block,
)
from syncpoint.coordinator.transaction.tasks import record_write
from syncpoint.coordinator.transaction.transaction import RunningTransaction
from syncpoint.coordinator.transaction.unawaited import AwaitTracker, EnlistmentHandle

from ..sql_scanner import CONTROLS, Effect, may_write, scan

if TYPE_CHECKING:
    from .django.connections import DjangoAlias


Statement = tuple[str, Any]
"""SQL and its parameters, as they are passed to a DBAPI cursor."""

MAX_STATEMENTS = 1000
MAX_CHARACTERS = 1_000_000
_PARAMETER = re.compile(
    r"(\bset_config\"?\s*\((?:\s|--[^\n]*|/\*.*?\*/)*+)?(?:%%|%\((\w+)\)s|\$(\d+)|(%s))",
    re.IGNORECASE | re.DOTALL,
)


class EarlierSetting(NamedTuple):
    """The `Statement` for a setting that a connection already had when its transaction began."""

    statement: str
    parameters: tuple[str, str]


class ORMBranch(Protocol):
    """A branch on an ORM's connection. The ORM's commit and rollback must not reach the driver."""

    is_provided: bool = False
    """True if a statement that may change the session must make the connection count as lost."""
    statement_lock: AbstractContextManager[object] | None = None
    """The lock that SQLAlchemy's statements hold in a synchronous transaction."""

    @property
    def is_lost(self) -> bool:
        """True if the connection was closed, so that the ORM must discard it."""

    def ensure_begun(self) -> None:
        """Send BEGIN now if it is waiting for the first statement. Blocks the thread."""
        return

    def before_statement(self, statement: str) -> None:
        """Raise `TransactionError` unless the statement would be part of the branch."""
        return

    def after_statement(self, statement: str, rowcount: int) -> None:
        """Record that a statement has succeeded."""
        return

    def note_error(self, error: BaseException) -> None:
        """Record the driver's exception for a statement. May raise `TransactionAborted` instead."""
        return


class SessionWatcher(Protocol):
    """Detects whether the statements of `connection()` and `session()` have left session state."""

    def note_statement(self, statement: str, parameters: Any) -> None:
        """Record a statement. Sends nothing."""

    def has_changed(self, connection: Any) -> bool:
        """Return True if state may remain on the DBAPI connection, whose branch has ended."""


class SQLParticipant(Participant, Protocol):
    """A participant that ORMs can use."""

    _django: DjangoAlias | None
    """Set if `syncpoint.django.participant` created it."""


class SQLDatabase(Protocol):
    """An open participant's database."""

    participant: SQLParticipant
    dialects: ClassVar[Collection[str]]
    """The names of SQLAlchemy's dialects and Django's vendors for this kind of server."""
    aborts_on_rollback: bool
    """True if SQLAlchemy's `rollback()` and `close()` abort, even without `flush_on_commit`."""

    def begin(self, transaction: Transaction, connection: Any, lock: Any = None) -> ORMBranch:
        """Begin the transaction's branch on an idle connection, or return the one that it has.

        The connection is idle or lost by the time that later `after_end` callbacks run.

        Raises:
            TransactionError: The transaction has another connection to this database.
            ConfigurationError: The connection leads elsewhere, or is in a transaction.
            TransactionAborted: The connection is dead. Retryable.
        """

    def find_connection(self, transaction: Transaction) -> Any:
        """Return the driver's connection on which the branch has begun, or None. Sends nothing.

        The connection has no proxy of a tracer.
        """

    def connect_borrowed(self, transaction: Transaction, lock: Any = None) -> Any:
        """Return a SQLAlchemy `Connection` on the result of the participant's `connection()`.

        See `explicit_enlist.connect_lent`. `begin` must accept its DBAPI connection.
        """

    def end_read_transaction(
        self,
        connection: Any,
        history: Sequence[Statement] | None,
        *,
        keeps_settings: bool = True,
        commits: bool = True,
    ) -> Sequence[Statement]:
        """End the server's open transaction, if any, provided that it has only read.

        Args:
            connection: The ORM's connection. The ORM's own transaction stays open.
            history: `StatementHistory.statements`, or None if the statements are not all known.
            keeps_settings: False rejects a transaction that has local settings.
            commits: False rolls back, which on PostgreSQL also ends the effect of a plain SET.

        Returns:
            The statements that restore the transaction's local settings. One that it has not made
            itself is an `EarlierSetting`.

        Raises:
            ConfigurationError: The transaction has done more than read. It is still open.
        """

    def is_target_of(self, connection: Any) -> bool | None:
        """Return whether a connection that is not enlisted leads here, or None if unknown."""

    def is_named_by(self, url: Any) -> bool:
        """Return True if a SQLAlchemy URL has this database's address and name."""

    def may_have_written(self, transaction: Transaction, connection: Any) -> bool:
        """Return False if the transaction's branch has only read. The branch stays usable.

        `connection` is the branch's DBAPI connection if SQLAlchemy uses it, and otherwise None.
        """

    def has_lent_connection(self, transaction: Transaction) -> bool:
        """Return True if the branch may get statements that no ORM sees, as by `connection()`."""

    def note_tables(self, transaction: Transaction, connection: Any) -> None:
        """Add the tables that a called service has used on a DBAPI connection to `CallTables`."""

    def note_reads_before_rollback(self, transaction: Transaction, connection: Any) -> None:
        """Note the reads that the next statement, a rollback to a savepoint, is going to hide."""

    def watch_session(self, transaction: Transaction) -> SessionWatcher:
        """Return a watcher that receives the statements of the open branch's `connection()`."""

    def has_written(self, connection: Any) -> bool | None:
        """Return whether the connection's open transaction has written, or None if unknown.

        MySQL sees only the writes since the previous call, so ask before and after a statement.
        """


class ORMReader(ABC):
    """Base class of a `SnapshotReader` through which the ORMs read.

    `engine` is the participant's synchronous or inner engine, if it has one.
    """

    def __init__(self, database: SQLDatabase, engine: Any, *, blocking: bool) -> None:
        self.database = database
        self.engine = engine
        self.blocking = blocking
        self.shared: Any = None
        """The `SnapshotConnection`, once the engine has provided one."""
        self.provided: Any = None
        """The result of `session()`."""
        self.django: Any = None
        """The private connection of Django, once it is open."""
        self.locks: dict[str, Any] = {}
        self.cleanup = ExitStack()
        self._is_left = False

    @abstractmethod
    def attach(self, connection: Any) -> None:
        """Make an idle connection of the engine or of Django read the snapshot, or raise."""

    @abstractmethod
    def check_statement(self, connection: Any, statement: str) -> None:
        """Raise `TransactionError` unless the statement would read the snapshot and keep it."""

    @abstractmethod
    def connect_borrowed(self) -> Any:
        """Return a SQLAlchemy `Connection` on the result of the participant's `connection()`."""

    @abstractmethod
    def is_own(self, connection: object) -> bool:
        """Return True for the result of the participant's `connection()`."""

    def note_error(self, error: BaseException) -> None:  # noqa: B027
        """Record the driver's exception for a statement, if it can end a transaction unnoticed."""

    def create_handle[T](
        self, method: str, acquire: Callable[[], Coroutine[Any, Any, T]]
    ) -> EnlistmentHandle[T]:
        """Create the result of an asynchronous `connection()` or `session()`."""
        return EnlistmentHandle(method, acquire, AwaitTracker())

    def enter(self) -> None:
        """Let Django's ORM read the snapshot in the thread of a synchronous block."""
        if self.blocking and (alias := self.database.participant._django):
            alias.enter_snapshot(self)

    def ensure_not_left(self) -> None:
        """Raise `TransactionError` if nothing would return a connection any more."""
        if self._is_left:
            name = self.database.participant.name
            raise TransactionError(f"the snapshot of {name} is over: await its tasks in the block")

    def leave(self) -> None:
        """Close the session and return the ORMs' connections. Idempotent."""
        self._is_left = True
        self.cleanup.close()

    async def aleave(self) -> None:
        """Like `leave`, in the task of an asynchronous block."""
        self._is_left = True
        if self.locks:  # SQLAlchemy was used
            from sqlalchemy.util import greenlet_spawn

            await greenlet_spawn(self.leave)


def unwrap_proxy(value: Any) -> Any:
    """Return the driver's connection, cursor or class behind any proxies of tracers.

    Such a proxy, usually of `wrapt`, passes `isinstance`. But `type` and `is` see the proxy, C
    functions reject it, and its own methods call those that are shadowed on the connection. Leave
    the proxy to the application, so that its statements are traced.
    """
    while type(value) is not value.__class__ and hasattr(value, "__wrapped__"):
        value = value.__wrapped__
    return value


def get_django_alias(participant: Participant) -> str | None:
    """Return the alias for which a participant of any kind was created, or None."""
    django: DjangoAlias | None = getattr(participant, "_django", None)
    return None if django is None else django.alias


def list_readers() -> list[ORMReader]:
    """Return the readers of the current `snapshot()` block, or none outside a block."""
    block = current_snapshot()
    readers = block.readers.values() if block is not None and block.is_open else ()
    return [reader for reader in readers if isinstance(reader, ORMReader)]


def list_request_readers(statement: str, dialect: str) -> list[ORMReader]:
    """Return the readers of the request's `def` dependencies that a query must not bypass.

    Writes, and the work in a transaction or another snapshot, cannot be meant to read those.
    """
    blocks = [block for block in request_snapshots.get() if block.is_open]
    if not blocks or get_current() is not None or list_readers():
        return []
    summary = scan(statement, dialect)
    if summary.effect is Effect.WRITES or CONTROLS.issuperset(summary.commands):
        return []
    readers = (reader for block in blocks for reader in block.readers.values())
    return [reader for reader in readers if isinstance(reader, ORMReader)]


def reject_beside_request(subject: str, reader: ORMReader) -> NoReturn:
    """Raise `TransactionError` for a query that would bypass one of `list_request_readers`."""
    raise TransactionError(
        f"{subject} would read {reader.database.participant.name} outside the snapshot of a `def` "
        "dependency, which does not extend to the rest of its request: take the snapshot in the "
        "endpoint, or use the session that the dependency yields"
    )


def reject_omitted(is_used: Callable[[Any], object]) -> None:
    """Raise `TransactionError` if an ORM uses a participant that the current snapshot omits."""
    block = current_snapshot()
    for participant in filter(is_used, block.omitted) if block and block.is_open else ():
        raise TransactionError(
            f"{participant.name} was used in a snapshot that does not include this participant: "
            "add it to the arguments of snapshot(), or use it outside the block"
        )


def call_outside_snapshot[T](function: Callable[[], T]) -> T:
    """Call a function that opens a reader's connection, which must not be led to that reader."""
    token = snapshot_block.set(SnapshotBlock({}, blocking=False, is_open=False))
    try:
        return function()
    finally:
        snapshot_block.reset(token)


def run_coroutine[T](transaction: Transaction, coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the transaction's loop, from its thread or SQLAlchemy's greenlet."""
    if transaction.blocking:
        return transaction.run(coroutine)
    return load_await()(coroutine)


@cache
def load_await[T]() -> Callable[[Coroutine[Any, Any, T]], T]:
    from sqlalchemy import util

    return getattr(util, "await_", None) or util.await_only  # renamed in SQLAlchemy 2.1


def admit(transaction: Transaction) -> None:
    """Wait for a concurrency slot. The loop is not involved if the transaction has one."""
    if not isinstance(transaction, RunningTransaction) or transaction.admission.slot is None:
        run_coroutine(transaction, transaction.admit())


def is_branch_over(transaction: Transaction, participant: Participant) -> bool:
    """Return True if the transaction is over and had a branch on the participant.

    A deadline can roll a branch back before `SQLDatabase.begin` returns it. Its connection may then
    be closed or still enlisted, so the ORM must discard it.
    """
    if not isinstance(transaction, RunningTransaction) or not transaction.is_over:
        return False
    return any(each.participant == participant.name for each in transaction.driver.core.branches)


def note_statement(statement: object, dialect: str, to_text: Callable[[Any], str] = str) -> None:
    """Tell the current transaction if one of its tasks or threads sends a statement that writes."""
    transaction = get_current()
    if transaction is None:
        return
    tasks = transaction.tasks
    try:  # `get_write_tracker`, inlined because this runs for every statement
        if tasks.get_runner() == tasks.untracked_runner:
            return
    except RuntimeError:
        pass
    if may_write(to_text(statement), dialect):
        record_write(transaction)


def reject_autocommit(value: bool) -> None:
    """Reject enabling autocommit. It also replaces a driver's setter."""
    if value:
        raise usage_error(
            "isolation level AUTOCOMMIT is not possible in a global transaction: do that work in a "
            "function with propagation='not_supported'"
        )


ROLLBACK_FIXTURE_HINT = (
    "If a test fixture began a transaction to roll it back, "
    "use syncpoint.testing.rolled_back instead"
)


def open_transaction_error(problem: str, fix: str) -> ConfigurationError:
    """Return the error for a session or connection whose transaction a branch cannot take over."""
    return ConfigurationError(
        f"the connection has an open transaction that {problem}. {fix}. {ROLLBACK_FIXTURE_HINT}"
    )


class StatementHistory:
    """The distinct statements of one local transaction, without the values that they bound.

    The exception is the name of a setting: each one that is bound to `set_config` appears as the
    only parameter of a copy of its statement.

    Attributes:
        problem: Why the statements are not all known. Nothing more is recorded once it is set.
        repeatable: The recorded statements whose further executions would add nothing.
    """

    def __init__(self, problem: str = "") -> None:
        self.problem = problem
        self.repeatable: set[str] = set()
        self._statements: dict[Statement, None] = {}
        self._characters = 0

    @property
    def statements(self) -> list[Statement] | None:
        """The statements in the order of their first execution, or None if there is a problem."""
        return None if self.problem else list(self._statements)

    def record(self, statement: object, rows: Iterable[Any]) -> None:
        """Add a statement, with the parameters of each of its executions."""
        if self.problem:
            return
        if not isinstance(statement, str):
            self._discard("has run a statement that is not a string")
            return
        if (statement, None) not in self._statements:
            self._statements[statement, None] = None
            self._characters += len(statement)
        if self._characters > MAX_CHARACTERS:
            self._discard(f"has run more than {MAX_CHARACTERS} characters of SQL")
            return
        if "set_config" in statement.lower():
            for name in find_bound_names(statement, rows):
                if not isinstance(name, str):
                    self._discard("has changed a setting whose name is computed")
                    return
                self._statements[statement, (name,)] = None
        else:
            self.repeatable.add(statement)
        if len(self._statements) > MAX_STATEMENTS:
            self._discard(f"has run more than {MAX_STATEMENTS} different statements")

    def _discard(self, problem: str) -> None:
        self.problem = problem
        self._statements.clear()
        self.repeatable.clear()


def find_bound_names(statement: str, rows: Iterable[Any]) -> Iterator[object]:
    """Yield the parameters that are the first argument of `set_config`, and no other."""
    keys: list[str | int] = []
    position = 0
    for call, name, number, positional in _PARAMETER.findall(statement):
        if call and (name or number or positional):
            keys.append(name or (int(number) - 1 if number else position))
        position += bool(positional)
    for row in rows:
        for key in keys:
            try:
                yield row[key]
            except LookupError, TypeError:
                yield None
