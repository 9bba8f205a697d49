"""The databases of the crash tests, as the harness prepares and inspects them."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

import msgspec
import psycopg

from syncpoint.coordinator.model import Xid
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.crash.invariants import OPENING_BALANCE
from tests.faults.crash.matrix import PARTICIPANTS
from tests.support.servers.postgres import cache_connections, gids, query

SCHEMA = """
CREATE TABLE account (id text PRIMARY KEY, balance int NOT NULL);
CREATE TABLE marker (transaction text NOT NULL, account text NOT NULL);
CREATE TABLE entry (id serial PRIMARY KEY, note text UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION move(amount int, transaction text, owner text) RETURNS void LANGUAGE sql AS $$
    UPDATE account SET balance = balance + amount WHERE id = owner;
    INSERT INTO marker VALUES (transaction, owner)
$$;
"""
# Newer than any horizon, so that only their log id protects them.
FOREIGN_GIDS = {
    name: f"sp:{'f' * 16}:{'e' * 16}:ffffffff-0000-7000-8000-000000000000:{number:016x}"
    for number, name in enumerate(PARTICIPANTS)
}


class DatabaseSnapshot(msgspec.Struct):
    """The balances, markers, prepared branches and locked accounts of one database."""

    balances: dict[str, int]
    markers: dict[str, list[str]]
    branches: dict[str, list[str]]
    """Names of prepared branches by their transactions."""
    locked: frozenset[str]


class Database(Protocol):
    """A participant's database with the tables `account` and `marker`."""

    kind: str
    """The participant's kind in a configuration file."""
    url: str

    def open_accounts(self, accounts: Sequence[str]) -> None:
        """Roll back the branches that earlier failures left, and create the accounts."""

    def foreign_branch(self, survived: list[bool]) -> AbstractContextManager[None]:
        """Prepare a branch of another log if possible. On exit, append whether it survived."""

    def has_sessions(self) -> bool:
        """Return whether the server still has a session of a participant."""

    def prepared(self) -> list[str]:
        """Return the names of the prepared branches, except the foreign one."""

    def snapshot(self) -> DatabaseSnapshot:
        """Read the state of all accounts without waiting for locks."""


class PostgresDatabase:
    """A new `Database` on a running PostgreSQL server."""

    kind = "postgresql"

    def __init__(self, participant: str, server: EmbeddedServer) -> None:
        self.url = server.create_database(f"crash_{participant}_{secrets.token_hex(4)}")
        self._foreign_gid = FOREIGN_GIDS[participant]
        cache_connections(self.url)
        query(self.url, SCHEMA)

    def open_accounts(self, accounts: Sequence[str]) -> None:
        for gid in gids(self.url):
            query(self.url, f"ROLLBACK PREPARED '{gid}'")
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute(
                "INSERT INTO account SELECT unnest(%s::text[]), %s",
                (list(accounts), OPENING_BALANCE),
            )

    @contextmanager
    def foreign_branch(self, survived: list[bool]) -> Iterator[None]:
        if query(self.url, "SHOW max_prepared_transactions") == [("0",)]:
            yield
            return
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute("BEGIN")
            connection.execute("INSERT INTO marker VALUES ('another', 'log')")
            connection.execute(f"PREPARE TRANSACTION '{self._foreign_gid}'".encode())
        try:
            yield
        finally:
            survived.append(self._foreign_gid in gids(self.url))
            if survived[-1]:
                query(self.url, f"ROLLBACK PREPARED '{self._foreign_gid}'")

    def has_sessions(self) -> bool:
        statement = (
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() "
            "AND application_name = 'syncpoint'"
        )
        return bool(query(self.url, statement))

    def prepared(self) -> list[str]:
        return [gid for gid in gids(self.url) if gid != self._foreign_gid]

    def snapshot(self) -> DatabaseSnapshot:
        with psycopg.connect(self.url, autocommit=True) as connection:
            balances, markers, free = (
                connection.execute(statement).fetchall() for statement in SNAPSHOT_QUERIES
            )
        xids = {gid: Xid.parse(gid) for gid in gids(self.url)}
        branches = [(xid.transaction, gid) for gid, xid in xids.items() if xid]
        return build_snapshot(balances, markers, free, branches)


SNAPSHOT_QUERIES = (
    "SELECT id, balance FROM account",
    "SELECT account, transaction FROM marker",
    "SELECT id FROM account FOR UPDATE SKIP LOCKED",
)


def build_snapshot(
    balances: Sequence[tuple],
    markers: Sequence[tuple],
    free: Sequence[tuple],
    branches: Sequence[tuple[str, str]],
) -> DatabaseSnapshot:
    """Combine the rows of `SNAPSHOT_QUERIES` with pairs of a transaction and a branch's name."""
    locked = {account for account, _ in balances} - {account for (account,) in free}
    return DatabaseSnapshot(dict(balances), _group(markers), _group(branches), frozenset(locked))


def _group(pairs: Sequence[tuple]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups
