"""Random client operations, and their execution through the async and the sync API.

An operation moves money in one or two branches, and inserts a marker row for each change in the
same branch. Some are meant to fail: by an exception, a no vote, a timeout or cancellation. The no
vote comes from a deferred constraint in PostgreSQL, and from a swallowed statement error in MySQL.

Two-way transfers go in both directions between a few accounts, so that they deadlock across the
databases. They record their long waits, from which the checker finds cycles without the detector.

A contested call has an idempotency key, and races with an `abort()` that is aimed at its commit.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

import msgspec
import pymysql
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import Coordinator
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.faults.timing import pace, pace_blocking
from tests.faults.torture.commit_races import CommitAborter
from tests.faults.torture.history import HistoryFile
from tests.faults.torture.model import DATABASES, EVENTS, MAX_CYCLE_SECONDS, Change, WaitLine

KEY_SECONDS = 3.0
"""All clients use the same few keys for this long, along with those of the previous period."""
KEYS_AT_A_TIME = 4
REQUEST_TIMEOUT = 3.0
TWO_WAY_TIMEOUT = 5.0
TWO_WAY_ACCOUNTS = 2
"""The accounts per database that two-way transfers share. They change every second, so that a row
that a fault keeps locked stops only a few clients.
"""

MOVE = "UPDATE account SET balance = balance + {amount} WHERE id = {account}"
READ_TOTAL = "SELECT sum(balance) FROM account"
NO_LOCK_TIMEOUT = "SET LOCAL lock_timeout = 0"
"""The participants' lock timeout would end a cycle early, and hide a detector that misses it."""
FUNCTION_NAME = "operation"
"""Shared by both APIs, because reusing a key from another function is a conflict."""
VIOLATE_CONSTRAINT = "INSERT INTO refused (note) VALUES ('twice'), ('twice')"

SQLParticipant = PostgreSQL | MySQL


class Base(DeclarativeBase):
    pass


class MarkerRow(Base):
    __tablename__ = "marker"
    place: Mapped[int] = mapped_column(primary_key=True)
    op: Mapped[str]
    change: Mapped[int]
    account: Mapped[int]
    amount: Mapped[int]
    transaction: Mapped[str | None]
    key: Mapped[str | None]


class Unwanted(Exception):
    """Raised by the transaction's body to abort it."""


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """One operation. `fate` is its deliberate failure, usually "none"."""

    op: str
    changes: tuple[Change, ...]
    reads: tuple[str, ...] = ()
    seconds: float
    sessions: bool = False
    decorated: bool = False
    joined: bool = False
    savepoint: bool = False
    sends: bool = False
    passes_connection: bool = False
    plain: bool = False
    two_way: bool = False
    contested: bool = False
    attempts: int = 1
    key: str | None = None
    fate: str = "none"
    after: float = 0.0

    @property
    def publishes(self) -> bool:
        return self.contested or not (self.decorated or self.plain)

    @property
    def must_abort(self) -> bool:
        return self.fate in ("raise", "doom", "vote no")

    @property
    def how(self) -> str:
        """A readable description for the history."""
        labels = ["session" if self.sessions else "connection"]
        labels.append("decorated" if self.decorated else "block")
        labels = ["plain transaction"] if self.plain else labels
        labels += [name for name in ("joined", "savepoint", "contested") if getattr(self, name)]
        labels += ["sends"] if self.sends else []
        labels += ["connection="] if self.passes_connection else []
        labels += ["two-way"] if self.two_way else []
        labels += [f"reads {name}" for name in self.reads]
        labels += [self.fate] if self.fate != "none" else []
        return ", ".join(labels)


def draw_operation(
    draw: random.Random,
    op: str,
    accounts: int,
    elapsed: float,
    *,
    blocking: bool,
    kafka: bool = False,
) -> Operation:
    """Generate a client's next operation. `elapsed` is the time since the run started."""
    failures = ["none"] * 72 + ["raise"] * 8 + ["doom"] * 4 + ["vote no"] * 6 + ["slow"] * 4
    failures += ["slow"] * 3 if blocking else ["cancel"] * 3
    failure = draw.choice(failures)
    decorated = failure not in ("doom", "cancel") and draw.random() < 0.5
    changes, reads = _changes(draw, accounts)
    key = None
    if draw.random() < 0.12:
        window = max(int(elapsed / KEY_SECONDS) - draw.randrange(2), 0)
        key = f"{window}.{draw.randrange(KEYS_AT_A_TIME)}"
    seconds = 0.5 if failure == "slow" else draw.choice((0.5, 2.0, 3.0, 3.0, 5.0))
    return Operation(
        op=op,
        changes=changes,
        reads=reads,
        seconds=seconds,
        sessions=draw.random() < 0.3,
        decorated=decorated,
        joined=draw.random() < 0.1,
        savepoint=draw.random() < 0.1,
        sends=kafka and bool(changes) and draw.random() < 0.7,
        attempts=3 if decorated and draw.random() < 0.3 else 1,
        key=key,
        fate=failure,
        after=draw.uniform(0.8, 1.3) * seconds if failure == "slow" else draw.uniform(0, 0.03),
    )


