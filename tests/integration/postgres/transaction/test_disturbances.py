"""Disturbances that could break atomicity without a crash: the reported outcome matches the data.

Each disturbance runs with every API on two servers, whose balances are checked afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.marks import long_except
from tests.support.participants.postgres.faulty_transfer import (
    ABORTED,
    API_VARIANTS,
    COMMITTED,
    FaultyBank,
    Step,
    transfer,
)
from tests.support.proxy import Fault
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking

BOTH, NEITHER = (99, 101), (100, 100)
PSYCOPG_APIS = [face for face in API_VARIANTS if "session" not in face]


@pytest.fixture
def disturbed(
    database: str, second_database: str, postgres_servers: tuple[EmbeddedServer, EmbeddedServer]
) -> Iterator[FaultyBank]:
    first, second = postgres_servers
    disturbed = FaultyBank((database, second_database), (first.port, second.port))
    yield disturbed
    disturbed.close()


def check(disturbed: FaultyBank, outcome: str, reason: str = "") -> None:
    """Assert that the caller saw this outcome and that both databases agree with it."""
    balances = disturbed.bank.balances()
    assert (disturbed.reported_outcome, balances) == (
        outcome,
        BOTH if outcome == COMMITTED else NEITHER,
    ), f"{disturbed.reported_outcome}, {balances}: {disturbed.error!r}"
    assert reason in str(disturbed.error)


@pytest.mark.parametrize("face", API_VARIANTS)
def test_undisturbed_transfer_commits(disturbed: FaultyBank, face: str) -> None:
    disturbed.run(face, transfer())
    check(disturbed, COMMITTED)


@pytest.mark.parametrize("fault", [Fault.LOSE_REQUEST, Fault.LOSE_ANSWER], ids=lambda f: f.name)
@pytest.mark.parametrize("where", [0, 1])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "blocking enlisted"))
def test_cut_at_prepare(disturbed: FaultyBank, face: str, where: int, fault: Fault) -> None:
    disturbed.on(where, b"PREPARE TRANSACTION", fault)
    disturbed.run(face, transfer())
    assert disturbed.proxies[where].fired == [fault]
    check(disturbed, ABORTED, "lost while it prepared")


@pytest.mark.parametrize("fault", [Fault.LOSE_REQUEST, Fault.LOSE_ANSWER], ids=lambda f: f.name)
@pytest.mark.parametrize("where", [0, 1])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "enlisted"))
def test_cut_at_commit_prepared(disturbed: FaultyBank, face: str, where: int, fault: Fault) -> None:
    disturbed.on(where, b"COMMIT PREPARED", fault)
    disturbed.run(face, transfer())
    until_blocking(lambda: disturbed.proxies[where].fired == [fault])
    check(disturbed, COMMITTED)


@pytest.mark.parametrize("where", [0, 1])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "blocking"))
def test_cut_between_begin_and_the_first_write(
    disturbed: FaultyBank, face: str, where: int
) -> None:
    disturbed.run(face, [Step("execute", where, "SELECT 1"), Step("cut", where), *transfer()])
    check(disturbed, ABORTED)
    assert not isinstance(disturbed.error, AssertionError)


@pytest.mark.parametrize("where", [0, 1])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "enlisted"))
def test_cut_after_the_last_statement(disturbed: FaultyBank, face: str, where: int) -> None:
    disturbed.run(face, [*transfer(), Step("cut", where)])
    check(disturbed, ABORTED, "lost")


@pytest.mark.parametrize("where", [0, 1])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "blocking enlisted"))
def test_swallowed_error_aborts(disturbed: FaultyBank, face: str, where: int) -> None:
    disturbed.run(face, [*transfer(), Step("fail", where, "SELECT 1 / 0")])
    check(disturbed, ABORTED, "division by zero")


@pytest.mark.parametrize("face", long_except(API_VARIANTS, "connection"))
@pytest.mark.parametrize("verb", ["commit", "rollback"])
def test_user_commit_or_rollback_has_no_effect(disturbed: FaultyBank, face: str, verb: str) -> None:
    first, second = transfer()
    disturbed.run(face, [first, Step("verb", 0, verb), second])
    check(disturbed, COMMITTED)


@pytest.mark.parametrize("where", [0, 1])
@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK", "COMMIT AND CHAIN", "COMMIT; BEGIN"])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "enlisted"))
def test_raw_transaction_end_aborts(
    disturbed: FaultyBank, face: str, statement: str, where: int
) -> None:
    disturbed.run(face, [Step("execute", where, statement), *transfer()])
    check(disturbed, ABORTED, "sent as text")


@pytest.mark.parametrize("face", long_except(API_VARIANTS, "blocking"))
def test_raw_commit_commits_nothing(disturbed: FaultyBank, face: str) -> None:
    first, second = transfer()
    disturbed.run(face, [first, Step("execute", 0, "COMMIT"), first, second])
    check(disturbed, ABORTED, "not run")


@pytest.mark.parametrize("face", long_except(API_VARIANTS, "connection"))
def test_deferred_constraint_aborts(disturbed: FaultyBank, face: str) -> None:
    twice = [Step("execute", 1, "INSERT INTO entry (note) VALUES ('same')")] * 2
    disturbed.run(face, [*transfer(), *twice])
    check(disturbed, ABORTED, "duplicate key")


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("LISTEN news", "LISTEN"),
        ("SELECT pg_notify('news', 'x')", "NOTIFY"),
        ("CREATE TEMPORARY TABLE scratch (n int)", "temporary"),
        ("DECLARE held CURSOR WITH HOLD FOR SELECT 1", "WITH HOLD"),
    ],
)
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "blocking session"))
def test_unpreparable_statement_aborts(
    disturbed: FaultyBank, face: str, statement: str, reason: str
) -> None:
    disturbed.run(face, [*transfer(), Step("execute", 0, statement)])
    check(disturbed, ABORTED, reason)


@pytest.mark.parametrize("what", ["copy", "pipeline", "stream"])
@pytest.mark.parametrize("face", long_except(PSYCOPG_APIS, "blocking enlisted"))
def test_open_result_set_aborts(disturbed: FaultyBank, face: str, what: str) -> None:
    disturbed.run(face, [*transfer(), Step("leave open", 0, what)])
    check(disturbed, ABORTED, "still running")


@pytest.mark.parametrize("face", long_except(PSYCOPG_APIS, "enlisted"))
def test_open_server_cursor_commits(disturbed: FaultyBank, face: str) -> None:
    disturbed.run(face, [*transfer(), Step("leave open", 0, "cursor")])
    check(disturbed, COMMITTED)


@pytest.mark.parametrize("statement", ["SET ROLE tenant", "SET LOCAL ROLE tenant"])
@pytest.mark.parametrize("face", long_except(API_VARIANTS, "session"))
def test_set_role_commits_and_is_reset(disturbed: FaultyBank, face: str, statement: str) -> None:
    """Only the owner of a branch may end it, and PREPARE makes the current role its owner."""
    url = disturbed.bank.direct[0]
    query(url, "DROP OWNED BY tenant" if _has_tenant(url) else "CREATE ROLE tenant")
    query(url, "GRANT ALL ON account TO tenant")
    for _ in range(2):  # and the next borrower of the session is not that role
        disturbed.run(face, [Step("execute", 0, "SELECT 1 / (current_user <> 'tenant')::int")])
        assert disturbed.reported_outcome == COMMITTED, disturbed.error
    disturbed.run(face, [Step("execute", 0, statement), *transfer()])
    check(disturbed, COMMITTED)


def _has_tenant(url: str) -> bool:
    return bool(query(url, "SELECT 1 FROM pg_roles WHERE rolname = 'tenant'"))
