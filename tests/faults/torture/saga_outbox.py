"""The part of the workers' torture that enqueues sagas and sends events on its own connections.

Each *episode* starts an inbox, which is a saga that collects events, and sends it notes. Some of
its transactions and savepoints roll back. The inbox ends only after the table has drained, so it
also receives a note that is delivered twice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random

import psycopg

from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.faults.torture.fleet import SERVICE, Call

TABLE = "syncpoint_saga_outbox"
ROLLBACK_SHARE = 0.3
MAX_DEPTH = 2


@dataclass
class Sent:
    """The ids of started inboxes, and each note with the id of its inbox."""

    inboxes: list[str] = field(default_factory=list)
    notes: list[tuple[str, str]] = field(default_factory=list)

    def extend(self, other: Sent) -> None:
        self.inboxes += other.inboxes
        self.notes += other.notes


@dataclass(frozen=True)
class Received:
    """The state at the end of a run.

    Attributes:
        notes: The result of each inbox in the log, or None if it has not completed.
        openings: The calls of the inboxes' first steps.
        rows: The number of rows in the table.
    """

    notes: Mapping[str, Sequence[str] | None]
    openings: Sequence[Call]
    rows: int


def check(committed: Sent, received: Received) -> list[str]:
    """Return the violations."""
    violations = [f"{received.rows} rows remain in the table"] if received.rows else []
    for inbox in received.notes.keys() - set(committed.inboxes):
        violations.append(f"{inbox} started, but was rolled back")
    tokens = defaultdict(set)
    for call in received.openings:
        tokens[f"inbox-{call.number}"].add(call.token)
    sent = defaultdict(list)
    for inbox, note in committed.notes:
        sent[inbox].append(note)
    for inbox in committed.inboxes:
        if (starts := len(tokens[inbox])) != 1:
            violations.append(f"{inbox} started {starts} times")
        if (notes := received.notes.get(inbox)) is None:
            violations.append(f"{inbox} did not complete")
        elif repeated := [note for note, count in Counter(notes).items() if count > 1]:
            violations.append(f"{inbox} received {repeated} more than once")
        elif list(notes) != sent[inbox]:
            violations.append(f"{inbox} received {notes}, not {sent[inbox]}")
    return violations


class Application:
    """A web process with its own connections. It never opens its coordinator."""

    def __init__(self, log: str, database: str, seed: int) -> None:
        self.database = database
        self.committed = Sent()
        self.rolled_back = Sent()
        participants = [PostgreSQL("shop", database)]
        self._coordinator = Coordinator(log, cluster=SERVICE, participants=participants)
        self._sagas = Sagas(self._coordinator, service=SERVICE, run=False)
        self._random = Random(f"{seed} episodes")
        self._last_number = 0

    async def connect(self) -> psycopg.AsyncConnection:
        return await psycopg.AsyncConnection.connect(self.database, autocommit=True)

    async def execute(self, statement: str, values: tuple | None = None) -> list[tuple]:
        """Run a statement on a new connection, and return its rows."""
        async with await self.connect() as connection:
            cursor = await connection.execute(statement, values)
            return await cursor.fetchall() if cursor.description else []

    async def create_table(self) -> None:
        for statement in schema_statements(self._coordinator, participants=["shop"]):
            await self.execute(statement)

    async def count_rows(self) -> int:
        [(count,)] = await self.execute(f"SELECT count(*) FROM {TABLE}")
        return count

    async def run_episode(self, connection: psycopg.AsyncConnection, order: int) -> None:
        """Commit an order with an inbox, and then send that inbox further notes."""
        async with self.start_inbox(connection) as inbox:
            await self._sagas.enqueue(
                "place_order", {"number": order}, id=f"order-{order}", connection=connection
            )
        for _ in range(self._random.randrange(3)):
            await self._run_block(connection, inbox, self.committed, depth=0)

    @asynccontextmanager
    async def start_inbox(self, connection: psycopg.AsyncConnection) -> AsyncIterator[str]:
        """Run a transaction that commits a new inbox and its first notes."""
        async with connection.transaction():
            inbox = await self._enqueue_inbox(connection, self.committed)
            await self._send_note(connection, inbox, self.committed)
            await self._run_block(connection, inbox, self.committed, depth=1)
            yield inbox

    async def _run_block(
        self, connection: psycopg.AsyncConnection, inbox: str, parent: Sent, depth: int
    ) -> None:
        """Run a transaction or a savepoint. Unless it rolls back, add its work to `parent`."""
        sent = Sent()
        rolls_back = self._random.random() < ROLLBACK_SHARE
        async with connection.transaction(force_rollback=rolls_back):
            await self._send_note(connection, inbox, sent)
            if self._random.random() < 0.3:
                await self._send_note(connection, await self._enqueue_inbox(connection, sent), sent)
            if depth < MAX_DEPTH and self._random.random() < 0.5:
                await self._run_block(connection, inbox, sent, depth + 1)
                await self._send_note(connection, inbox, sent)
        (self.rolled_back if rolls_back else parent).extend(sent)

    async def _enqueue_inbox(self, connection: psycopg.AsyncConnection, sent: Sent) -> str:
        number = self._draw_number()
        inbox = f"inbox-{number}"
        await self._sagas.enqueue("inbox", {"number": number}, id=inbox, connection=connection)
        sent.inboxes.append(inbox)
        return inbox

    async def _send_note(self, connection: psycopg.AsyncConnection, inbox: str, sent: Sent) -> None:
        note = f"note-{self._draw_number()}"
        await self._sagas.send(inbox, "note", note, connection=connection)
        sent.notes.append((inbox, note))

    def _draw_number(self) -> int:
        self._last_number += 1
        return self._last_number