def make_two_way(
    operation: Operation, draw: random.Random, accounts: int, elapsed: float
) -> Operation:
    """Turn an operation into a two-way transfer that uses the same API."""
    first = int(elapsed) * TWO_WAY_ACCOUNTS
    changes = tuple(
        Change(database, (first + draw.randrange(TWO_WAY_ACCOUNTS)) % accounts, amount)
        for database, amount in zip(draw.sample(DATABASES, 2), (-1, 1), strict=True)
    )
    return Operation(
        op=operation.op,
        changes=changes,
        seconds=TWO_WAY_TIMEOUT,
        sessions=operation.sessions,
        decorated=operation.decorated,
        savepoint=operation.savepoint,
        sends=operation.sends,
        two_way=True,
        attempts=operation.attempts,
        after=draw.uniform(0, 0.1),
    )


def make_contested(operation: Operation) -> Operation:
    """Turn an operation into a keyed call that fails only if the aimed abort comes first."""
    return msgspec.structs.replace(
        operation, contested=True, key=operation.key or operation.op, fate="none", attempts=1
    )


@contextmanager
def _record_long_wait(
    history: HistoryFile, operation: Operation, held_since: float
) -> Iterator[None]:
    """Record the second change of a two-way transfer, if it takes longer than a cycle may last."""
    since, transaction = time.monotonic(), active_transaction()
    try:
        yield
    finally:
        if transaction is not None and time.monotonic() - since >= MAX_CYCLE_SECONDS:
            holds, wants = operation.changes
            history.write(
                WaitLine, op=operation.op, holds=holds, wants=wants, held_since=held_since,
                since=since, deadline=transaction.deadline,
            )  # fmt: skip


def _changes(draw: random.Random, accounts: int) -> tuple[tuple[Change, ...], tuple[str, ...]]:
    """Return random changes that sum to zero, and the databases to read only."""
    shape = draw.choices(("two", "wide", "one", "one and look", "look"), (60, 10, 15, 10, 5))[0]
    here, there = draw.sample(DATABASES, 2)
    amount = draw.randint(1, 5)

    def change(database: str, amount: int) -> Change:
        return Change(database, draw.randrange(accounts), amount)

    if shape == "look":
        return (), (here, there)
    changes = [change(here, -amount)]
    if shape in ("two", "wide"):
        changes.append(change(there, amount))
    else:
        changes.append(change(here, amount))
    if shape == "wide":
        changes += [change(here, amount), change(there, -amount)]
    return tuple(changes), (there,) if shape == "one and look" else ()


# Statements shared by connections and sessions.


def build_marker(operation: Operation, number: int, transaction: str | None) -> dict[str, Any]:
    change = operation.changes[number]
    return {
        "op": operation.op,
        "change": number,
        "account": change.account,
        "amount": change.amount,
        "transaction": transaction,
        "key": operation.key,
    }


MARK = (
    "INSERT INTO marker (op, change, account, amount, transaction, key) VALUES "
    "(%(op)s, %(change)s, %(account)s, %(amount)s, %(transaction)s, %(key)s)"
)
MYSQL_MARK = MARK.replace(" change,", " `change`,").replace(" key)", " `key`)")


def _mysql_change(operation: Operation, move: str) -> list[str]:
    """Return the statements of a change on a MySQL connection, which has no savepoint method."""
    return ["SAVEPOINT move", move, "RELEASE SAVEPOINT move"] if operation.savepoint else [move]


def _swallow_mysql_violation() -> AbstractContextManager[None]:
    """Ignore a duplicate key. The server would let the transaction commit; the adapter must not."""
    return suppress(pymysql.IntegrityError, IntegrityError)


class Topic:
    """The topic to which operations send a record, keyed by the debited account."""

    def __init__(self, brokers: str, name: str, *, has_outbox: bool, direct: bool = False) -> None:
        mode = {"mode": "outbox", "outbox": DATABASES[0]} if has_outbox else {"mode": "prepared"}
        if direct:
            mode["direct_rounds"] = True
        self.events = Kafka(EVENTS, brokers, request_timeout=REQUEST_TIMEOUT, **mode)
        self._name = name

    async def send(self, operation: Operation, transaction: str | None, **options: Any) -> None:
        key, value = _record(operation, transaction)
        await self.events.send(self._name, value, key, **options)

    def send_blocking(self, operation: Operation, transaction: str | None, **options: Any) -> None:
        key, value = _record(operation, transaction)
        self.events.blocking.send(self._name, value, key, **options)


