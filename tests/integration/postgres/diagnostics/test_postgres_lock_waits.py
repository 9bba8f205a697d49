"""Listing the sessions that wait for a prepared branch, on current and old servers."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from syncpoint._operations.cli import main
from syncpoint.coordinator.model import Branch, BranchId, LogId, MemberId, TransactionId, Xid
from syncpoint.coordinator.participant import BlockedSession, BlockedSessionReporter
from syncpoint.coordinator.sql_masking import mask_literals
from syncpoint.participants.postgres.diagnostics.lock_waits import LockWaitRow, _blocked_by
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.closed_port import CLOSED_PORT
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment
from tests.support.coordinator.orphans import leave_prepared
from tests.support.participants.postgres.lock_waits import (
    ADVISORY,
    ALICE,
    ALTER,
    BOB,
    READ,
    SHOWN_ADVISORY,
    SHOWN_ALICE,
    Sessions,
    blockers_by_session,
    unprivileged_role,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import DATABASE, new_database, query

__all__ = ["unprivileged_role"]

TRANSACTION = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")


def branch(number: int) -> Branch:
    xid = Xid(LogId("a" * 16), MemberId("b" * 16), TRANSACTION, BranchId(f"{number:016x}"))
    return Branch(xid, "accounts")


@contextmanager
def prepared(url: str, *branches: tuple[Branch, tuple[str, ...]]) -> Iterator[Sessions]:
    """Branches that ran their statements, each in a savepoint, and sessions to wait for them."""
    for entry, statements in branches:
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("BEGIN")
            for statement in statements:
                with connection.transaction():
                    connection.execute(statement.encode())
            connection.execute(f"PREPARE TRANSACTION '{entry.xid}'".encode())
    try:
        with Sessions(url) as sessions:
            yield sessions
    finally:
        for entry, _ in branches:
            query(url, f"ROLLBACK PREPARED '{entry.xid}'")


def list_blocked(url: str, *branches: Branch) -> list[BlockedSession]:
    """Return the blocked sessions that a participant reports. It need not be open."""
    participant = PostgreSQL("accounts", url)
    assert isinstance(participant, BlockedSessionReporter)
    return list(asyncio.run(participant.waiting(branches)))


def test_waiting_lists_row_table_advisory_and_queued_waiters(
    database: str,
) -> None:
    one, other = branch(1), branch(2)
    with prepared(database, (one, (ALICE, ADVISORY)), (other, (BOB,))) as sessions:
        row = sessions.wait(ALICE)
        second = sessions.wait(ALICE)
        advisory = sessions.wait(ADVISORY)
        blocked = list_blocked(database, one)
        assert blockers_by_session(blocked) == {row: None, second: row, advisory: None}
        assert [entry.session for entry in blocked] == [row, second, advisory], "longest first"
        assert {entry.query for entry in blocked} == {SHOWN_ALICE, SHOWN_ADVISORY}
        assert all(entry.seconds is not None and 0 <= entry.seconds < 60 for entry in blocked)
        assert {entry.branch for entry in blocked} == {one.id}
        assert list_blocked(database, other) == [] == list_blocked(database)
        table = sessions.wait(ALTER)
        reader = sessions.wait(READ)
        both = list_blocked(database, one, other)
        of_other = [entry for entry in both if entry.branch == other.id]
        assert blockers_by_session(of_other) == {table: None, reader: table}
        of_one = [entry for entry in both if entry.branch == one.id]
        assert blockers_by_session(of_one) == {
            row: None,
            second: row,
            advisory: None,
            table: None,
            reader: table,
        }


def test_waiting_omits_sessions_blocked_by_others(database: str) -> None:
    one = branch(1)
    with psycopg.connect(database) as user:
        user.execute(BOB.encode())
        with prepared(database, (one, (ALICE,))) as sessions:
            elsewhere = sessions.wait(BOB)
            behind = sessions.wait(BOB)
            assert list_blocked(database, one) == []
            mine = sessions.wait(ALICE)
            assert blockers_by_session(list_blocked(database, one)) == {mine: None}
            assert len({elsewhere, behind, mine}) == 3


def test_only_a_conflicting_lock_is_blamed(database: str) -> None:
    """Both branches hold a lock on the table; SHARE conflicts with that of the writer only."""
    reader, writer = branch(1), branch(2)
    share = "LOCK TABLE account IN SHARE MODE"
    reading = "SELECT 1 FROM account FOR KEY SHARE LIMIT 1"
    with prepared(database, (reader, (reading,)), (writer, (BOB,))) as sessions:
        waiter = sessions.wait(f"BEGIN; {share}")
        blocked = list_blocked(database, reader, writer)
        assert [(entry.branch, entry.session) for entry in blocked] == [(writer.id, waiter)]


def test_waiting_omits_query_for_unprivileged_role(database: str, unprivileged_role: str) -> None:
    one = branch(1)
    with prepared(database, (one, (ALICE,))) as sessions:
        first = sessions.wait(ALICE)
        second = sessions.wait(ALICE)
        blocked = list_blocked(unprivileged_role, one)
        assert blockers_by_session(blocked) == {first: None, second: first}
        for entry in blocked:
            assert entry.query == "" and "pg_read_all_stats" in entry.note
            assert entry.seconds is not None


def test_waiting_truncates_long_query(database: str) -> None:
    one = branch(1)
    with prepared(database, (one, (ALICE,))) as sessions:
        sessions.wait(f"/* {'long ' * 100} */\n\n  {ALICE}")
        (waiter,) = list_blocked(database, one)
        assert waiter.query.startswith("/* long long") and waiter.query.endswith("…")
        assert len(waiter.query) == 120 and "\n" not in waiter.query


def test_waiting_works_after_restart(postgres_server: EmbeddedServer, database: str) -> None:
    one = branch(1)
    with prepared(database, (one, (ALICE,))) as sessions:
        postgres_server.stop()
        postgres_server.start()
        sessions.url = postgres_server.url(DATABASE)
        waiter = sessions.wait(ALICE)
        assert blockers_by_session(list_blocked(sessions.url, one)) == {waiter: None}


def test_waiting_works_on_version_13() -> None:
    with PrivateServer(major=13) as server:
        url = new_database(server)
        one = branch(1)
        with prepared(url, (one, (ALICE,))) as sessions:
            first = sessions.wait(ALICE)
            second = sessions.wait(ALICE)
            blocked = list_blocked(url, one)
            assert blockers_by_session(blocked) == {first: None, second: first}
            assert all(entry.seconds is not None for entry in blocked)


def test_waiting_error_hides_password(database: str) -> None:
    gone = psycopg.conninfo.make_conninfo(database, port=CLOSED_PORT, password="secret")
    with pytest.raises(DatabaseUnavailable) as raised:
        list_blocked(gone, branch(1))
    assert "could not list the waiting sessions of accounts" in str(raised.value)
    assert "secret" not in str(raised.value)


def test_cyclic_wait_queue_terminates() -> None:
    """Sessions can seem to block each other when parallel workers count as their leader."""
    gid = str(branch(1).xid)
    held = [(gid, "ExclusiveLock")]
    queue = [
        LockWaitRow(1, "ShareLock", [0, 3], 3.0, "one", held),
        LockWaitRow(2, "ShareLock", [1, 2], 2.0, "two"),
        LockWaitRow(3, "ShareLock", [2], 1.0, "three"),
        LockWaitRow(4, "ShareLock", [9], 1.0, "four"),
        LockWaitRow(5, "SIReadLock", [0], 1.0, "five", held),
    ]
    assert blockers_by_session(list(_blocked_by(queue, gid, branch(1).id))) == {1: None, 2: 1, 3: 2}


def test_show_lists_blocked_sessions(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT)
    update = f"UPDATE account SET balance = balance + 1 WHERE id = {ACCOUNT}"
    arguments = ["show", xid.transaction, "--config", str(config)]
    assert main(arguments) == 0
    assert "No session is blocked by this transaction." in capsys.readouterr().out
    with Sessions(stage.ledger.url) as sessions:
        first = sessions.wait(update)
        second = sessions.wait(update)
        assert main([*arguments, "--json"]) == 0
        report = json.loads(capsys.readouterr().out)
        assert [
            (
                entry["participant"],
                entry["branch"],
                entry["session"],
                entry["behind"],
                entry["query"],
            )
            for entry in report["waiters"]
        ] == [
            ("ledger", xid.branch, first, None, mask_literals(update)),
            ("ledger", xid.branch, second, first, mask_literals(update)),
        ]
        assert report["waiters_unknown"] == {} and report["waiters"][0]["seconds"] >= 0
        assert main(arguments) == 0
        page = capsys.readouterr().out
        assert re.search(rf"ledger +{first} +[0-9.]+ s +the branch +UPDATE account SET", page)
        assert re.search(rf"ledger +{second} +[0-9.]+ s +{first} +UPDATE account SET", page)
    assert main(["recover", "--config", str(config)]) == 0
    assert stage.prepared() == []


def test_show_continues_when_participant_cannot_list_waiters(
    config: Path,
    stage: DatabaseEnvironment,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT)

    async def refused(*_: object) -> list[BlockedSession]:
        raise DatabaseUnavailable("too many connections")

    monkeypatch.setattr(PostgreSQL, "waiting", refused)
    arguments = ["show", xid.transaction, "--config", str(config)]
    assert main([*arguments, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["waiters_unknown"] == {"ledger": "too many connections"}
    assert main(arguments) == 0
    assert (
        "ledger did not report its blocked sessions: too many connections"
        in capsys.readouterr().out
    )
    assert main(["recover", "--config", str(config)]) == 0
