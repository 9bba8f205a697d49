"""The statements of generated programs, as immutable trees.

A field's default is its plainest value, which the shrinker tries.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from enum import StrEnum

from .configuration import Configuration

CONNECTION = "connection"
SESSION = "session"
ORM = "orm"
PROVIDED = (CONNECTION, SESSION, ORM)
"""The ways to a database that need no variable: `connection()`, `session()` and Django's ORM."""

SHOP = "shop"
STOCK = "stock"

HEADERS = (b"plain", b"it's", b"50% \\n", "é".encode(), b"\x00\xff")


class Route(StrEnum):
    """The way of a `RoutedSend`. `frames` lists those that Syncpoint must refuse."""

    DIRECT = "direct"
    SPLIT = "a session that splits reads and writes"
    TWO_BINDS = "a session whose row has another bind"
    OTHER_DATABASE = "a connection to another database's outbox"
    TENANT = "a connection to a tenant's outbox"
    USING = "a receiver for a row of another alias"


statement = dataclass(frozen=True, repr=False)


@statement
class Node:
    """A statement. Its number is unique in the program, and appears in the names that it uses."""

    number: int

    def __repr__(self):
        values = [(each, getattr(self, each.name)) for each in fields(self)[1:]]
        given = [f"{each.name}={value!r}" for each, value in values if value != each.default]
        return f"{type(self).__name__}({', '.join([str(self.number), *given])})"


@statement
class Access(Node):
    """A statement on database `db`. `via` is one of `PROVIDED`, or a variable of `Open`."""

    via: str
    db: str


@statement
class Write(Access):
    """Store a row.

    Attributes:
        how: `sql`, `add` an object, `update` one that it queries, or change one that was `loaded`.
        failure: The error that the row causes: `bad` violates a constraint, and `conflict` is a
            serialization failure. With the prefix `late-`, they occur at the commit.
        once: True if only the first execution fails.
    """

    how: str = "sql"
    failure: str = ""
    once: bool = False


@statement
class Read(Access):
    """Run a query."""


@statement
class SetTenant(Access):
    """Select a tenant with SET LOCAL. Each row records the tenant that was in effect."""


@statement
class Flush(Access):
    """Call a session's `flush()`."""


@statement
class Commit(Access):
    """Call `commit()` of a session or a SQLAlchemy connection."""


@statement
class Rollback(Access):
    """Call `rollback()` of a session or a SQLAlchemy connection."""


@statement
class Enlist(Access):
    """Pass a session or a SQLAlchemy connection to `enlist()`, with `flush_on_commit`."""


@statement
class Savepoint(Access):
    """A block of `begin_nested()`, of psycopg's `transaction()`, or of `atomic()`."""

    body: tuple = ()


@statement
class Send(Node):
    """Send a record through the outbox. `header` is an index of `HEADERS`."""

    header: int = 0


@statement
class SendThrough(Access):
    """Like `Send`, with `connection=`. With `is_batch`, it calls `send_batch()`."""

    header: int = 0
    is_batch: bool = False


@statement
class RoutedSend(Node):
    """A plain transaction with a row and a record. `failure` and `once` are those of `Write`.

    With `is_saga`, it enqueues a saga in place of the record.
    """

    route: str = Route.DIRECT.value
    failure: str = ""
    once: bool = False
    is_saga: bool = False


@statement
class Enqueue(Node):
    """Enqueue a saga."""


@statement
class Notify(Node):
    """Send an event to a running saga."""


@statement
class EnqueueThrough(Access):
    """Like `Enqueue`, with `using()`. With `by_name`, it calls `sagas.enqueue(connection=...)`."""

    by_name: bool = False


@statement
class NotifyThrough(Access):
    """Like `Notify`, with `connection=`."""


@statement
class Raise(Node):
    """Raise the application's exception, or a retryable abort."""

    retryable: bool = False
    once: bool = False


@statement
class Catch(Node):
    """Ignore an exception of the body."""

    body: tuple = ()


@statement
class Open(Node):
    """A block with the application's own session on `dbs`, or with a SQLAlchemy connection.

    Attributes:
        is_core: True for a connection.
        is_bound: True for a session that is bound to a connection, which has a variable too.
        begins: True if a `begin()` block surrounds the body.
        keeps_objects: True for `expire_on_commit=False`.
        has_savepoint: True for `join_transaction_mode="create_savepoint"`.
        listens: True if the session has an `after_commit` listener.
    """

    dbs: str
    is_core: bool = False
    is_bound: bool = False
    begins: bool = False
    keeps_objects: bool = False
    has_savepoint: bool = False
    listens: bool = False
    body: tuple = ()

    @property
    def variable(self):
        return self.connection_variable if self.is_core else f"s{self.number}"

    @property
    def connection_variable(self):
        return f"c{self.number}"


@statement
class Call(Node):
    """Define a transactional function, and call it.

    Attributes:
        host: `function`, a saga's `step`, a Kafka `handler`, or one for a `batch` of two records.
        retry: Empty, `attempts`, or the application's own `loop`.
        has_key: True if it has an idempotency key.
        is_repeated: True if it is called a second time, with the same key.
        has_lock: True if it has the option `lock`.
    """

    host: str = "function"
    propagation: str = "required"
    retry: str = ""
    has_key: bool = False
    is_repeated: bool = False
    has_lock: bool = False
    body: tuple = ()


@statement
class CallService(Node):
    """Run the body in an HTTP endpoint that joins the transaction.

    Attributes:
        service: `STOCK` has its own coordinator and database, and `SHOP` those of the caller.
        refuses: True if it then responds with a status that the caller has declared as a refusal.
    """

    service: str
    ignores_status: bool = False
    refuses: bool = False
    body: tuple = ()


@statement
class Lock(Node):
    """A block of `coordinator.lock()`."""

    body: tuple = ()


@statement
class Task(Node):
    """One task or thread of `Concurrently`."""

    body: tuple = ()


@statement
class Concurrently(Node):
    """Run tasks or threads.

    Attributes:
        how: A `group` waits for all, `gather` until the first failure, and `start` for none.
    """

    how: str = "group"
    body: tuple = ()


@statement
class BeforeCommit(Node):
    """Register the body with the transaction's `before_commit`."""

    body: tuple = ()


@statement
class Listener(Node):
    """Register the body, which only adds objects, as a `before_commit` listener of `session()`."""

    db: str
    body: tuple = ()


@statement
class AfterCommit(Node):
    """Register the body with `after_end`, or with Django's `on_commit` for database `db`."""

    db: str = ""
    body: tuple = ()


@dataclass(frozen=True)
class Program:
    """The body of a request.

    Attributes:
        order: The seed for the order of the tasks' steps.
        overlap: The probability that a step starts while the previous one is still running.
    """

    configuration: Configuration
    body: tuple
    order: int = 0
    overlap: float = 0.0


def walk(parent):
    """Yield all statements below a program or a statement, each before its body."""
    for node in getattr(parent, "body", ()):
        yield node
        yield from walk(node)
