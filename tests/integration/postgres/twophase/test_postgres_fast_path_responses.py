"""The fast path classifies every response of the response table as the regular path does."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.coordinator.model import FINISHED, Branch, VoteKind
from tests.integration.postgres.twophase.response_rows_completion import FINISH
from tests.integration.postgres.twophase.response_rows_prepare import PREPARE
from tests.support.participants.postgres.branches import UPDATE, run_in_branch
from tests.support.participants.postgres.fast_path import FastPathPostgreSQL, vote_on_fast_path
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.participants.postgres.reply_harness import SLOTS, ReplyHarness
from tests.support.servers.postgres import query

SETTLED = ("COMMIT: success", "COMMIT: 42704")  # the regular path retries the other rows
ROWS = PREPARE.rows | {n: row for n, row in FINISH.rows.items() if n.startswith(SETTLED)}


@pytest.fixture(scope="module")
def shared_place() -> Iterator[ReplyHarness]:
    with PrivateServer(major=13, max_prepared_transactions=SLOTS) as server:
        yield ReplyHarness(server)


@pytest.fixture
def place(shared_place: ReplyHarness, monkeypatch: pytest.MonkeyPatch) -> ReplyHarness:
    monkeypatch.setattr(
        "tests.support.participants.postgres.reply_harness.PostgreSQL", FastPathPostgreSQL
    )
    shared_place.clean()
    return shared_place


@pytest.mark.parametrize("name", ROWS)
async def test_fast_path_response_row(place: ReplyHarness, name: str) -> None:
    await ROWS[name](place)


def test_most_rows_used_fast_path() -> None:
    assert FastPathPostgreSQL.went >= 20


SEE = """
CREATE TABLE seen (who text);
CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO seen VALUES (current_user); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER see AFTER UPDATE ON account
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION see();
CREATE ROLE tenant;
GRANT ALL ON account, seen TO tenant;
"""


async def test_deferred_triggers_run_as_current_role(place: ReplyHarness) -> None:
    """The login role still owns the branch, since only that role is certain to be able to end it.

    From version 18, the server itself runs deferred triggers as the role that queued them.
    """
    query(place.url, SEE)
    async with place.participant() as participant:
        branch = await run_in_branch(participant, "SET ROLE tenant", UPDATE)
        vote = await vote_on_fast_path(participant, branch)
        assert vote is not None and vote.kind is VoteKind.PREPARED, vote
        assert query(place.url, "SELECT owner FROM pg_prepared_xacts") == [("postgres",)]
        assert await participant.commit(Branch(branch.xid, "accounts", vote.token)) == FINISHED
    assert query(place.url, "SELECT who FROM seen") == [("tenant",)]
    query(place.url, "DROP TABLE seen; DROP OWNED BY tenant; DROP ROLE tenant")
