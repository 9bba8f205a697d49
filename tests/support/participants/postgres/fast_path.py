"""Call a participant's fast path (one round trip, no task) as the driver does."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from syncpoint.coordinator.model import Branch, BranchOutcome, Vote, Xid
from syncpoint.coordinator.participant import SendRequest
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import query

SET_LOCK_TIMEOUT = "SET lock_timeout = '5s';"
"""Keeps cleanup from waiting for the locks of branches that a failed test left prepared."""


async def send_and_wait(send: SendRequest) -> Any:
    """Send the request and wait for its response."""
    response: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    send(response.set_result)
    assert not response.done(), "the callback ran synchronously"
    return await response


async def vote_on_fast_path(participant: PostgreSQL, branch: Branch) -> Vote | None:
    """Prepare on the fast path, or return None if the branch cannot. Raise like `prepare`."""
    send = participant.prepare_at_once(branch.xid)
    if send is None:
        return None
    response: Vote | Exception = await send_and_wait(send)
    if isinstance(response, Exception):
        raise response
    return response


class FastPathPostgreSQL(PostgreSQL):
    """A participant that uses the fast path whenever possible. `went` counts the uses."""

    went = 0

    async def prepare(self, xid: Xid) -> Vote:
        vote = await vote_on_fast_path(self, Branch(xid, self.name))
        if vote is None:
            return await super().prepare(xid)
        FastPathPostgreSQL.went += 1
        return vote

    async def commit(self, branch: Branch) -> BranchOutcome:
        send = self.commit_at_once(branch)
        outcome = None if send is None else await send_and_wait(send)
        if outcome is None:
            return await super().commit(branch)
        FastPathPostgreSQL.went += 1
        assert isinstance(outcome, BranchOutcome)
        return outcome


@contextmanager
def record_fast_path_use(participant: PostgreSQL) -> Iterator[list[bool]]:
    """Yield a list that records whether each prepare in the block used the fast path."""
    uses: list[bool] = []
    real = participant.prepare_at_once

    def prepare_at_once(xid: Xid) -> SendRequest | None:
        send = real(xid)
        uses.append(send is not None)
        return send

    participant.prepare_at_once = prepare_at_once  # type: ignore[method-assign]
    try:
        yield uses
    finally:
        del participant.prepare_at_once  # type: ignore[method-assign]


def assert_participant_idle(participant: PostgreSQL) -> None:
    """Assert that the participant holds no branch, slot or checked-out connection."""
    manager = participant._manager
    assert manager is not None
    assert (manager.branches, manager.in_doubt, manager.slots._holders) == ({}, {}, {})
    assert manager.pool._free_slots == manager.pool.size and not manager.completer._in_flight
    assert manager._entries == {} and manager._transactions == {}


@contextmanager
def other_role(database: str) -> Iterator[str]:
    """Yield a URL for the role `app`, which can switch to the role `tenant`."""
    query(database, "CREATE ROLE app LOGIN PASSWORD 'app'")
    if not query(database, "SELECT 1 FROM pg_roles WHERE rolname = 'tenant'"):
        query(database, "CREATE ROLE tenant")
    query(database, "GRANT tenant TO app")
    query(database, "GRANT ALL ON account, entry TO app, tenant")
    parts = urlsplit(database)
    address = parts.netloc.rpartition("@")[2]
    try:
        yield urlunsplit(parts._replace(netloc=f"app:app@{address}"))
    finally:
        query(database, f"{SET_LOCK_TIMEOUT} DROP OWNED BY app, tenant")
        query(database, "DROP ROLE app")