def _record(operation: Operation, transaction: str | None) -> tuple[bytes, bytes]:
    source = operation.changes[0]
    key = f"{source.database} {source.account}".encode()
    return key, msgspec.json.encode((operation.op, transaction))


class AsyncRunner:
    """Runs operations on an event loop, and adds the transaction ids that they read to `ids`."""

    def __init__(
        self,
        coordinator: Coordinator,
        participants: Mapping[str, SQLParticipant],
        ids: dict[str, str],
        history: HistoryFile,
        aborter: CommitAborter,
        topic: Topic | None = None,
    ) -> None:
        self._coordinator = coordinator
        self._participants = participants
        self._ids = ids
        self._history = history
        self._aborter = aborter
        self._topic = topic

    async def run(self, operation: Operation) -> str:
        """Run an operation, and return the name of the operation that was applied."""
        if operation.fate == "cancel":
            task = asyncio.ensure_future(self._run(operation))
            asyncio.get_running_loop().call_later(operation.after, task.cancel)
            return await task
        return await self._run(operation)

    async def _run(self, operation: Operation) -> str:
        if not operation.decorated:
            scope = self._coordinator.transaction(timeout=operation.seconds, key=operation.key)
            async with scope as transaction:
                await self._work(operation, transaction)
            return operation.op

        async def body() -> str:
            await self._work(operation, active_transaction() if operation.publishes else None)
            return operation.op

        body.__qualname__ = FUNCTION_NAME
        decorate = self._coordinator.transactional(**_decorator_options(operation))
        return str(await decorate(body)())

    async def _work(self, operation: Operation, transaction: GlobalTransaction | None) -> None:
        name = None
        if transaction is not None:
            name = self._ids[operation.op] = transaction.id
        for number in range(len(operation.changes)):
            if operation.two_way and number:
                held_since, database = time.monotonic(), operation.changes[number].database
                await pace(operation.after)
                if isinstance(self._participants[database], PostgreSQL):
                    await self._execute(operation, database, NO_LOCK_TIMEOUT)
                with _record_long_wait(self._history, operation, held_since):
                    await self._change(operation, number, name)
            elif operation.joined and number == len(operation.changes) - 1:
                join = self._coordinator.transactional(self._change)
                await join(operation, number, name)
            else:
                await self._change(operation, number, name)
        if self._topic is not None and operation.sends:
            await self._topic.send(operation, name, **await self._get_send_options(operation))
        for database in operation.reads:
            await self._execute(operation, database, READ_TOTAL)
        if operation.fate == "vote no":
            database = operation.changes[0].database if operation.changes else DATABASES[0]
            with _swallow_mysql_violation():
                await self._execute(operation, database, VIOLATE_CONSTRAINT)
        if operation.fate == "slow":
            await pace(operation.after)
        if operation.fate == "raise":
            raise Unwanted
        if operation.fate == "doom" and transaction is not None:
            transaction.abort("doomed by its own")
        if operation.contested:
            await pace(self._aborter.aim(name))

    async def _get_send_options(self, operation: Operation) -> dict[str, Any]:
        if not operation.passes_connection:
            return {}
        outbox = self._participants[DATABASES[0]]
        return {"connection": await (outbox.session if operation.sessions else outbox.connection)()}

    async def _change(self, operation: Operation, number: int, transaction: str | None) -> None:
        change, marker = operation.changes[number], build_marker(operation, number, transaction)
        move = MOVE.format(amount=change.amount, account=change.account)
        participant = self._participants[change.database]
        if operation.sessions:
            session = await participant.session()
            if operation.savepoint:
                async with session.begin_nested():
                    await session.execute(text(move))
            else:
                await session.execute(text(move))
            session.add(MarkerRow(**marker))
            return
        if isinstance(participant, MySQL):
            async with (await participant.connection()).cursor() as cursor:
                for statement in _mysql_change(operation, move):
                    await cursor.execute(statement)
                await cursor.execute(MYSQL_MARK, marker)
            return
        connection = await participant.connection()
        if operation.savepoint:
            async with connection.transaction():
                await connection.execute(move.encode())
        else:
            await connection.execute(move.encode())
        await connection.execute(MARK, marker)

    async def _execute(self, operation: Operation, database: str, statement: str) -> None:
        participant = self._participants[database]
        if operation.sessions:
            await (await participant.session()).execute(text(statement))
        elif isinstance(participant, MySQL):
            async with (await participant.connection()).cursor() as cursor:
                await cursor.execute(statement)
        else:
            await (await participant.connection()).execute(statement.encode())


