"""Sessions that hold locks or wait for them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
import pytest

from syncpoint.coordinator.participant import BlockedSession
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import clean_database, query, temporary_role
from tests.support.waiting import until, until_blocking

ALICE = "UPDATE account SET balance = balance + 1 WHERE id = 'alice'"
BOB = "UPDATE account SET balance = balance + 1 WHERE id = 'bob'"
ALTER = "ALTER TABLE account ADD COLUMN note text"
READ = "SELECT count(*) FROM account"
ADVISORY = "SELECT pg_advisory_xact_lock(17)"
SHOWN_ALICE = "UPDATE account SET balance = balance + *** WHERE id = '***'"
SHOWN_ADVISORY = "SELECT pg_advisory_xact_lock(***)"


class Sessions:
    """User sessions that wait for locks. They are terminated when the block ends."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._open: list[psycopg.Connection[Any]] = []

    def wait(self, statement: str) -> int:
        """Start a statement that has to wait; returns the process id once it does."""
        connection = psycopg.connect(self.url, autocommit=True)
        self._open.append(connection)
        process = connection.info.backend_pid
        connection.pgconn.send_query(statement.encode())
        connection.pgconn.flush()
        waits = f"SELECT 1 FROM pg_locks WHERE pid = {process} AND NOT granted"
        until_blocking(lambda: query(self.url, waits))
        return process

    def __enter__(self) -> Sessions:
        return self

    def __exit__(self, *_: object) -> None:
        for connection in self._open:
            process = connection.info.backend_pid
            query(self.url, f"SELECT pg_terminate_backend({process})")
            connection.close()


def blockers_by_session(waiters: list[BlockedSession]) -> dict[int, int | None]:
    """Map each session to the session that it is queued behind."""
    return {entry.session: entry.behind for entry in waiters}


@pytest.fixture
def unprivileged_role(postgres_server: EmbeddedServer) -> Iterator[str]:
    """The URL of a role with only the default privileges."""
    with temporary_role(clean_database(postgres_server)) as url:
        yield url


def has_lock_wait(url: str) -> bool:
    """Return whether a session on the server waits for a lock."""
    return bool(query(url, "SELECT 1 FROM pg_locks WHERE NOT granted"))


async def until_lock_wait(url: str) -> None:
    await until(lambda: has_lock_wait(url))


@contextmanager
def blocked_statement(url: str) -> Iterator[str]:
    """Yield a statement that cannot finish before the block ends. Its first column is 7."""
    with psycopg.connect(url) as holder:
        holder.execute("SELECT pg_advisory_xact_lock(7)")
        yield "SELECT 7, pg_advisory_xact_lock_shared(7)"
