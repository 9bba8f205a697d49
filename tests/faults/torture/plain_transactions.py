"""Operations without a global transaction, which pass their own connection to `send()`.

They run in the outbox's database: with psycopg on the event loop, and with a SQLAlchemy session in
threads. With `savepoint`, they also send a copy of their record in a savepoint that they roll back.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
from sqlalchemy import NullPool, create_engine
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.faults.torture.model import DATABASES, Change
from tests.faults.torture.operations import (
    MARK,
    MOVE,
    VIOLATE_CONSTRAINT,
    Operation,
    Topic,
    Unwanted,
    build_marker,
)

CONNECT_OPTIONS: dict[str, Any] = {
    "connect_timeout": 3,
    "options": "-c lock_timeout=1s -c idle_in_transaction_session_timeout=3s",
}
"""No coordinator limits these transactions, so the server releases a paused client's locks."""


class CommitUnanswered(Exception):
    """The connection failed during a plain COMMIT, which may have succeeded."""


def make_plain(operation: Operation) -> Operation:
    """Turn a sending operation into a plain transaction in the outbox's database."""
    return Operation(
        op=operation.op,
        changes=tuple(
            Change(DATABASES[0], each.account, each.amount) for each in operation.changes
        ),
        seconds=operation.seconds,
        savepoint=operation.savepoint,
        sends=True,
        passes_connection=True,
        plain=True,
        fate=operation.fate if operation.fate in ("raise", "vote no") else "none",
    )


class PlainRunner:
    """Runs each plain operation on a new connection, and returns its name."""

    def __init__(self, url: str, topic: Topic) -> None:
        self._url = url
        self._topic = topic
        self._engine = create_engine(
            "postgresql+psycopg://",
            creator=lambda: psycopg.connect(url, **CONNECT_OPTIONS),
            poolclass=NullPool,
        )

    async def run(self, operation: Operation) -> str:
        async with await psycopg.AsyncConnection.connect(self._url, **CONNECT_OPTIONS) as own:
            for statement, parameters in _list_statements(operation):
                await own.execute(statement.encode(), parameters)
            if operation.savepoint:
                async with own.transaction(force_rollback=True):
                    await self._topic.send(operation, None, connection=own)
            await self._topic.send(operation, None, connection=own)
            with _committing(operation):
                await own.commit()
        return operation.op

    def run_blocking(self, operation: Operation) -> str:
        with Session(self._engine) as session:
            for statement, parameters in _list_statements(operation):
                session.connection().exec_driver_sql(statement, parameters)
            if operation.savepoint:
                with suppress(Unwanted), session.begin_nested():
                    self._topic.send_blocking(operation, None, connection=session)
                    raise Unwanted
            self._topic.send_blocking(operation, None, connection=session)
            with _committing(operation):
                session.commit()
        return operation.op


def _list_statements(operation: Operation) -> Iterator[tuple[str, dict[str, Any] | None]]:
    for number, change in enumerate(operation.changes):
        yield MOVE.format(amount=change.amount, account=change.account), None
        yield MARK, build_marker(operation, number, None)
    if operation.fate == "vote no":
        yield VIOLATE_CONSTRAINT, None


@contextmanager
def _committing(operation: Operation) -> Iterator[None]:
    """Surround the commit, or raise in its place if that is the operation's fate."""
    if operation.fate == "raise":
        raise Unwanted
    try:
        yield
    except (psycopg.OperationalError, OperationalError) as error:
        raise CommitUnanswered(str(error)) from error