class SyncRunner:
    """Runs the same operations in a thread without an event loop."""

    def __init__(
        self,
        coordinator: Coordinator,
        participants: Mapping[str, SQLParticipant],
        ids: dict[str, str],
        history: HistoryFile,
        aborter: CommitAborter,
        topic: Topic | None = None,
    ) -> None:
        self._coordinator = coordinator
        self._participants = participants
        self._ids = ids
        self._history = history
        self._aborter = aborter
        self._topic = topic

    def run(self, operation: Operation) -> str:
        if not operation.decorated:
            blocking = self._coordinator.blocking
            scope = blocking.transaction(timeout=operation.seconds, key=operation.key)
            with scope as transaction:
                self._work(operation, transaction)
            return operation.op

        def body() -> str:
            self._work(operation, active_transaction() if operation.publishes else None)
            return operation.op

        body.__qualname__ = FUNCTION_NAME
        decorate = self._coordinator.blocking.transactional(**_decorator_options(operation))
        return str(decorate(body)())

    def _work(self, operation: Operation, transaction: GlobalTransaction | None) -> None:
        name = None
        if transaction is not None:
            name = self._ids[operation.op] = transaction.id
        for number in range(len(operation.changes)):
            if operation.two_way and number:
                held_since, database = time.monotonic(), operation.changes[number].database
                pace_blocking(operation.after)
                if isinstance(self._participants[database], PostgreSQL):
                    self._execute(operation, database, NO_LOCK_TIMEOUT)
                with _record_long_wait(self._history, operation, held_since):
                    self._change(operation, number, name)
            elif operation.joined and number == len(operation.changes) - 1:
                join = self._coordinator.blocking.transactional(self._change)
                join(operation, number, name)
            else:
                self._change(operation, number, name)
        if self._topic is not None and operation.sends:
            self._topic.send_blocking(operation, name, **self._get_send_options(operation))
        for database in operation.reads:
            self._execute(operation, database, READ_TOTAL)
        if operation.fate == "vote no":
            database = operation.changes[0].database if operation.changes else DATABASES[0]
            with _swallow_mysql_violation():
                self._execute(operation, database, VIOLATE_CONSTRAINT)
        if operation.fate == "slow":
            pace_blocking(operation.after)
        if operation.fate == "raise":
            raise Unwanted
        if operation.fate == "doom" and transaction is not None:
            transaction.abort("doomed by its own")
        if operation.contested:
            pace_blocking(self._aborter.aim(name))

    def _get_send_options(self, operation: Operation) -> dict[str, Any]:
        if not operation.passes_connection:
            return {}
        outbox = self._participants[DATABASES[0]].blocking
        return {"connection": outbox.session() if operation.sessions else outbox.connection()}

    def _change(self, operation: Operation, number: int, transaction: str | None) -> None:
        change, marker = operation.changes[number], build_marker(operation, number, transaction)
        move = MOVE.format(amount=change.amount, account=change.account)
        participant = self._participants[change.database]
        if operation.sessions:
            session = participant.blocking.session()
            if operation.savepoint:
                with session.begin_nested():
                    session.execute(text(move))
            else:
                session.execute(text(move))
            session.add(MarkerRow(**marker))
            return
        if isinstance(participant, MySQL):
            with participant.blocking.connection().cursor() as cursor:
                for statement in _mysql_change(operation, move):
                    cursor.execute(statement)
                cursor.execute(MYSQL_MARK, marker)
            return
        connection = participant.blocking.connection()
        if operation.savepoint:
            with connection.transaction():
                connection.execute(move.encode())
        else:
            connection.execute(move.encode())
        connection.execute(MARK, marker)

    def _execute(self, operation: Operation, database: str, statement: str) -> None:
        participant = self._participants[database]
        if operation.sessions:
            participant.blocking.session().execute(text(statement))
        elif isinstance(participant, MySQL):
            with participant.blocking.connection().cursor() as cursor:
                cursor.execute(statement)
        else:
            participant.blocking.connection().execute(statement.encode())


def _decorator_options(operation: Operation) -> dict[str, Any]:
    how: dict[str, Any] = {"timeout": operation.seconds, "attempts": operation.attempts}
    if operation.key is not None:
        key = operation.key
        how |= {"idempotency_key": lambda: key, "record_result": True}
    return how
